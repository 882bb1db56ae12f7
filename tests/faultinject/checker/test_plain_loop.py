"""The checker compares placeholder ranks with a plain loop, and counts the samples in each sum."""

import hashlib
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from emulator.dry_run.small_shard import SmallShard
from faultinject.checker import check
from faultinject.checker.exact_training import ELEMENTS, MODULUS, placeholder_gradient
from faultinject.checker.guarantees import Evidence, gradient_lines, untested_gradients
from ftruntime.protocol.ledger import SampleRange

from . import log_builder

REPLAYED = 10  # the step whose state replica 1 installs after its crash, and whose update it then replays


def shard_of(position, weights):
    shard = SmallShard(position, 1)
    shard.state()[0][:] = weights
    return shard


def digest_of(weights):
    return int.from_bytes(hashlib.blake2b(weights, digest_size=8).digest(), "little")


class DryRunJob(log_builder.Job):
    """The builder's history, trained by the shipped placeholder. Position 0 counts as having the script. Each
    ``*_bug`` gets the replica, the step and a value of position 1, and returns the value to use."""

    is_announced = True

    def gradient_bug(self, replica, step, ranges):
        return ranges

    def weights_bug(self, replica, step, weights):
        return weights

    def sum_bug(self, replica, step, total):
        return total

    def install_bug(self, replica, step, weights):
        return weights

    def count_bug(self, replica, step, count):
        return count

    def __init__(self):
        super().__init__(fidelity="tensor", buckets=1, loaders=[0], positions=[0, 1], counts=[1, 1])

    def start(self, *members):
        for member in members:
            self.put("start", *member, "launch")
            self.put("register", *member)
            if self.is_announced:
                self.put("placeholder", *member, 1)
            self.held[member] = (0, self.config["lineage_root"], [bytes(4 * ELEMENTS)] * 2)
            self.put_state("initial", member)

    def put_state(self, kind, member, *before, after=()):
        step, lineage, states = self.held[member]
        for position, weights in enumerate(states):
            self.put(kind, *member, position, *before, step, lineage, digest_of(weights), *after)

    def compute(self, member):
        ranges = self.plan["ranges"][self.plan["contributors"].index(list(member))]
        key = (member, repr((self.plan["base_lineage"], ranges)))
        step, lineage, states = self.held[member]
        is_reused = key in self.made
        for position, weights in enumerate(states):
            if is_reused:
                self.put("reused", *member, position, self.round, ranges, self.made[key][position])
                continue
            used = self.gradient_bug(member[0], step, ranges) if position else ranges
            shard = shard_of(position, self.weights_bug(member[0], step, weights) if position else weights)
            work = SimpleNamespace(ranges=[SampleRange(*each) for each in used])
            grads = [shard.gradient(work, 0).view(np.float32).tolist()]
            if not position:
                grads[0][0] = self.count_bug(member[0], step, grads[0][0])
            (stream, start, count), half = ranges[0], ranges[0][2] // 2
            self.put("fed", *member, position, position, [[stream, start + position * half, half]], False)
            if not position:
                self.put("tally", *member, position, -1, 0, count // 2)
            self.put("computed", *member, position, self.round, lineage, digest_of(weights), ranges, 0, grads)
            self.made.setdefault(key, {})[position] = grads

    def apply(self, member, plan, round, closed):
        step, lineage, states = self.held[member]
        dealt = zip(plan["contributors"], plan["ranges"], strict=True)
        made = [self.made[tuple(each), repr((plan["base_lineage"], ranges))] for each, ranges in dealt]
        after = []
        for position, weights in enumerate(states):
            total = np.sum([grads[position][0] for grads in made], axis=0, dtype=np.float32)
            shard = shard_of(position, weights)
            used = self.sum_bug(member[0], step, total) if position else total
            shard.apply([used.view(np.uint8)], SimpleNamespace(**plan), [])
            after.append(bytes(shard.state()[0]))
            base = round, list(member) in plan["contributors"], lineage, digest_of(weights)
            result = closed["step_after"], closed["lineage_after"], digest_of(after[-1])
            update = [used.tolist()], [], plan["divisor"], plan["lr_factor"]
            self.put("applied", *member, position, *base, *update, *result)
        self.held[member] = (closed["step_after"], closed["lineage_after"], after)

    def restore(self, member, held, source):
        step, lineage, (first, second) = held
        self.held[member] = step, lineage, [first, self.install_bug(member[0], step, second)]
        self.put_state("installed", member, after=[source])

    def save(self, member, name):
        self.put_state("shard", member, name)
        self.put("checkpoint", name, *self.held[member][:2])


@pytest.fixture
def checked(monkeypatch):
    def run(**bugs):
        monkeypatch.setattr(log_builder, "Job", type("Faulty", (DryRunJob,), bugs))
        return check(log_builder.good_log())

    return run


def at(replica, step, change):
    return lambda job, *where: change(where[2]) if where[:2] == (replica, step) else where[2]


def test_an_honest_job_with_a_retry_a_catch_up_and_a_rollback_equals_the_plain_loop(checked):
    result = checked()
    assert result.ok and result.lost_steps == 1
    # Nobody lives to apply the commit that is lost.
    assert result.evidence.plain_loop_steps == result.evidence.counted_steps >= result.steps_committed - 1


@pytest.mark.parametrize(
    ("bug", "guarantee", "said"),
    [
        ({"gradient_bug": at(2, 3, lambda ranges: [])}, "exactly-once data", "holds 0 samples, where 4"),
        ({"gradient_bug": at(2, 3, lambda ranges: 2 * ranges)}, "exactly-once data", "holds 8 samples"),
        ({"gradient_bug": at(2, 3, lambda ranges: [[5, 40, 4]])}, "exactly-once data", "other samples"),
        ({"weights_bug": at(2, 3, lambda weights: bytes(len(weights)))}, "2PC consistency", "weights"),
        ({"sum_bug": at(2, 3, lambda total: total / 2)}, "exactly-once data", "holds 6 samples, where 12"),
    ],
    ids=["lost", "doubled", "other samples", "stale", "scaled"],
)
def test_a_wrong_gradient_violates_its_guarantee_and_is_located(checked, bug, guarantee, said):
    result = checked(**bug)
    assert result.guarantees()[guarantee]["verdict"] == "VIOLATED"
    name = "gradient" if guarantee == "2PC consistency" else "exactly_once"
    message = result.invariants[name].violations[0].message
    assert message.startswith("step 3: ") and "replica 2, rank 1 " in message and said in message
    if "sum_bug" not in bug:  # all replicas have applied the same wrong sum, so nothing else is violated
        assert [each for each, found in result.invariants.items() if found.violated] == [name]


@pytest.mark.parametrize(
    "bug",
    [
        {"install_bug": at(1, REPLAYED, lambda weights: bytes(len(weights)))},
        {"sum_bug": at(1, REPLAYED, lambda total: total + 1)},
    ],
    ids=["install", "replay"],
)
def test_a_wrong_recovery_violates_convergence_and_is_located(checked, bug):
    result = checked(**bug)
    assert result.guarantees()["catch-up convergence"]["verdict"] == "VIOLATED"
    assert result.guarantees()["exactly-once data"]["verdict"] == "held"
    assert ": replica 1, rank 1 " in result.invariants["equality"].violations[0].message


def test_a_sum_of_the_scripts_ranks_must_count_the_samples_that_were_loaded(checked):
    (violation,) = checked(count_bug=at(2, 3, lambda count: 0.0)).invariants["exactly_once"].violations
    assert violation.message.startswith("step 3: ") and "8 samples, where 12 were loaded" in violation.message


def test_the_placeholders_of_an_earlier_release_are_not_compared(checked):
    result = checked(is_announced=False, gradient_bug=at(2, 3, lambda ranges: []))
    assert result.ok and result.evidence.plain_loop_steps == 0


@pytest.mark.parametrize(
    ("compared", "counted", "said"),
    [(8, 8, ["they match.", "of samples."]), (5, 0, ["5 of 8 steps)."]), (0, 8, ["of samples."]), (0, 0, [])],
)
def test_the_verdict_says_which_gradients_it_has_not_examined(compared, counted, said):
    seen = Evidence(commits=8, plain_loop_steps=compared, counted_steps=counted)
    assert all(line.endswith(words) for words, line in zip(said, gradient_lines(seen), strict=True))
    assert ("sample counts" in untested_gradients(seen)) == (not counted)


@settings(derandomize=True, max_examples=30, deadline=None)
@given(start=st.integers(0, 2**40), counts=st.lists(st.integers(1, 10**6), min_size=1, max_size=20))
def test_a_gradient_does_not_depend_on_how_its_samples_are_split(start, counts):
    weights = np.arange(ELEMENTS, dtype=np.float32) * 4000
    starts = start + np.cumsum([0, *counts])
    parts = [placeholder_gradient(weights, [(3, int(at), n)]) for at, n in zip(starts, counts, strict=False)]
    whole = placeholder_gradient(weights, [(3, start, sum(counts))])
    assert not ((sum(parts) - whole) % MODULUS).any()
