"""Tests the end of a job: a lost last step is trained again, and replicas wait a bounded time to hand the
last state to others."""

import msgspec
import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol import store
from ftruntime.protocol.advance import Next, NotYet, advance
from ftruntime.protocol.advice import should_close
from ftruntime.protocol.effects import Finish
from ftruntime.protocol.ending import PATIENCE, awaited, behind, servers
from ftruntime.protocol.head import Fate, Status
from ftruntime.protocol.member import Member
from ftruntime.protocol.plan import Catcher, Kind
from ftruntime.protocol.recovery import rebuild, recover
from ftruntime.protocol.registry import genesis, register
from ftruntime.protocol.session import Phase

from .builders import (
    after,
    base,
    catch_up_plan,
    everyone,
    head_at,
    head_of,
    job,
    life,
    lives,
    name,
    recovering,
    said,
    stored,
    succeeded,
    target,
    word,
)
from .chair import Chair

CONFIG = job()
ALL = everyone(CONFIG)
LAST = 3
FINAL = head_of(CONFIG, catch_up_plan(CONFIG, LAST), until=LAST)
ROUND = FINAL.round
HAVE_IT = tuple(word(CONFIG, who, LAST, ROUND) for who in ALL)


# -- the head ------------------------------------------------------------------------------------


def test_the_job_ends_at_the_largest_until_that_any_incarnation_registers():
    head = genesis(CONFIG, 5)
    assert head.until == 5 and not head.finished
    for brought, until in ((0, 5), (4, 5), (9, 9), (5, 9)):
        head, _ = register(CONFIG, head, 1, f"life asked for {brought}", until=brought)
        assert head.until == until
    assert not genesis(CONFIG).finished, "a job without an end is never over"


def test_the_commit_of_the_last_step_is_final():
    head = head_at(CONFIG, LAST - 1, until=LAST)
    result = advance(CONFIG, head, head.round, Fate.COMMITTED, ALL[0], said(leased=ALL))
    assert isinstance(result, Next) and result.head.finished
    plan = result.head.plan
    assert (plan.kind, plan.base.step, plan.contributors) == (Kind.CATCH_UP, LAST, ())
    assert plan.reason == "step 3 is the last; its state is in replicas 0, 1, 2"


def test_a_replica_that_registers_after_the_last_commit_fetches_the_last_state():
    head = succeeded(FINAL, 1)
    back = word(CONFIG, life(1, 2), 0, ROUND)
    members = said(HAVE_IT[0], back, HAVE_IT[2])
    assert should_close(CONFIG, head, ALL[0], members, waited=False)
    result = advance(CONFIG, head, ROUND, Fate.CLOSED, ALL[0], members)
    assert isinstance(result, Next) and result.head.finished
    (catcher,) = result.head.plan.catchers
    assert (catcher.member, catcher.fetch) == (life(1, 2), target(CONFIG, LAST))
    assert set(catcher.donors) == set(lives(0, 2))


def closed(config, head, *records):
    return advance(config, head, ROUND, Fate.CLOSED, ALL[0], said(*records, leased=lives(0)))


def test_a_last_step_that_nobody_holds_is_rolled_back():
    head = msgspec.structs.replace(FINAL, checkpoints=(stored(CONFIG, 2),))
    head = closed(CONFIG, head, word(CONFIG, life(0), 1, ROUND)).head
    promise = said(word(CONFIG, life(0), 1, head.round))
    head = recover(CONFIG, head, head.round, ALL[0], promise, grace_over=True, until=LAST).head
    assert (head.finished, head.until, head.plan.restore) == (False, LAST, "step-2")


def test_a_last_step_with_which_a_replica_may_have_ended_stays():
    records = (word(CONFIG, life(0), 1, ROUND), HAVE_IT[1])
    assert closed(CONFIG, FINAL, *records) == NotYet("the job is over at step 3, and nobody has that state")
    assert closed(CONFIG, succeeded(FINAL, 1), *records).head.status is Status.RECOVERING
    assert closed(job(save_last=True), FINAL, *records).head.status is Status.RECOVERING


@pytest.mark.parametrize("asked", [0, 100])
def test_a_rollback_from_the_end_of_the_data_may_take_more_steps_to_return_there(asked):
    config = msgspec.structs.replace(CONFIG, stream_ends=FINAL.plan.base.ledger)
    head = recovering(FINAL)
    promise = said(word(CONFIG, life(0), 1, head.round))
    assert recover(config, head, head.round, ALL[0], promise, True, asked).head.until == asked


def test_the_final_state_is_restored_from_a_checkpoint_if_one_is_readable():
    head = msgspec.structs.replace(FINAL, checkpoints=(stored(CONFIG, 1), stored(CONFIG, LAST)))
    late = word(CONFIG, life(0), 1, ROUND)
    result = advance(CONFIG, head, ROUND, Fate.CLOSED, ALL[0], said(late))
    assert isinstance(result, Next) and result.head.plan.restore == "step-3"
    blind = msgspec.structs.replace(late, unreadable=("step-3",))
    assert isinstance(advance(CONFIG, head, ROUND, Fate.CLOSED, ALL[0], said(blind)), NotYet)


def test_a_timeout_closes_no_round_of_a_finished_job():
    assert not should_close(CONFIG, FINAL, ALL[0], said(*HAVE_IT), waited=True)
    catcher = Catcher(life(1), target(CONFIG, LAST), (life(0),))
    head = head_of(CONFIG, catch_up_plan(CONFIG, LAST, (catcher,)), until=LAST)
    members = said(HAVE_IT[0], word(CONFIG, life(1), 0, ROUND, fetching=target(CONFIG, LAST)))
    assert should_close(CONFIG, head, ALL[0], members, waited=True), "whom nobody serves gets another donor"


def test_a_rebuilt_store_keeps_the_jobs_last_step():
    words = [msgspec.structs.replace(r, seen=FINAL) for r in HAVE_IT]
    result = rebuild(CONFIG, words, None, False)
    assert isinstance(result, Next) and result.head.finished
    head = result.head
    promises = said(
        *(word(CONFIG, who, 0, head.round) for who in ALL[:2]), word(CONFIG, ALL[2], LAST, head.round)
    )
    again = recover(CONFIG, head, head.round, ALL[0], promises, grace_over=True)
    assert isinstance(again, Next) and again.head.finished and again.head.chain == FINAL.chain
    assert again.head.plan.base == base(CONFIG, LAST) and again.head.rollback is None


def test_a_larger_until_reopens_a_finished_job():
    head, _ = register(CONFIG, FINAL, 1, "asked for more", until=LAST + 2)
    assert not head.finished
    members = said(HAVE_IT[0], HAVE_IT[2])
    result = advance(CONFIG, head, ROUND, Fate.CLOSED, ALL[0], members)
    assert isinstance(result, Next) and result.head.plan.contributors == lives(0, 2)


# -- who has what --------------------------------------------------------------------------------


def test_a_replica_is_awaited_until_its_current_incarnation_reports_the_last_state():
    assert awaited(FINAL, said(*HAVE_IT)) == []
    assert awaited(FINAL, said(*HAVE_IT, leased=())) == [], "who has ended well stays on record"
    assert awaited(FINAL, said(*HAVE_IT[:2])) == [2]
    assert awaited(succeeded(FINAL, 0), said(*HAVE_IT)) == [0]
    leaving = word(CONFIG, life(2), 1, ROUND, leaving=True)
    assert awaited(FINAL, said(*HAVE_IT[:2], leaving)) == []


def test_replicas_without_the_last_state_and_their_possible_donors_are_listed():
    late = word(CONFIG, life(1), 1, ROUND)
    members = said(HAVE_IT[0], late)
    assert behind(FINAL, members) == [life(1)]
    assert servers(FINAL, members, life(1)) == [life(0)] and servers(FINAL, members, life(0)) == []
    undecided = word(CONFIG, life(0), LAST - 1, ROUND - 1)
    assert servers(FINAL, said(undecided, late), life(1)) == [life(0)], "it may be applying it right now"
    silent = said(late, leased=lives(0, 1))
    assert servers(FINAL, silent, life(1)) == [life(0)]


# -- the leader ----------------------------------------------------------------------------------


def over(chair):
    """Whether the leader has told its ranks to end, and gave its lease up."""
    told, expired = chair.asked(m.Finish), chair.requests(store.Expire)
    assert bool(told) == bool(expired) == (chair.leader.session.phase is Phase.GONE)
    if told:
        assert told == [m.Finish(LAST, name(CONFIG, LAST))] and expired == [store.Expire(chair.me)]
    return bool(told)


def linger(chair):
    """``linger`` passes."""
    chair.timer("linger", chair.leader.ending._number)


def seated(*records, leased=None, head=FINAL, step=LAST, replica=0):
    return Chair(CONFIG, head, step=step, replica=replica, records=records, leased=leased)


def test_a_leader_exits_when_all_replicas_have_the_last_state():
    c = seated(*HAVE_IT[:2])
    assert not over(c)
    c.hear(HAVE_IT[2])
    assert over(c)


def test_a_leader_waits_at_most_linger_for_an_absent_replica():
    c = seated(*HAVE_IT[:2], leased=lives(0, 1))
    assert not over(c)
    c.timer("linger", 0)
    assert not over(c), "a timer of another time"
    linger(c)
    assert over(c)


def test_a_leader_waits_longer_but_not_forever_for_a_present_replica():
    c = seated(HAVE_IT[0], HAVE_IT[2], word(CONFIG, life(1), 0, ROUND))
    for _ in range(PATIENCE - 1):
        linger(c)
        assert not over(c)
    linger(c)
    assert over(c)


def test_a_leader_does_not_exit_while_its_ranks_apply_the_last_update():
    c = Chair(CONFIG, head_at(CONFIG, LAST - 1, until=LAST), records=HAVE_IT[1:])
    c.yes(c.run.round)
    c.see(msgspec.structs.replace(FINAL, version=c.leader.session.client.head.version + 1))
    assert c.asked(m.Outcome)[0].verdict is m.Verdict.APPLY and not over(c)
    c.done()
    c.hear(word(CONFIG, c.me, LAST, ROUND))
    assert over(c)


def test_with_periodic_checkpoints_one_replica_saves_the_last_step_and_all_wait_for_it():
    config = job(checkpoint_every=50)
    head = head_at(config, LAST - 1, until=LAST)
    have = tuple(word(config, who, LAST, ROUND) for who in ALL)
    writers = 0
    for replica in range(3):
        c = Chair(
            config, head, replica=replica, records=tuple(r for r in have if r.member.replica != replica)
        )
        c.yes(c.run.round)
        c.see(head_of(config, catch_up_plan(config, LAST), until=LAST, version=head.version + 1))
        c.done()
        writes = c.asked(m.WriteCheckpoint)
        c.hear(word(config, c.me, LAST, ROUND))
        assert not c.asked(m.Finish)
        writers += len(writes)
    assert writers == 1


def test_a_replica_that_comes_after_the_others_have_ended_exits_after_linger_without_restart():
    c = seated(HAVE_IT[1], step=1, leased=lives(0))
    assert not c.exits()
    linger(c)
    (exit,) = c.exits()
    assert exit.reason.startswith("the job is over at step 3 (L3), and the replicas") and not exit.restart


@pytest.mark.parametrize(
    "hope",
    [
        {"records": HAVE_IT[1:2], "leased": lives(0, 1)},
        {"leased": lives(0, 2)},
        {"leased": lives(0), "head": msgspec.structs.replace(FINAL, checkpoints=(stored(CONFIG, LAST),))},
        {"records": HAVE_IT[1:2], "leased": lives(0), "head": recovering(FINAL)},
    ],
)
def test_a_replica_that_may_still_get_the_last_state_waits_a_bounded_time(hope):
    hope = {"records": (), "head": FINAL, **hope}
    c = seated(*hope["records"], leased=hope["leased"], head=hope["head"], step=1)
    assert not c.exits()
    gone = False
    for _ in range(PATIENCE):
        assert not gone
        linger(c)
        gone = bool(c.exits())
        if hope["head"].status is Status.RECOVERING:
            break
    assert gone


def test_lingering_replicas_train_on_when_the_job_is_extended():
    c = seated(*HAVE_IT[:2])
    number = c.leader.ending._number
    more, _ = register(CONFIG, FINAL, 2, "asked for more", until=LAST + 1)
    c.see(more)
    assert ("goes-on", ROUND, "the job goes on to step 4") in c.notes()
    c.timer("linger", number)
    assert not over(c)


def test_a_leader_with_the_last_state_and_a_lost_store_exits_cleanly_after_linger():
    c = seated(*HAVE_IT[:2])
    c.see(after(FINAL, status=Status.LOST))
    assert c.leader.session.phase is Phase.HEADLESS and not over(c)
    linger(c)
    assert over(c)


# -- a rank --------------------------------------------------------------------------------------


def test_a_rank_that_was_told_to_finish_ignores_the_loss_of_its_replicas_other_ranks():
    member, out = Member(CONFIG, 0, 1), []
    member.step, member.lineage = LAST, name(CONFIG, LAST)
    member.command((0, 0), m.Finish(LAST, name(CONFIG, LAST)), 0.0, out)
    assert out == [Finish(LAST, name(CONFIG, LAST))]
    member.peer_lost(0, 1, "connection reset", 0.0, out)
    assert len(out) == 1


def test_a_rank_refuses_to_finish_without_the_last_state():
    member = Member(CONFIG, 0, 1)
    with pytest.raises(AssertionError, match="the last state alone"):
        member.command((0, 0), m.Finish(LAST, name(CONFIG, LAST)), 0.0, [])
