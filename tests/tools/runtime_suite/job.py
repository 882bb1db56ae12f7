"""The interface to any runtime under test: a job of real processes that tests can disturb and observe.

The job trains a counting model. It has one parameter for each sample, initially zero. A sample's gradient is
one-hot, and updates add the sum of gradients over all replicas. So the parameters show how often each sample
was applied, independently of what the runtime reports.
"""

import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple, Protocol


class Commit(NamedTuple):
    """Reports that a replica has applied the update of ``step``, summed over ``members`` replicas. ``at`` is
    the machine's monotonic time in seconds. ``counts`` holds the replica's parameters if ``step`` is a
    multiple of ``Wish.counts``."""

    at: float
    step: int
    members: int
    counts: Sequence[int] | None = None


class Wish(NamedTuple):
    """Holds a test's settings for its job. Replicas report their parameters every ``counts`` steps. ``fails``
    is (replica, step): that replica is killed in that step, between the all-reduce and its vote."""

    counts: int = 10
    fails: tuple[int, int] | None = None


class JobUnderTest(Protocol):
    """A job that trains until it is closed. The runtime's own mechanism restarts dead replicas.

    streams:     number of sample sequences, each trained from its start; each has an equal part of the
                 parameters
    patience_s:  timeout for every expected event, long enough for the slowest test machine
    """

    replicas: int
    streams: int
    patience_s: float

    def commits(self, replica: int) -> Sequence[Commit]:
        """The replica's commits across all restarts, in order."""

    def life(self, replica: int) -> int:
        """How often the replica has been restarted."""

    def kill(self, replica: int) -> None:
        """Send SIGKILL to all processes of ``replica``."""

    def stop(self, replica: int) -> None:
        """Suspend all processes of ``replica`` with SIGSTOP."""

    def go_on(self, replica: int) -> None:
        """Resume all processes of ``replica`` with SIGCONT."""

    def turn(self) -> None:
        """Let the job run for at most 50 ms."""

    def close(self) -> None:
        """End every process."""


def until(job: JobUnderTest, done: Callable[[], bool], what: str) -> None:
    end = time.monotonic() + job.patience_s
    while not done():
        assert time.monotonic() < end, f"{what}: not within {job.patience_s:g} s; {_status(job)}"
        job.turn()


def _status(job: JobUnderTest) -> str:
    return "; ".join(
        f"replica {r} is at step {step(job, r)}, in life {job.life(r)}" for r in range(job.replicas)
    )


def step(job: JobUnderTest, replica: int) -> int:
    """The last step that the replica has applied; 0 before the first."""
    commits = job.commits(replica)
    return commits[-1].step if commits else 0


def together(job: JobUnderTest, steps: int) -> None:
    """Wait until the job has advanced by ``steps`` steps, and all replicas contribute to its newest step."""
    goal = max(step(job, replica) for replica in range(job.replicas)) + steps

    def there() -> bool:
        newest = [job.commits(replica)[-1:] for replica in range(job.replicas)]
        return all(one and one[0].step >= goal and one[0].members == job.replicas for one in newest)

    until(job, there, f"{steps} steps of all {job.replicas} replicas together")


def longest_step(job: JobUnderTest, replica: int, begin: float) -> float:
    """Return the longest gap in seconds between two commits of ``replica`` that ended after ``begin``."""
    times = [commit.at for commit in job.commits(replica)]
    return max(b - a for a, b in pairwise(times) if b > begin)
