"""Adds up what the processes of a dry run have counted, for the start, each step and each recovery.

The processes append to files in ``FOLDER``, which the dry run deletes once it has read them.
"""

import contextlib
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

import msgspec

from faultinject import JobShape
from faultinject.journals.run_log import FAULTS

FOLDER: Final = "load"  # in the job's folder
LAST: Final = -1  # in place of a round, for what follows the last step
LEVELS: Final = ("descriptors", "kept_connections", "description_bytes")  # these do not add up over time
EXACT: Final = ("follower_requests", "follower_files")  # no fault adds to these without a restart
Phase = Literal["start", "step", "recovery"]


class Window(msgspec.Struct):
    """What the ``ranks`` of one process have done between their previous optimizer step and that of
    ``round``. The times are on the launcher's clock.

    totals, highest:  each count over all these ranks, and at the busiest one
    saved:            the number of files written, by checkpoint
    """

    replica: int
    life: int
    round: int
    ranks: int = 0
    began_s: float = 0.0
    ended_s: float = 0.0
    totals: dict[str, int] = {}
    highest: dict[str, int] = {}
    saved: dict[str, int] = {}


@dataclass
class Period:
    """The counts of all ranks over some ``rounds``, with so many ``starts`` of replicas and ``faults``."""

    phase: Phase
    rounds: int = 1
    starts: int = 0
    faults: int = 0
    seconds: float = 0.0
    totals: Counter[str] = field(default_factory=Counter)
    highest: Counter[str] = field(default_factory=Counter)

    def extend(self, later: Period) -> None:
        self.rounds += later.rounds
        self.starts += later.starts
        self.faults += later.faults
        self.seconds += later.seconds
        for own, more in ((self.totals, later.totals), (self.highest, later.highest)):
            for name, count in more.items():
                own[name] = max(own[name], count) if name in LEVELS else own[name] + count


def take_windows(folder: Path) -> list[Window]:
    """Return the counts of the job in ``folder``, and delete their files."""
    windows = []
    for file in sorted((folder / FOLDER).glob("*.jsonl")):
        for line in file.read_bytes().splitlines():
            with contextlib.suppress(msgspec.DecodeError):  # its process was killed while it wrote
                windows.append(msgspec.json.decode(line, type=Window))
    shutil.rmtree(folder / FOLDER, ignore_errors=True)
    return windows


def fault_times(folder: Path) -> list[tuple[float, float]]:
    """Return when each injected fault has begun and ended, on the launcher's clock."""
    times = []
    for line in (folder / FAULTS).read_bytes().splitlines() if (folder / FAULTS).exists() else ():
        with contextlib.suppress(msgspec.DecodeError):  # ``fthsdp check`` reports it
            match msgspec.json.decode(line):
                case ["fault", float(began_s), dict(fault)]:
                    lasts_s = (fault.get("duration") or 0) + (fault.get("seconds") or 0)
                    times.append((began_s, began_s + lasts_s))
    return times


def periods_of(
    windows: Iterable[Window], shape: JobShape, faults: Sequence[tuple[float, float]]
) -> list[Period]:
    """Divide a job into its start, steps and recoveries.

    The start lasts until all ranks have applied a round. A step is a later round, if all ranks have applied
    both it and the one before, and neither had a fault: one that is injected after a commit, such as an
    emptied store, costs only the next round. Other rounds in a row are one recovery.
    """
    by_round = defaultdict[int, list[Window]](list)
    for window in windows:
        by_round[window.round].append(window)
    last = by_round.pop(LAST, [])
    periods: list[Period] = []
    lives: dict[int, int] = {}
    previous, was_whole, had_faults = 0, False, False
    for round, group in sorted(by_round.items()):
        period = _of_round(group, faults)
        period.rounds = round - previous
        for window in group:
            known = lives.get(window.replica, -1)
            period.starts += max(0, window.life - known)
            lives[window.replica] = max(known, window.life)
        is_whole = sum(window.ranks for window in group) == shape.ranks
        is_calm = not (period.starts or period.faults or had_faults)
        if not periods or (periods[-1].phase == "start" and not was_whole):
            period.phase = "start"
        elif is_whole and was_whole and period.rounds == 1 and is_calm:
            period.phase = "step"
        if periods and periods[-1].phase == period.phase != "step" and not was_whole:
            periods[-1].extend(period)
        else:
            periods.append(period)
        previous, was_whole, had_faults = round, is_whole, bool(period.faults)
    for window in last:  # the final save counts as a part of the last period
        if lives.get(window.replica) == window.life:
            periods[-1].totals.update({name: window.totals[name] for name in EXACT if name in window.totals})
    return periods


def _of_round(windows: Sequence[Window], faults: Sequence[tuple[float, float]]) -> Period:
    began_s = min(window.began_s for window in windows)
    ended_s = max(window.ended_s for window in windows)
    period = Period("recovery", seconds=ended_s - began_s)
    period.faults = sum(first_s <= ended_s and began_s <= last_s for first_s, last_s in faults)
    for window in windows:
        period.totals.update(window.totals)
        period.highest |= Counter(window.highest)
    return period


def files_of_a_save(windows: Iterable[Window]) -> int:
    """Return the most files that one life of a replica has written for one checkpoint."""
    files = Counter[tuple[int, int, str]]()
    for window in windows:
        files.update({(window.replica, window.life, name): count for name, count in window.saved.items()})
    return max(files.values(), default=0)
