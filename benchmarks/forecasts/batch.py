"""Emulated: what a constant batch costs, and how stragglers and faulty GPUs are found (docs/train.md).

    python benchmarks/forecasts/batch.py [cost] [stragglers] [faulty] [flips] [day]

Twelve replicas with steps of 20 virtual seconds and 32 microbatches. Every log is checked.
"""

import sys
from collections.abc import Sequence
from typing import Any

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from emulator.virtual.results.lost_time import Timeline
from faultinject import AnyFault, Schedule
from faultinject.checker import Checker
from faultinject.vocabulary import CorruptGradient, Crash, Phase, Slow

JOB = {"replicas": 12, "ranks_per_replica": 2, "samples_per_step": 32, "bucket_mib": 8, "fold": True}
ONSET_S = 400.0


class Run:
    """One emulation: its ``timeline``, and (time, text) of all ``findings`` and ``exits``."""

    def __init__(self, faults: Sequence[AnyFault], **changes: Any) -> None:
        settings = RunSettings(**{**JOB, **changes}).check()
        self.timeline, self._checker = Timeline(settings.steps), None
        self.findings: list[tuple[float, str]] = []
        self.exits: list[tuple[float, str]] = []
        emulation = Emulation(settings, Schedule(faults=tuple(faults)), self._observe)
        noted = emulation.the_hub.noted

        def listen(leader: Any, note: Any, now: float) -> None:
            if note.what in ("slow", "corrupt"):
                self.findings.append((now, note.detail))
            noted(leader, note, now)

        emulation.the_hub.noted = listen
        emulation.run()
        failures = self._checker.finish().failures
        assert not failures, failures
        self.effective = self.timeline.finish().effective

    def _observe(self, entry: list[Any]) -> None:
        self.timeline.observe(entry)
        if self._checker is None:
            self._checker = Checker(entry)
        else:
            self._checker.observe(entry)
        if entry[0] == "exit":
            self.exits.append((entry[1], entry[4]))

    def steps_until(self, time: float, onset: float = ONSET_S) -> int:
        return sum(onset < gap.end <= time for gap in self.timeline.gaps)

    def last_steps_s(self) -> float:
        return sum(gap.seconds for gap in self.timeline.gaps[-20:])


def cost() -> None:
    crashes = [Crash(rank=(n, 1), at=ONSET_S + 1080 * n) for n in range(3)]
    for batch, microbatch in (("elastic", 1), ("constant", 1), ("constant", 4), ("constant", 32)):
        run = Run(crashes, steps=160, batch=batch, microbatch=microbatch, restart_seconds=600.0)
        print(
            f"{batch}, {32 // microbatch} microbatches, a crash in 18 minutes: {run.effective:.1%} effective"
        )


def stragglers() -> None:
    job = {"steps": 60, "batch": "constant", "jitter": 0.03}
    healthy_s = Run([], **job).last_steps_s()
    for factor in (1.2, 1.5, 2.25, 3.0):
        fault = Slow(rank=(5, 1), at=ONSET_S, factor=factor, duration=1e5)
        ignored, eased = (Run([fault], stragglers=how, **job) for how in ("ignore", "ease"))
        print(
            f"{factor} times slower: named after {eased.steps_until(eased.findings[0][0])} steps; throughput "
            f"{healthy_s / ignored.last_steps_s():.0%} -> {healthy_s / eased.last_steps_s():.0%}; "
            f"{eased.findings[-1][1]}"
        )


def faulty() -> None:
    for every, probability, steps in ((1, 1.0, 13), (10, 1.0, 22), (1, 0.2, 30), (1, None, 13)):
        delays = []
        for seed in range(5):
            onset = 30.0 + 42 * seed  # at different distances from the next comparison
            fault = CorruptGradient(rank=(2 * seed, seed % 2), at=onset, probability=probability)
            run = Run([fault], steps=steps, seed=seed, recompute_every=every)
            assert all(f"rank {seed % 2} of replica {2 * seed} differs" in reason for _, reason in run.exits)
            delays += [run.steps_until(time, onset) - 1 for time, _ in run.exits]  # one step was under way
        wrong = f"{probability:.0%} of passes" if probability else "one pass"
        print(f"{wrong} wrong, recompute_every {every}: {len(delays)} of 5 found, after {delays} steps")


def flips() -> None:
    """Flip one bit in each of twelve steps, each in its own run and at another rank."""
    plain_s = Run([], steps=12).timeline.now
    for every in (1, 2, 4):
        found = 0
        for step in range(1, 13):
            fault = CorruptGradient(rank=(step - 1, step % 2), step=step, phase=Phase.PLAN)
            run = Run([fault], steps=step + 3, duplicate_every=every)
            found += any("two passes" in reason for _, reason in run.exits)
        added_s = Run([], steps=12, duplicate_every=every).timeline.now - plain_s
        print(f"duplicate_every {every}: {found} of 12 found; {added_s / (12 * 20):.0%} more time")


def day() -> None:
    crashes = [Crash(rank=(n % 12, 0), at=3600.0 * n) for n in range(1, 24)]
    job = {"batch": "constant", "stragglers": "ease", "recompute_every": 10, "jitter": 0.1}
    run = Run(crashes, steps=4000, ranks_per_replica=1, duplicate_every=50, **job)
    alarms = len(run.findings) + len(run.exits) - len(crashes)
    print(f"{run.timeline.now / 3600:.1f} hours, 23 crashes, steps vary by 10 %: {alarms} false alarms")


if __name__ == "__main__":
    parts = {part.__name__: part for part in (cost, stragglers, faulty, flips, day)}
    if not set(sys.argv[1:]) <= parts.keys():
        sys.exit(f"choose of {', '.join(parts)}")
    for name in sys.argv[1:] or parts:
        parts[name]()
