"""The cases of ``vs_torchft.py``. Each runs on a job of either system and measures what survivors see."""

import statistics
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import psutil

from tests.conformance.compared_jobs import DEFAULT, Job, Shape

Make = Callable[[Shape], Job]
MB = 1_000_000


class Usual(NamedTuple):
    """The step time before a fault: the median in seconds, and by how much the longest step exceeded it."""

    step_s: float = 0.0
    spread_s: float = 0.0


Stalls = tuple[list[float], Usual]


@dataclass
class Figure:
    """One measurement of one system. ``seconds`` has, for each trial, the time beyond a usual step.

    usual:    steps without a fault, in the same job
    text:     what is to be said instead of seconds
    """

    case: str
    system: str
    tuned: bool
    seconds: list[float] = field(default_factory=list)
    usual: Usual = field(default_factory=Usual)
    text: str = ""
    problem: str = ""

    @property
    def median(self) -> float:
        return statistics.median(self.seconds)


def stall(job: Job, survivors: list[int], begin: float, end: float) -> tuple[float, Usual]:
    """Seconds that a survivor's longest step in (begin, end) was longer than its median step before."""
    steps = [job.steps(r, begin) for r in survivors]
    step = max(map(statistics.median, steps))
    return max(0.0, job.gap(survivors, begin, end) - step), Usual(step, max(map(max, steps)) - step)


def kill(make: Make, patience: float, trials: int) -> Stalls:
    """Measure the stall after a SIGKILL in the middle of a step. Each trial kills another replica."""
    found, step = [], Usual()
    with make(Shape(patience=patience, rest_s=REST_S.get(patience, 4.0))) as job:
        for trial in range(trials):
            job.whole(25)
            victim = 2 - trial % 3
            survivors = [r for r in range(3) if r != victim]
            began = job.kill(victim)
            go_on(job, survivors, 0)
            seconds, step = stall(job, survivors, began, job.newest(survivors[0])[0])
            found.append(seconds)
    return found, step


REST_S = {DEFAULT: 20.0}  # until a replica is started again: torchft needs 5 s and more to go on without it


def go_on(job: Job, replicas: list[int], members: int, steps: int = 8, seconds: float = 150.0) -> None:
    """Wait until each of ``replicas`` has committed ``steps`` more steps with ``members`` members (0 for any
    number)."""
    since = {r: len(job.commits(r)) for r in replicas}

    def there() -> bool:
        return all(
            sum(entry[3] == members or not members for entry in job.commits(r)[since[r] :]) >= steps
            for r in replicas
        )

    job.until(there, seconds, f"{steps} steps of {members} after a fault")


def stop(make: Make, patience: float, trials: int) -> Stalls:
    """Measure the stall when a rank is stopped after it has given its part to the all-reduce. Each trial is a
    new job."""
    found, step = [], Usual()
    for _ in range(trials):
        with make(Shape(patience=patience, elements=1 << 18, stop_at={2: 40})) as job:
            job.until(lambda job=job: job.newest(0)[2] >= 38, 90.0, "38 steps")
            job.until(lambda job=job: _said(job, 2, "stopping"), 30.0, "the stop")
            began = _said(job, 2, "stopping")[-1][0]
            go_on(job, [0, 1], 0)
            seconds, step = stall(job, [0, 1], began, job.newest(0)[0])
            found.append(seconds)
    return found, step


def _said(job: Job, replica: int, what: str) -> list[list[Any]]:
    return [entry for entry in job.entries(replica) if entry[1] == what]


def fetch(make: Make, patience: float, trials: int, size: int, replicas: int) -> Stalls:
    """The last replica joins late, and fetches ``size`` bytes while the others train."""
    found, step = [], Usual()
    others = list(range(replicas - 1))
    shape = Shape(
        replicas=replicas,
        patience=patience,
        state_bytes=size,
        min_replicas=replicas - 1,
        late=(replicas - 1,),
    )
    for _ in range(trials):
        with make(shape) as job:
            seconds, step = _joins(job, others)
            found.append(seconds)
    return found, step


def _joins(job: Job, others: list[int]) -> tuple[float, Usual]:
    """Start the last replica after ``others`` have trained a while, and return their stall until it trains
    too."""
    go_on(job, others, len(others), 25)
    begin = job.newest(0)[0]
    job.start(len(others))
    go_on(job, others, len(others) + 1, seconds=90.0)
    return stall(job, others, begin, job.newest(0)[0])


def die_joining(make: Make, patience: float, trials: int) -> Stalls:
    """A replica joins late, is known to the others, and dies before it has connected; then it comes back."""
    found, step = [], Usual()
    for _ in range(trials):
        with make(Shape(patience=patience, late=(2,), rest_s=REST_S.get(patience, 4.0))) as job:
            job.die_joining = {2}
            seconds, step = _joins(job, [0, 1])
            found.append(seconds)
    return found, step


def split_vote(make: Make) -> str:
    """Two of three fail after a good all-reduce, before they vote. How often was each sample applied?"""
    tell, failed = 60, {0: 30, 1: 30}
    shape = Shape(elements=3 * 400, min_replicas=3, fail_at=failed, tell_at=tell, compute_s=0.02, rest_s=1.0)
    with make(shape) as job:
        job.until(lambda: job.newest(2)[2] >= tell, 120.0, f"{tell} steps")
        batches, times = next(entry[4] for entry in job.commits(2) if entry[4] is not None)
    return counted(times, batches)


def counted(times: list[int], batches: int) -> str:
    """Summarise ``times``, which says how often each sample was applied. Each of three streams is trained
    from its start."""
    own = len(times) // 3
    streams = [times[i * own : (i + 1) * own] for i in range(3)]
    twice = sum(max(0, n - 1) for n in times)
    never = sum(
        n == 0 for stream in streams for n in stream[: max((i for i, n in enumerate(stream) if n), default=0)]
    )
    distinct = sum(n > 0 for n in times)
    return (
        f"{batches} batches committed, {sum(times)} applied, of {distinct} different ones: "
        f"{twice} applied twice, {never} skipped"
    )


def overhead(make: Make, replicas: int, seconds: float) -> tuple[float, float]:
    """Time steps that compute nothing and sum one float. Return the median, and the processor seconds of all
    processes for one step."""
    with make(Shape(replicas=replicas, compute_s=0.0, min_replicas=replicas)) as job:
        job.whole(50)
        begin, worked = job.newest(0), _worked(job)
        job.wait(seconds)
        end, worked = job.newest(0), _worked(job) - worked
        times = [entry[0] for entry in job.commits(0) if begin[0] <= entry[0] <= end[0]]
    return statistics.median(b - a for a, b in pairwise(times)), worked / (end[2] - begin[2])


def _worked(job: Job) -> float:
    """Return the processor seconds of the ranks and of their store or lighthouse."""
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in job.pids())
