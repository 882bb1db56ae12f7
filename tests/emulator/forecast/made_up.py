"""A constructed job and its runs: one day with a failure every 18 minutes, the published rate."""

from pathlib import Path

from emulator.forecast.answer import answer
from emulator.forecast.capacity import capacity
from emulator.forecast.emulated import away_seconds, mtbf_seconds
from emulator.forecast.history import DOWN, TRAINING, History, Span, Stall, Strike
from emulator.forecast.job_file import read_job
from emulator.forecast.seed import AWAY, SeedResult

ROOT = Path(__file__).parents[3]
PAPER = read_job(ROOT / "examples/jobs/paper-98k.yaml", settings=["accept.effective_training_time=94%"])
DAY = 24 * 3600.0


def run(seed=0, effective=0.95, stall=30.0, **other):
    strikes = [Strike(1080.0 * n, n % 12, "software") for n in range(80)]
    lost = {"detect": 0.01, "reconfigure": 0.0, "retry": 0.0, "join": 0.0, "other": 0.0}
    spans = [Span(r, TRAINING, 0.0, DAY / 2) for r in range(12)]
    spans += [Span(r, DOWN if r == 3 else TRAINING, DAY / 2, DAY) for r in range(12)]
    found = {
        "seed": seed, "effective": effective, "lost": {**lost, AWAY: 0.99 - effective}, "seconds": DAY,
        "steps": 4320, "step_seconds": 20.0, "rolled_back": 0, "faults": 80,
        "history": History(DAY, 12, spans, strikes, [Stall(5.0, stall)], [400.0, 460.0]),
        "checked": {"agreement": (100, 0)}, "failures": [], "trace_hash": "0",
    }  # fmt: skip
    return SeedResult(**{**found, **other})


GOOD = [run(0, 0.950), run(1, 0.951), run(2, 0.949)]


def run_of(job):
    """A run in which each failure takes one replica away for a restart, and stalls all for 10 s."""
    gap, replicas = mtbf_seconds(job), job.layout.replicas
    lost = dict.fromkeys(GOOD[0].lost, 0.0) | {"detect": 10 / gap, AWAY: away_seconds(job) / replicas / gap}
    seconds = 80 * gap
    strikes = [Strike(gap * number, number % replicas, "software") for number in range(80)]
    history = History(seconds, replicas, [], strikes, [], [])
    return run(effective=1 - sum(lost.values()), lost=lost, seconds=seconds, history=history)


def judged(job):
    return answer(job, capacity(job), [run_of(job)], run_of(job))
