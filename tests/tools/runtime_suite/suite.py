"""What a fault tolerant runtime must do, seen from outside (docs/guarantees.md).

    class TestMine(RuntimeConformance):
        @pytest.fixture
        def train(self):
            jobs = []
            yield lambda wish: jobs.append(MyJob(wish)) or jobs[-1]
            for job in jobs:
                job.close()

Each test runs a job of its own, with real processes and real deaths.
"""

import time
from collections.abc import Callable, Sequence
from typing import ClassVar

from conformance.suite import Conformance, needs

from .job import JobUnderTest, Wish, longest_step, step, together, until

Train = Callable[[Wish], JobUnderTest]


class RuntimeConformance(Conformance):
    """Tests a runtime. Inherit from it, and let the fixture ``train`` start a job of at least 3 replicas.

    stall_s:  the most seconds that one replica's death may add to a step of the other replicas
    """

    SEAMS: ClassVar = (JobUnderTest,)
    CAPABILITIES: ClassVar = {
        "fails": "a replica cannot be made to die between its sums and its vote",
        "stops": "its processes cannot be stopped and continued",
    }
    stall_s: ClassVar[float] = 2.0

    def test_g5_undisturbed_each_sample_is_applied_once(self, train: Train) -> None:
        job = train(Wish())
        _once(job, _counts(job))

    def test_g5_each_sample_is_applied_once_though_a_replica_dies_and_returns(self, train: Train) -> None:
        job = train(Wish())
        _lose(job, 1)
        _once(job, _counts(job))

    def test_g4_all_replicas_hold_the_same_after_one_has_died(self, train: Train) -> None:
        job = train(Wish())
        _lose(job, 1)
        _same(_counts(job))

    def test_g7_who_dies_returns_and_trains_along(self, train: Train) -> None:
        job = train(Wish())
        _lose(job, job.replicas - 1)

    def test_g8_the_others_train_on_while_one_is_away(self, train: Train) -> None:
        job = train(Wish())
        together(job, 3)
        job.kill(1)
        reached = step(job, 0)
        until(job, lambda: _alone(job, reached) >= 3, "3 steps without the one that died")

    def test_g10_a_death_restarts_nobody_else_and_stalls_them_no_longer_than_said(self, train: Train) -> None:
        job = train(Wish())
        together(job, 1)  # replica 0 may join late, and its usual step is taken from the next ones
        together(job, 10)
        usual, begin = longest_step(job, 0, job.commits(0)[-8].at), time.monotonic()
        job.kill(1)
        until(job, lambda: job.life(1) == 1, "its next life")
        together(job, 3)
        assert [job.life(replica) for replica in range(job.replicas)] == [
            int(replica == 1) for replica in range(job.replicas)
        ]
        stall = longest_step(job, 0, begin) - usual
        assert stall <= self.stall_s, f"a step of the others took {stall:.2f} s more than usual"

    @needs("fails")
    def test_g1_a_vote_that_is_missing_parts_nobody(self, train: Train) -> None:
        """Kill a replica between the all-reduce and its vote. All replicas must apply the sums, or none."""
        job = train(Wish(fails=(1, 12)))
        until(job, lambda: job.life(1) == 1, "the death, and the next life")
        together(job, 3)
        counts = _counts(job)
        _same(counts)
        _once(job, counts)

    @needs("stops")
    def test_g8_the_others_train_on_while_one_stands_still(self, train: Train) -> None:
        job = train(Wish())
        together(job, 3)
        job.stop(1)
        reached = step(job, 0)
        until(job, lambda: _alone(job, reached) >= 3, "3 steps without the one that stands still")
        job.go_on(1)
        together(job, 3)


def _alone(job: JobUnderTest, reached: int) -> int:
    """The number of steps after ``reached`` that were committed with one replica missing."""
    return sum(c.step > reached and c.members == job.replicas - 1 for c in job.commits(0))


def _lose(job: JobUnderTest, replica: int) -> None:
    """Kill the replica, and wait until it contributes again."""
    together(job, 3)
    life = job.life(replica)
    job.kill(replica)
    until(job, lambda: job.life(replica) > life, "its next life")
    together(job, 3)


def _counts(job: JobUnderTest) -> list[Sequence[int]]:
    """Wait for a future step that all replicas report, and return each replica's sample counts."""
    begin = max(step(job, replica) for replica in range(job.replicas))

    def reported() -> dict[int, list[Sequence[int]]]:
        found: dict[int, list[Sequence[int]]] = {}
        for replica in range(job.replicas):
            for at, counts in {c.step: c.counts for c in job.commits(replica) if c.counts}.items():
                if at > begin:
                    found.setdefault(at, []).append(counts)
        return {at: every for at, every in found.items() if len(every) == job.replicas}

    until(job, lambda: bool(reported()), "a step of which every replica reported its parameters")
    return next(iter(reported().values()))


def _same(counts: list[Sequence[int]]) -> None:
    for replica, one in enumerate(counts):
        differ = [sample for sample, (a, b) in enumerate(zip(counts[0], one, strict=True)) if a != b]
        assert not differ, f"replica {replica} and replica 0 have applied {len(differ)} samples differently"


def _once(job: JobUnderTest, counts: list[Sequence[int]]) -> None:
    """Assert that in each data stream, every sample up to the last trained one was trained exactly once."""
    for replica, one in enumerate(counts):
        own = len(one) // job.streams
        for stream in range(job.streams):
            part = one[stream * own : (stream + 1) * own]
            trained = max((sample for sample, count in enumerate(part) if count), default=-1) + 1
            wrong = [sample for sample in range(trained) if part[sample] != 1]
            assert not wrong, (
                f"replica {replica} has applied sample {wrong[0]} of stream {stream} {part[wrong[0]]} times, "
                f"and {len(wrong)} of {trained} samples not once"
            )
        assert sum(one), "nothing was applied"
