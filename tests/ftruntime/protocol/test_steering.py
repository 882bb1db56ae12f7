"""An operator's orders as functions of the head, skipped samples, and milestones."""

import hashlib

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftruntime.protocol import steering
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import RELEASED_FIELDS, Checkpoint, Commit, Status, mark
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.milestones import MILESTONES_LISTED, checkpoint_of, listed
from ftruntime.protocol.plan import Kind
from ftruntime.protocol.record import Held
from ftruntime.protocol.registry import genesis, register
from ftruntime.protocol.skips import Gaps, merged

CONFIG = JobConfig(replicas=2, streams=2, checkpoint_every=10, milestone_every=100)


def saved(step, suffix=""):
    return Checkpoint(f"step-{step}-l{suffix}", step, f"l{step}", (step, step))


def training(step=35, checkpoints=(20, 30), until=100):
    head = genesis(CONFIG, until)
    return msgspec.structs.replace(
        head,
        round=step + 2,
        plan=msgspec.structs.replace(head.plan, kind=Kind.TRAIN),
        chain=(*head.chain, *(Commit(n, f"l{n}", n + 1, ()) for n in range(1, step + 1))),
        checkpoints=tuple(map(saved, checkpoints)),
    )


def test_a_head_without_orders_has_the_digest_that_earlier_releases_gave_it():
    head = training()
    stored = msgspec.structs.replace(head, plan=msgspec.structs.astuple(head.plan)[:12])  # without ``main``
    released = msgspec.msgpack.encode(msgspec.structs.astuple(stored)[:RELEASED_FIELDS])
    assert mark(head) == hashlib.blake2b(released, digest_size=8).hexdigest()
    assert mark(msgspec.structs.replace(head, steering=steering.save(head).steering)) != mark(head)


def test_going_back_cuts_the_chain_and_the_later_checkpoints():
    head = steering.go_back(steering.save(training()), 20)
    assert (head.end.step, head.checkpoints, head.status) == (20, (saved(20),), Status.RECOVERING)
    assert head.sent_back and head.rollback.from_step == 35 and head.steering.save is None


def test_a_restarted_replica_does_not_undo_a_stop():
    head, _ = register(CONFIG, steering.stop(training()), 1, "again", 1, until=200)
    assert head.until == 36
    assert steering.proceed(head).until == 200


def test_a_job_without_an_end_has_none_after_its_stop_is_taken_back():
    assert steering.proceed(steering.stop(steering.stop(training(until=0), 50))).until == 0


def test_a_job_that_waits_for_replicas_stops_at_once():
    waiting = msgspec.structs.replace(training(), plan=genesis(CONFIG).plan)
    assert steering.stop(waiting).finished
    assert not steering.go_back(steering.stop(waiting), 30).finished


@pytest.mark.parametrize(
    ("order", "line"),
    [
        (lambda h: steering.go_back(h, 25), "step 25 has no checkpoint: go back to 20, 30, or 0 for the"),
        (lambda h: steering.go_back(h, 35), "the job is at step 35"),
        (lambda h: steering.forget(h, 25), "no checkpoint of step 25; it lists 20, 30"),
        (lambda h: steering.stop(h, 35), "name a later one"),
        (lambda h: steering.stop(h, 101), "ends at step 100 anyway"),
        (lambda h: steering.proceed(h), "was not told to stop"),
        (lambda h: steering.skip(h, [SampleRange(2, 0, 1)]), "has 2 streams"),
        (lambda h: steering.skip(h, [SampleRange(0, 2 * n, 1) for n in range(65)]), "it holds 64"),
        (lambda h: steering.save(msgspec.structs.replace(h, status=Status.LOST)), "has lost"),
        (lambda h: steering.save(msgspec.structs.replace(h, until=35)), "has ended at step 35"),
    ],
)
def test_an_order_that_cannot_be_carried_out_is_refused_with_the_reason(order, line):
    with pytest.raises(ConfigError, match=line):
        order(training())


def test_a_full_list_of_skips_drops_only_what_every_checkpoint_has_passed():
    head = steering.skip(training(), [SampleRange(0, 2 * n, 1) for n in range(64)])
    head = steering.skip(head, [SampleRange(1, 0, 4)])
    assert head.steering.skips == (*(SampleRange(0, 2 * n, 1) for n in range(10, 64)), SampleRange(1, 0, 4))


@settings(derandomize=True, max_examples=200, deadline=None)
@given(
    cursor=st.integers(0, 20),
    skips=st.lists(st.builds(SampleRange, st.just(0), st.integers(0, 40), st.integers(1, 6)), max_size=6),
    counts=st.lists(st.integers(1, 9), min_size=1, max_size=4),
)
def test_dealt_ranges_become_the_next_samples_that_are_not_skipped(cursor, skips, counts):
    starts = [cursor + sum(counts[:n]) for n in range(len(counts))]
    dealt = {n: (SampleRange(0, start, counts[n]),) for n, start in enumerate(starts)}
    gaps = Gaps((cursor,), merged(skips))
    real = gaps.around(dealt)
    allowed = [i for i in range(cursor, 200) if not any(s.start <= i < s.start + s.count for s in skips)]
    got = [[i for r in real[n] for i in range(r.start, r.start + r.count)] for n in real]
    assert got == [allowed[start - cursor :][:count] for start, count in zip(starts, counts, strict=True)]
    assert gaps.around(gaps.undone(real)) == real


def test_kept_gradients_are_given_up_when_their_samples_are_skipped_meanwhile():
    assert Gaps((0,), (SampleRange(0, 2, 1),)).undone({0: (SampleRange(0, 0, 4),)}) == {}


@pytest.mark.parametrize(
    ("step", "milestones", "due"),
    [(90, [], False), (100, [], True), (110, [], True), (110, [100], False), (200, [110], True)],
)
def test_the_first_checkpoint_from_each_multiple_on_is_a_milestone(step, milestones, due):
    head = msgspec.structs.replace(training(), checkpoints=tuple(saved(n, "-milestone") for n in milestones))
    assert checkpoint_of(CONFIG, head, Held(step, "lineage", ())).milestone == due


def test_the_head_lists_a_bounded_number_of_milestones_beside_the_newest_checkpoints():
    kept = listed(CONFIG, [saved(n, "" if n % 2 else "-milestone") for n in range(100)])
    assert [c.step for c in kept if not c.milestone] == [95, 97, 99]
    assert [c.step for c in kept if c.milestone] == list(range(100 - 2 * MILESTONES_LISTED, 100, 2))
