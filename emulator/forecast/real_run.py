"""Measures the step time, the restarts and the failures of a real job, from the logs in its folder."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import msgspec

from emulator.virtual.results.lost_time import Timeline, undisturbed
from faultinject.checker import CorruptLog, Entry
from faultinject.first_entry import meta_of
from faultinject.journals.merge import merge
from faultinject.journals.run_log import framed, read_config, read_logs
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import DamagedLog, StoreUnavailable

UNREADABLE = (OSError, CorruptLog, DamagedLog, StoreUnavailable, msgspec.MsgspecError)


class MeasuredRun(NamedTuple):
    """Holds the timings measured in ``seconds`` of real training. A timing is 0 if it was never observed.

    step_seconds:     the mean time of its undisturbed ``steps``
    restart_seconds:  the mean time of its ``restarts``, from a replica's end until it was ready to train
    """

    seconds: float
    steps: int
    step_seconds: float
    failures: int
    restarts: int
    restart_seconds: float


def measure_run(folder: Path) -> MeasuredRun:
    """Measure the job in ``folder``. Raises ConfigError, BadEntry and the errors in ``UNREADABLE``."""
    return measure_log(run_entries(folder))


def run_entries(folder: Path) -> list[Entry]:
    """Return the event log of a real job, as far as its folder still has it."""
    merged = merge(read_logs(folder))
    if not merged.timed:
        raise ConfigError(f"the logs in {folder} have no common clock; type step and restart instead")
    return list(framed(merged, meta_of(read_config(folder))))


def measure_log(entries: Sequence[Entry]) -> MeasuredRun:
    """Measure a job by its event log. A replica that ended and registered again counts as a failure."""
    timeline, outages = Timeline(), _Outages()
    for entry in entries:
        timeline.observe(entry)
        outages.observe(entry)
    gaps = timeline.gaps
    steps = undisturbed(gaps)
    step_seconds = fmean(steps) if steps else 0.0
    # A replica that is ready waits half a step for the next plan. The emulator adds that by itself.
    restarts = [max(seconds / 2, seconds - step_seconds / 2) for seconds in outages.seconds]
    seconds = sum(gap.seconds for gap in gaps if not any(gap.begin <= at < gap.end for at in outages.stops))
    restart_seconds = fmean(restarts) if restarts else 0.0
    return MeasuredRun(seconds, len(steps), step_seconds, len(outages.failed), len(restarts), restart_seconds)


class _Outages:
    """Follows the ends and restarts of a job's replicas through its event log.

    seconds:  from each exit of a training replica until it trained again
    failed:   the (replica, incarnation) pairs that trained and were then restarted
    stops:    the times at which the whole job ended
    """

    def __init__(self) -> None:
        self.seconds: list[float] = []
        self.failed: set[tuple[int, int]] = set()
        self.stops: set[float] = set()
        self._training: dict[int, int] = {}  # The incarnation of each replica that last contributed.
        self._ended_at: dict[int, float] = {}
        self._signalled: set[tuple[int, int]] = set()

    def observe(self, entry: Entry) -> None:
        kind, now, *fields = entry
        if kind == "register" and fields[0] in self._training:
            self.failed.add((fields[0], self._training[fields[0]]))
        elif kind in ("crash", "exit") and self._training.get(fields[0]) == fields[1]:
            self._ended_at.setdefault(fields[0], now)
        elif kind == "head" and fields[6] is not None:
            for replica, incarnation in fields[6]["contributors"]:
                if self._training.get(replica) != incarnation and replica in self._ended_at:
                    self.seconds.append(now - self._ended_at.pop(replica))
                self._training[replica] = incarnation
        self._find_stop(kind, now, *fields)

    def _find_stop(self, kind: str, now: float, *fields: Any) -> None:
        """Forget the replicas of a job that ends at its last step or on SIGTERM. It has not failed, and its
        wait for the next launch is no restart."""
        training = self._training
        if kind == "over" and training.pop(fields[0], None) is not None:
            self.stops.add(now)
        elif kind == "fault" and fields[0]["kind"] == "drain":
            self._signalled.update(life for life in training.items() if life[0] == fields[0].get("replica"))
        elif kind in ("crash", "exit") and fields[:2] in self._signalled & training.items():
            if training.keys() <= self._ended_at.keys():
                self._training = dict(training.items() - self._signalled)
                self._ended_at.clear()
                self.stops.add(now)
