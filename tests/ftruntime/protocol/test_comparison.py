"""Tests how a rank compares its state checksums with its peers', and how non-finite gradients are handled."""

from ftruntime.protocol.advance import Next, advance
from ftruntime.protocol.comparison import Comparison, Verdict
from ftruntime.protocol.effects import Checksum, Send, SetTimer
from ftruntime.protocol.head import Fate
from ftruntime.protocol.member import Member
from ftruntime.protocol.messages import Begin, Checksums, Enlist, Install, StartFetch
from ftruntime.protocol.task import task_of

from .builders import after, everyone, head_at, job, life, lives, said, train_plan
from .chair import Chair
from .floor import hear

CONFIG = job(replicas=4)
NAMES = ("weight", "bias")
GOOD, BAD = b"a" * 8 + b"b" * 8, b"a" * 8 + b"c" * 8


def compared(*others, own=GOOD, step=4, every=2):
    """A rank of replica 0 that has heard ``others``, one of each further replica."""
    comparison, out = Comparison(every, life(0), 1), []
    plan = train_plan(CONFIG, step, lives(*range(1 + len(others))))
    comparison.begin(plan, out)
    comparison.summed(plan.base.lineage, own, NAMES, out)
    for replica, sums in enumerate(others, 1):
        if sums is not None:
            comparison.heard(Checksums(plan.base.lineage, replica, 1, sums))
    return comparison, plan, out


def test_a_rank_votes_yes_when_the_checksums_of_all_peers_match():
    comparison, plan, out = compared(GOOD, None)
    assert comparison.verdict is Verdict.OPEN and comparison.blocks_yes(plan)
    assert out[0] == Checksum(plan.base.lineage)
    assert {effect.to for effect in out if isinstance(effect, Send)} == {(1, 1), (2, 1)}
    comparison.heard(Checksums(plan.base.lineage, 2, 1, GOOD))
    assert comparison.verdict is Verdict.ALIKE and not comparison.blocks_yes(plan)


def test_a_rank_that_differs_from_the_majority_is_named_before_all_checksums_arrive():
    comparison, _, _ = compared(GOOD, GOOD, BAD)
    assert (comparison.verdict, comparison.accused) == (Verdict.PEER, (life(3),))
    assert comparison.reason == "rank 1 of replica 3 differs in bias at step 4 from 3 of 4 replicas"
    comparison, _, _ = compared(GOOD, GOOD, None, own=BAD)
    assert comparison.verdict is Verdict.OPEN, "two of four are not most"
    comparison, _, _ = compared(GOOD, GOOD, own=BAD)
    assert comparison.verdict is Verdict.SELF and comparison.reason.startswith("rank 1 of replica 0 ")


def test_the_checksum_timer_is_set_once_a_round_after_the_own_checksum_is_ready():
    comparison, plan, _ = compared(GOOD, None)
    out = []
    for _ in range(2):
        comparison.wait(20.0, out)
    assert out == [SetTimer("checksums", plan.round, 20.0)] and comparison.silent == (life(2),)
    unsaid = Comparison(1, life(0), 1)
    unsaid.begin(plan, [])
    unsaid.wait(20.0, out)
    assert len(out) == 1


def test_losing_a_silent_peer_does_not_hide_the_own_corruption():
    comparison, _, _ = compared(GOOD, GOOD, GOOD, None, own=BAD)
    reason = comparison.reason
    assert comparison.verdict is Verdict.SELF and not comparison.lost(life(4), "reset")
    assert not comparison.waited(comparison.round) and comparison.reason == reason
    silent, _, _ = compared(GOOD, None)
    assert not silent.lost(life(2, 2), "reset") and silent.lost(life(2), "reset")
    assert (silent.accused, silent.reason) == ((life(2),), "replica 2 is lost: reset")


def test_compare_every_checks_early_steps_and_stops_a_job_without_a_majority():
    comparison, plan, _ = compared(BAD, every=100)
    assert comparison.verdict is Verdict.SPLIT and comparison.blocks_yes(plan)
    assert comparison.reason.startswith(
        "rank 1 of replica 0 and rank 1 of replica 1 differ in bias at step 4"
    )
    comparison, _, _ = compared(GOOD, BAD, every=100)
    assert comparison.reason == "rank 1 of replica 2 differs in bias at step 4 from 2 of 3 replicas"
    assert not compared(BAD, step=5, every=100)[2]


def test_checksums_stored_for_other_states_are_bounded():
    comparison, plan, _ = compared(GOOD, None)
    for number in range(9):
        comparison.heard(Checksums(f"another {number}", 2, 1, BAD))
    assert len(comparison._by_state) == 3
    comparison.heard(Checksums(plan.base.lineage, 2, 1, GOOD))
    assert comparison.verdict is Verdict.ALIKE


def test_nothing_is_compared_at_other_steps_or_with_a_single_replica():
    for comparison, plan, out in (compared(GOOD, step=3), compared()):
        assert not out and not comparison.blocks_yes(plan)


def begun(member, round, out):
    """A rank of replica 0 trains beside replica 1 from the first state, whose lineage is returned."""
    plan = train_plan(CONFIG, 0, lives(0, 1), round=round)
    hear(member, (0, 0), Begin(plan, task_of(plan, member.me)), out)
    return plan.base.lineage


def test_a_checksum_sent_to_an_earlier_incarnation_does_not_block_the_next_one():
    """It compared under a name that nobody has, and took its own sums for those of a stranger."""
    config = job(compare_every=1)
    member, out = Member(config, 0, 1), []
    hear(member, (1, 1), Checksums("of an earlier life", 1, 1, GOOD), out)
    hear(member, (0, 0), Enlist(life(0)), out)
    lineage = begun(member, 2, out)
    member.checksummed(lineage, GOOD, NAMES, out)
    assert Send((1, 1), Checksums(lineage, 0, 1, GOOD)) in out
    hear(member, (1, 1), Checksums(lineage, 1, 1, GOOD), out)
    assert member._comparison.verdict is Verdict.ALIKE


def test_the_checksum_is_computed_again_after_a_state_is_installed():
    """After a rollback to the state that was compared last: what peers have said already stays."""
    member, out = Member(job(compare_every=1), 0, 1), []
    hear(member, (0, 0), Enlist(life(0)), out)
    lineage = begun(member, 2, out)
    member.checksummed(lineage, GOOD, NAMES, out)
    hear(member, (1, 1), Checksums(lineage, 1, 1, GOOD), out)
    hear(member, (0, 0), StartFetch(1, 0, lineage, (), "step-0"), out)
    member.restored(lineage, True, "", out)
    hear(member, (0, 0), Install(5, 0, lineage), out)
    member.applied(-1, out)
    out.clear()
    begun(member, 3, out)
    assert Checksum(lineage) in out and member._comparison.verdict is Verdict.OPEN
    member.checksummed(lineage, BAD, NAMES, out)
    assert member._comparison.verdict is Verdict.SPLIT


def test_skipped_updates_in_a_row_are_counted_in_the_head():
    head, members = head_at(CONFIG, 1), said(leased=everyone(CONFIG))
    for finite, count in ((False, 1), (False, 2), (True, 0)):
        result = advance(CONFIG, head, head.round, Fate.COMMITTED, life(0), members, finite)
        assert isinstance(result, Next)
        head = result.head
        assert head.skipped == count


def test_a_leader_exits_without_restart_after_max_skipped_updates():
    config = job(max_skipped=2)
    begun = Chair(config, head_at(config, 2, skipped=1))
    assert not begun.exits()
    begun.see(after(head_at(config, 3), skipped=2))
    late = Chair(config, head_at(config, 3, skipped=2))
    for chair in (begun, late):
        (exit,) = chair.exits()
        assert not exit.restart
        assert "stops at step 3: the gradients of 2 steps in a row were not finite" in exit.reason
