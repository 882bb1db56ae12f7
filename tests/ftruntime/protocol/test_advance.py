"""Tests ``advance``: how a round is committed or closed, and which role each replica gets in the next
plan."""

import itertools

import msgspec
import pytest

from ftruntime.protocol.advance import Next, NotYet, Settled, advance, unreachable_holders
from ftruntime.protocol.advice import should_close
from ftruntime.protocol.head import Commit, Fate, Penalty, Status
from ftruntime.protocol.plan import Catcher, Kind
from ftruntime.protocol.record import Stance

from .builders import (
    after,
    base,
    catch_up_plan,
    chain,
    closed,
    committed,
    everyone,
    head_at,
    head_of,
    job,
    ledger,
    life,
    lives,
    name,
    no,
    recovering,
    said,
    stored,
    succeeded,
    target,
    train_plan,
    word,
)

CONFIG = job()
COMMIT, CLOSE = Fate.COMMITTED, Fate.CLOSED
ALL = everyone(CONFIG)
QUIET = said(leased=ALL)  # all are there, and nobody has written anything


def ended(head, fate, members, by=ALL[0], config=CONFIG):
    """The head after the open round of ``head`` has ended."""
    result = advance(config, head, head.round, fate, by, members)
    assert isinstance(result, Next), result
    return result.head


# -- commit and close --------------------------------------------------------------------------


def test_preempted_replicas_do_not_leave_the_state_to_the_one_that_they_accuse():
    head = head_at(CONFIG, 2)
    votes = [no(CONFIG, member, 2, head.round, leaving=True, accuses=(2,)) for member in lives(0, 1)]
    assert ended(head, CLOSE, said(*votes, leased=ALL)).plan.contributors == lives(0, 1)


def test_a_failed_round_does_not_bring_back_a_replica_that_may_have_left():
    head = head_of(CONFIG, train_plan(CONFIG, 2, lives(0, 1)))
    members = said(word(CONFIG, life(2), 2, head.round, leaving=True), leased=ALL)
    assert ended(head, CLOSE, members).plan.contributors == lives(0, 1)


@pytest.mark.parametrize(
    ("settings", "vote", "joins"),
    [
        ({}, {}, False),
        ({}, {"stance": Stance.RUNNING}, True),
        ({}, {"leaving": True}, True),
        ({"min_replicas": 2}, {}, True),
        ({"gradient_retention": "none"}, {}, True),
    ],
)
def test_a_catcher_joins_a_retry_unless_the_survivor_can_finish_it_sooner(settings, vote, joins):
    config = job(**{"min_replicas": 1, **settings})
    head = head_of(config, train_plan(config, 2, lives(0, 1)))
    members = said(no(config, life(0), 2, head.round, **vote), word(config, life(2), 2, head.round))
    assert (life(2) in ended(head, CLOSE, members, config=config).plan.contributors) == joins


def test_no_replica_exits_to_grow_while_the_others_are_leaving():
    head = head_at(CONFIG, 2)
    votes = [no(CONFIG, life(n), 2, head.round, leaving=n > 0, growing=n == 0) for n in range(3)]
    assert ended(head, CLOSE, said(*votes)).plan.contributors == ALL


def test_a_commit_ends_the_round_and_opens_the_next_in_one_write():
    head = head_at(CONFIG, 2, closes=3, fruitless=1)
    new = ended(head, COMMIT, QUIET)
    assert (new.version, new.epoch, new.round) == (head.version + 1, 1, head.round + 1)
    assert new.chain == (*head.chain, Commit(3, "L3", head.round, ALL))
    assert (new.closes, new.fruitless, new.by, new.status) == (0, 0, life(0), Status.RUNNING)
    plan = new.plan
    assert (plan.round, plan.kind, plan.contributors) == (new.round, Kind.TRAIN, ALL)
    assert plan.base == base(CONFIG, 3)
    assert new.fate(head.round) is COMMIT


def test_a_close_keeps_the_base_and_opens_the_next_round():
    head = head_at(CONFIG, 2)
    new = ended(head, CLOSE, QUIET)
    assert (new.version, new.round, new.chain) == (head.version + 1, head.round + 1, head.chain)
    assert (new.plan.base, new.plan.kind, new.by) == (head.plan.base, Kind.TRAIN, life(0))
    assert new.fate(head.round) is CLOSE


def test_only_a_contributor_commits():
    head = head_of(CONFIG, train_plan(CONFIG, 1, lives(0, 1)))
    answer = advance(CONFIG, head, head.round, COMMIT, life(2), QUIET)
    assert answer == NotYet("2.1 does not contribute to round 3 as it stands")
    assert isinstance(advance(CONFIG, head, head.round, CLOSE, life(2), QUIET), Next)


@pytest.mark.parametrize("fate", [COMMIT, CLOSE])
def test_a_replaced_incarnation_cannot_change_the_head(fate):
    head = succeeded(head_at(CONFIG, 1), 0)
    result = advance(CONFIG, head, head.round, fate, life(0), QUIET)
    assert result == NotYet("0.1 was succeeded by a later life")


@pytest.mark.parametrize("status", [Status.RECOVERING, Status.LOST])
@pytest.mark.parametrize("fate", [COMMIT, CLOSE])
def test_only_a_running_head_advances(fate, status):
    head = head_at(CONFIG, 1, status=status)
    result = advance(CONFIG, head, head.round, fate, life(0), QUIET)
    assert result == NotYet(f"round 3 is {status.name.lower()}: only recovery leads out of it")


# -- a retry keeps its round (schedules 5 and 16) ---------------------------------------------


@pytest.mark.parametrize("fate", [COMMIT, CLOSE])
def test_a_retried_advance_returns_its_rounds_fate_and_ends_no_later_round(fate):
    head = head_at(CONFIG, 1)
    assert advance(CONFIG, committed(CONFIG, head), head.round, fate, life(0), QUIET) == Settled(COMMIT)
    assert advance(CONFIG, closed(head), head.round, fate, life(0), QUIET) == Settled(CLOSE)
    assert advance(CONFIG, recovering(head), head.round, fate, life(0), QUIET) == Settled(CLOSE)


def test_a_replaced_incarnation_still_learns_that_its_round_committed():
    head = head_at(CONFIG, 1)
    later = succeeded(committed(CONFIG, head), 0)
    assert advance(CONFIG, later, head.round, COMMIT, life(0), QUIET) == Settled(COMMIT)


def test_a_round_commits_only_once_whichever_replica_retries():
    head = head_at(CONFIG, 1)
    first = ended(head, COMMIT, QUIET, by=life(0))
    for by in ALL:
        assert advance(CONFIG, first, head.round, COMMIT, by, QUIET) == Settled(COMMIT)


def test_every_round_that_is_not_open_is_committed_or_closed():
    head = head_at(CONFIG, 5)
    for round in range(2, head.round):
        assert advance(CONFIG, head, round, COMMIT, life(0), QUIET) == Settled(COMMIT)
    for round in (0, 1):  # the closed round before the first plan, and the job's beginning
        assert advance(CONFIG, head, round, COMMIT, life(0), QUIET) == Settled(CLOSE)


def test_a_round_that_was_never_opened_cannot_end():
    with pytest.raises(AssertionError, match="no head has opened"):
        advance(CONFIG, head_at(CONFIG, 1), 4, COMMIT, life(0), QUIET)


# -- who is presumed to hold the next base ------------------------------------------------------


def of_record(kind, member, head, stance):
    """A record of each kind that matters: none, level, behind."""
    step = head.plan.base.step
    if kind == "none":
        return ()
    return (word(CONFIG, member, step if kind == "base" else step - 1, head.round, stance=stance),)


SITUATIONS = list(itertools.product(["none", "base", "other"], [False, True], [False, True], [False, True]))


@pytest.mark.parametrize(("record", "said_no", "leased", "current"), SITUATIONS)
@pytest.mark.parametrize("fate", [COMMIT, CLOSE])
def test_a_contributor_stays_in_the_next_plan_unless_it_is_gone_or_voted_no(
    fate, record, said_no, leased, current
):
    head = head_at(CONFIG, 2)
    head = head if current else succeeded(head, 1)
    stance = Stance.NO if said_no else Stance.RUNNING
    records = of_record(record, life(1), head, stance)
    members = said(*records, leased=ALL if leased else lives(0, 2))
    new = ended(head, fate, members)
    live, no_said = leased and current, said_no and record != "none"
    level = fate is CLOSE and record == "base"  # after a commit nobody has reported the new base yet
    assert (life(1) in new.plan.contributors) is (live and (not no_said or level))
    assert {life(0), life(2)} <= set(new.plan.contributors)


@pytest.mark.parametrize(("record", "said_no", "leased", "current"), SITUATIONS)
@pytest.mark.parametrize("ready", [False, True])
@pytest.mark.parametrize("fate", [COMMIT, CLOSE])
def test_a_catcher_contributes_once_it_is_up_to_date_and_warmed_up(
    fate, ready, record, said_no, leased, current
):
    plan = train_plan(CONFIG, 2, lives(0, 1), (Catcher(life(2), None, (), life(0)),))
    head = head_of(CONFIG, plan)
    head = head if current else succeeded(head, 2)
    stance = Stance.NO if said_no else Stance.RUNNING
    records = [msgspec.structs.replace(r, ready=ready) for r in of_record(record, life(2), head, stance)]
    new = ended(head, fate, said(*records, leased=ALL if leased else lives(0, 1)))
    level = leased and current and record == "base"
    may = not said_no if fate is COMMIT else True  # a closed round has nothing that it could lack
    assert (life(2) in new.plan.contributors) is (level and ready and may)
    assert new.plan.contributors[:2] == lives(0, 1)


def test_a_catcher_joins_although_its_record_is_one_commit_behind():
    """Schedule 15: its record never equals the newest base while every round commits."""
    plan = train_plan(CONFIG, 2, lives(0, 1), (Catcher(life(2), None, (), life(0)),))
    head = head_of(CONFIG, plan)
    new = ended(head, COMMIT, said(word(CONFIG, life(2), 2, head.round), leased=ALL))
    assert new.plan.base.step == 3 and life(2) in new.plan.contributors


def test_an_up_to_date_catcher_that_is_not_warmed_up_stays_on_the_tap():
    """It has the round's reduced gradients and needs no fetch."""
    plan = train_plan(CONFIG, 2, lives(0, 1), (Catcher(life(2), None, (), life(0)),))
    record = word(CONFIG, life(2), 2, plan.round, ready=False)
    new = ended(head_of(CONFIG, plan), COMMIT, said(record, leased=ALL))
    assert new.plan.catcher(life(2)) == Catcher(life(2), None, (), life(0))


def test_an_up_to_date_catcher_that_is_not_warmed_up_is_not_a_donor():
    """The committer is left with too few: only those who are presumed to hold the new base hand it on."""
    config = job(replicas=4, min_replicas=2)
    plan = train_plan(config, 2, lives(0, 1), (Catcher(life(2), None, (), life(0)),))
    records = [word(config, life(2), 2, plan.round, ready=False), word(config, life(3), 0, plan.round)]
    new = ended(head_of(config, plan), COMMIT, said(*records, leased=lives(0, 2, 3)), config=config)
    assert new.plan.kind is Kind.CATCH_UP and new.plan.catcher(life(3)).donors == lives(0)


def test_a_catcher_that_missed_the_committed_round_must_fetch_again():
    plan = train_plan(CONFIG, 2, lives(0, 1), (Catcher(life(2), None, (), life(0)),))
    new = ended(head_of(CONFIG, plan), COMMIT, said(no(CONFIG, life(2), 2, plan.round), leased=ALL))
    assert new.plan.catcher(life(2)).fetch == target(CONFIG, 3)


def test_a_replica_that_was_no_catcher_in_the_committed_round_must_fetch_the_new_state():
    head = head_of(CONFIG, train_plan(CONFIG, 2, lives(0, 1)))
    new = ended(head, COMMIT, said(word(CONFIG, life(2), 2, head.round), leased=ALL))
    assert new.plan.contributors == lives(0, 1)
    assert new.plan.catcher(life(2)).fetch == target(CONFIG, 3)


def test_the_committing_replica_contributes_next_even_without_a_lease():
    head = head_at(CONFIG, 2)
    record = no(CONFIG, life(0), 2, head.round)  # an older word: it has voted yes since
    new = ended(head, COMMIT, said(record, leased=lives(1, 2)))
    assert life(0) in new.plan.contributors


def test_a_no_vote_on_another_round_is_ignored():
    head = head_at(CONFIG, 2)
    new = ended(head, COMMIT, said(no(CONFIG, life(1), 1, head.round - 1), leased=ALL))
    assert life(1) in new.plan.contributors


def test_a_rolled_back_state_is_never_the_base_of_a_plan_again():
    """Schedule 11: however high its step."""
    head = head_of(CONFIG, train_plan(CONFIG, 2, lives(0, 1)))
    zombie = word(CONFIG, life(2), 9, head.round)
    for fate in (COMMIT, CLOSE):
        new = ended(head, fate, said(zombie, leased=ALL))
        assert new.plan.base.step <= 3 and life(2) not in new.plan.contributors
        assert new.plan.catcher(life(2)).fetch.lineage == new.plan.base.lineage


# -- closes, fruitless rounds, penalties -------------------------------------------------------


def test_each_close_doubles_the_close_timeout_and_a_commit_resets_it():
    head, waits = head_at(CONFIG, 1), []
    for _ in range(8):
        head = ended(head, CLOSE, QUIET)
        waits.append(head.plan.durations.close_after / CONFIG.timeouts.close)
    assert waits == [2, 4, 8, 16, 32, 64, 64, 64]
    assert head.closes == 8 and head.plan.reason.endswith("try 9")
    done = ended(head, COMMIT, QUIET)
    assert done.closes == 0 and done.plan.durations.close_after == CONFIG.timeouts.close


def test_a_catch_up_round_does_not_double_the_close_timeout():
    config = job(min_replicas=3)
    head = head_of(config, catch_up_plan(config, 1), closes=2)
    new = ended(head, CLOSE, said(word(config, life(0), 1, head.round)), config=config)
    assert new.closes == 2 and new.plan.durations.close_after == config.timeouts.close


FETCHING = Catcher(life(2), target(CONFIG, 1), lives(0))


@pytest.mark.parametrize(
    ("catchers", "holders", "behind", "fruitless"),
    [
        ((FETCHING,), (0,), (2,), 2),  # a whole round's time brought nobody nearer
        ((), (0,), (), 0),  # there is nobody to bring nearer
        ((), (0,), (2,), 1),  # somebody new to catch up
        ((FETCHING,), (0, 2), (), 1),  # it came level, and they are still too few
        ((FETCHING,), (0,), (), 1),  # it has gone
        ((FETCHING,), (0, 1, 2), (), 0),  # they train
    ],
)
def test_catch_up_rounds_without_progress_are_counted(catchers, holders, behind, fruitless):
    config = job(min_replicas=3, catch_up={"window": 4, "fruitless": 9})
    head = head_of(config, catch_up_plan(config, 1, catchers), fruitless=1)
    records = [word(config, life(r), 1, head.round) for r in holders]
    records += [word(config, life(r), 0, head.round) for r in behind]
    assert ended(head, CLOSE, said(*records), config=config).fruitless == fruitless


def test_a_training_round_does_not_count_as_a_catch_up_round_without_progress():
    assert ended(head_at(CONFIG, 1, fruitless=5), CLOSE, QUIET).fruitless == 0


def test_an_accused_replica_is_left_out_of_the_next_plan_after_a_close():
    head = head_at(CONFIG, 1)
    members = said(no(CONFIG, life(0), 1, head.round, accuses=(2,)), leased=ALL)
    new = ended(head, CLOSE, members)
    assert new.penalties == (Penalty(life(2), head.round + 2, 1),)
    assert new.plan.contributors == lives(0, 1)


def test_accusations_by_a_catcher_exclude_no_contributor():
    """A replica that crashes while it joins takes nobody out of the plan with it (design 3.5)."""
    config = job(replicas=4)
    plan = train_plan(config, 1, lives(0, 1, 2), (Catcher(life(3), None, (), life(0)),))
    head = head_of(config, plan)
    members = said(no(config, life(3), 1, head.round, accuses=(0, 1)), leased=lives(0, 1, 2, 3))
    new = advance(config, head, head.round, CLOSE, life(0), members).head
    assert new.penalties == ()
    assert set(lives(0, 1, 2)) <= set(new.plan.contributors)


@pytest.mark.parametrize(
    ("accuses", "others", "leased", "out"),
    [
        ((0,), None, (0, 1, 2, 3), (3,)),  # it alone misses 0, which is there
        ((0,), (0,), (0, 1, 2, 3), (0,)),  # 1 misses 0 as well
        ((0,), None, (1, 2, 3), ()),  # 0 is gone
        ((), None, (0, 1, 2, 3), ()),  # it said no for no fault of theirs
    ],
)
def test_a_catcher_that_sends_zeros_is_penalized_so_that_it_fails_no_second_round(
    accuses, others, leased, out
):
    config = job(replicas=4)
    plan = train_plan(config, 1, lives(0, 1, 2), (Catcher(life(3), None, (), None, zeros=True),))
    head = head_of(config, plan)
    records = [no(config, life(3), 1, head.round, accuses=accuses)]
    records += [no(config, life(1), 1, head.round, accuses=others)] if others else []
    members = said(*records, leased=lives(*leased))
    new = advance(config, head, head.round, CLOSE, life(1), members).head
    assert tuple(p.member for p in new.penalties) == lives(*out)


def test_a_commit_penalizes_only_other_replicas_that_voted_no_and_accused_a_peer():
    head = head_at(CONFIG, 1)
    unhappy = no(CONFIG, life(1), 1, head.round, accuses=(2,))
    assert ended(head, COMMIT, said(unhappy, leased=ALL)).penalties[0].member == life(1)
    assert ended(head, COMMIT, said(no(CONFIG, life(1), 1, head.round), leased=ALL)).penalties == ()
    late = no(CONFIG, life(0), 1, head.round, accuses=(2,))
    assert ended(head, COMMIT, said(late, leased=ALL), by=life(0)).penalties == ()


def test_accusations_in_a_catch_up_round_cause_no_penalty():
    config = job(min_replicas=3)
    head = head_of(config, catch_up_plan(config, 1, (FETCHING,)))
    members = said(word(config, life(0), 1, head.round), no(config, life(2), 0, head.round, accuses=(0,)))
    assert ended(head, CLOSE, members, config=config).penalties == ()


# -- the first step of a rollback ---------------------------------------------------------------


def lost(*records, leased, head=None):
    """Close a round whose contributors are 0 and 1 with what is given as the store's word."""
    head = head or head_of(CONFIG, train_plan(CONFIG, 2, lives(0, 1)), chain=chain(CONFIG, 2, lives(0, 1)))
    return advance(CONFIG, head, head.round, CLOSE, life(2), said(*records, leased=leased))


def test_recovery_begins_when_no_replica_can_hold_the_newest_committed_state():
    result = lost(word(CONFIG, life(2), 1, 4), leased=lives(2))
    assert isinstance(result, Next)
    assert (result.head.status, result.head.round, result.head.by) == (Status.RECOVERING, 5, life(2))
    assert result.head.chain[-1].step == 2, "the first step of a rollback rolls nothing back"
    assert result.head.fate(4) is CLOSE


# Contributor 0 of the last commit (round 3) said no to round 4, so that it is no presumed holder.
UNDECIDED = [
    (None, False),
    (1, False),
    (3, False),  # as_of <= the round of the commit: it may still apply it
    (4, True),  # it has carried out the commit, and does not hold it
]


@pytest.mark.parametrize(("as_of", "decided"), UNDECIDED)
@pytest.mark.parametrize("stance", list(Stance))
def test_a_live_contributor_of_the_last_commit_counts_as_a_possible_holder_whatever_it_voted(
    as_of, decided, stance
):
    """Schedules 1 and 2."""
    head = head_of(
        CONFIG, train_plan(CONFIG, 2, lives(1)), chain=chain(CONFIG, 2, lives(0, 1))
    )  # 0 is no contributor of the open round
    records = () if as_of is None else (word(CONFIG, life(0), 1, 4, as_of=as_of, stance=stance),)
    result = lost(*records, leased=lives(0, 2), head=head)
    if decided:
        assert isinstance(result, Next) and result.head.status is Status.RECOVERING
    else:
        assert result == NotYet("0.1 has not said what became of round 3 there")


def test_a_contributor_that_is_gone_is_not_waited_for():
    head = head_of(CONFIG, train_plan(CONFIG, 2, lives(1)), chain=chain(CONFIG, 2, lives(0, 1)))
    stale = word(CONFIG, life(0), 1, 3, as_of=3)
    gone = lost(stale, leased=lives(2), head=head)
    fenced = lost(stale, leased=lives(0, 2), head=succeeded(head, 0))
    for result in (gone, fenced):
        assert isinstance(result, Next) and result.head.status is Status.RECOVERING


def test_a_slow_checkpoint_restore_needs_no_replica_that_holds_the_state():
    head = head_of(CONFIG, catch_up_plan(CONFIG, 2, (Catcher(life(2), target(CONFIG, 2)),), restore="step-2"))
    head = after(head, checkpoints=(stored(CONFIG, 1), stored(CONFIG, 2)))
    new = ended(head, CLOSE, said(word(CONFIG, life(2), 0, head.round)), by=life(2))
    assert (new.status, new.plan.kind) == (Status.RUNNING, Kind.CATCH_UP)


# -- holders that no peer reaches --------------------------------------------------------------


def unreachable(fruitless, *accusers):
    """Only 0 holds the base; 1 and 2 catch up from it and accuse it or not."""
    config = job(min_replicas=2)
    catchers = tuple(Catcher(life(r), target(config, 1), lives(0)) for r in (1, 2))
    head = head_of(config, catch_up_plan(config, 1, catchers), fruitless=fruitless)
    records = [word(config, life(0), 1, head.round)]
    records += [word(config, life(r), 0, head.round, accuses=(0,) if r in accusers else ()) for r in (1, 2)]
    return ended(head, CLOSE, said(*records), config=config, by=life(1))


@pytest.mark.parametrize(
    ("fruitless", "accusers", "status"),
    [
        (1, (1, 2), Status.RUNNING),
        (2, (1,), Status.RUNNING),
        (2, (1, 2), Status.RECOVERING),
        (3, (1, 2), Status.RECOVERING),
    ],
)
def test_an_unreachable_state_holder_is_given_up_after_a_bounded_time(fruitless, accusers, status):
    assert unreachable(fruitless, *accusers).status is status


def test_a_state_holder_is_unreachable_when_all_other_replicas_accuse_it():
    head = head_at(CONFIG, 1)
    two = said(word(CONFIG, life(1), 0, 3, accuses=(0,)), word(CONFIG, life(2), 0, 3, accuses=(0, 1)))
    assert unreachable_holders(head, two, {0}) == {0}
    assert unreachable_holders(head, two, {0, 1}) == {0, 1}
    assert unreachable_holders(head, two, {0, 1, 2}) == set(), "there is nobody else"
    assert unreachable_holders(head, said(), {0}) == set()
    mixed = said(word(CONFIG, life(1), 0, 3, accuses=(0,)), word(CONFIG, life(2), 0, 3))
    assert unreachable_holders(head, mixed, {0}) == set()


# -- trimming the chain ------------------------------------------------------------------------


def steps(head):
    return [c.step for c in head.chain]


def long_head(config, step, **changes):
    """A chain on which nobody's record holds anything back."""
    return head_at(config, step, **changes)


@pytest.mark.parametrize(
    ("records", "kept_from"),
    [
        ((), 13),
        ((word(CONFIG, life(1), 9, 23),), 9),
        ((word(CONFIG, life(1), 9, 11),), 13),  # it has contributed since
        ((word(CONFIG, life(1), 0, 23),), 13),  # the genesis stays anyway
        ((word(CONFIG, life(1), 0, 23, fetching=target(CONFIG, 11)),), 11),
        ((word(CONFIG, life(1), 12, 23), word(CONFIG, life(2), 10, 23)), 10),
        ((word(CONFIG, life(1, 2), 9, 23),), 13),  # of a life that is not the current one
        ((word(CONFIG, life(1), 6, 23),), 6),
        ((word(CONFIG, life(1), 5, 23),), 13),  # beyond chain_limit
    ],
)
@pytest.mark.parametrize("leased", [True, False])
def test_commits_older_than_every_rollback_target_are_forgotten(records, kept_from, leased):
    """A member that holds or fetches a state may come back: leased or not, its state stays."""
    head = long_head(CONFIG, 20)
    who = ALL if leased else lives(0)
    new = ended(head, COMMIT, said(*records, leased=who))
    assert steps(new) == [0, *range(kept_from, 22)]


def test_the_state_of_a_contributor_that_fell_silent_stays_although_its_record_is_older():
    links = (*chain(CONFIG, 10), *chain(CONFIG, 20, lives(0, 2))[11:])
    head = head_of(CONFIG, train_plan(CONFIG, 20, lives(0, 2)), chain=links)
    assert steps(ended(head, COMMIT, said(word(CONFIG, life(1), 0, 1), leased=ALL))) == [0, *range(9, 22)]


def test_a_recorded_checkpoint_keeps_its_own_commit_in_the_chain():
    head = long_head(CONFIG, 20, checkpoints=(stored(CONFIG, 10),))
    assert steps(ended(head, COMMIT, QUIET)) == [0, 10, *range(13, 22)]


def test_an_old_checkpoint_stays_a_rollback_target_however_long_the_chain_grows():
    """Without its commit it would not be on the chain: all replicas lost would mean beginning anew."""
    new = ended(long_head(CONFIG, 40, checkpoints=(stored(CONFIG, 4),)), COMMIT, QUIET)
    assert new.on_chain(name(CONFIG, 4))
    assert len(new.chain) <= CONFIG.chain_limit + 2


def test_trimming_the_chain_keeps_the_fate_of_the_remaining_commits():
    head = long_head(CONFIG, 20)
    new = ended(head, COMMIT, QUIET)
    assert all(new.fate(c.round) is COMMIT for c in new.chain[1:])


def test_the_ledger_advances_only_by_the_trained_samples():
    head = head_of(CONFIG, train_plan(CONFIG, 2, lives(0, 2)))
    new = ended(head, COMMIT, QUIET)
    before = ledger(CONFIG, 2)
    assert new.plan.base.ledger == (before[0] + 4, before[1], before[2] + 4, *before[3:])
    assert ended(after(head), CLOSE, QUIET).plan.base.ledger == before


@pytest.mark.parametrize("stalled", [False, True])
def test_a_sole_contributor_that_is_stalled_is_blamed_instead_of_the_catcher_that_accuses_it(stalled):
    config = job(catch_up={"mode": "zeros", "window": 4}, min_replicas=1)
    sole, guest = lives(0, 1)
    head = head_of(config, train_plan(config, 2, (sole,), (Catcher(guest, zeros=True),)), closes=1)
    members = said(
        word(config, sole, 2, head.round, stalled=stalled * (head.round - 1)),
        no(config, guest, 2, head.round, accuses=(0,)),
    )
    assert should_close(config, head, guest, members, waited=False) == stalled
    new = ended(head, CLOSE, members, config=config)
    blamed, trains = (sole, guest) if stalled else (guest, sole)
    assert [penalty.member for penalty in new.penalties] == [blamed] and new.plan.contributors == (trains,)
