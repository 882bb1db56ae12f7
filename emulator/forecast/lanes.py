"""Extracts each replica's timeline of phases around one failure from a run's Perfetto trace file."""

from __future__ import annotations

from pathlib import Path

import msgspec

from .history import DOWN, History

PHASES = ("compute", "ftar", "vote", "quorum", "commit", "restart", "warm-up", "catch-up")
BEFORE, AFTER = 1.2, 2.2  # steps that are shown
BESIDE = 2  # replicas that are shown beside the one that fails
FIRST_PROCESS = 2  # the number that the trace gives to replica 0


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """``replica`` was in ``phase`` from ``begin`` to ``end``, in virtual seconds since the failure."""

    replica: int
    phase: str
    begin: float
    end: float


class Lanes(msgspec.Struct, frozen=True):
    """Holds all replicas' phases around the failure of ``replica`` at time ``at``. ``slices`` is empty if no
    replica failed."""

    at: float = 0.0
    replica: int = -1
    cause: str = ""
    slices: list[Slice] = []


class _Event(msgspec.Struct):
    ph: str
    name: str
    pid: int
    ts: float = 0.0
    dur: float = 0.0


class _Trace(msgspec.Struct):
    traceEvents: list[_Event]


def lanes(trace: Path, history: History, step_seconds: float) -> Lanes:
    """Return the phases around one failure, preferably one during which all other replicas trained."""
    found = _failure(history, step_seconds)
    if found is None:
        return Lanes()
    at, replica, cause = found
    shown = {(replica + n) % history.replicas for n in range(BESIDE + 1)}
    low, high = at - BEFORE * step_seconds, at + AFTER * step_seconds
    slices = []
    for event in msgspec.json.decode(trace.read_bytes(), type=_Trace).traceEvents:
        begin, end = event.ts / 1e6, (event.ts + event.dur) / 1e6
        who = event.pid - FIRST_PROCESS
        if event.ph == "X" and event.name in PHASES and who in shown and begin < high and end > low:
            slices.append(Slice(who, event.name, max(begin, low) - at, min(end, high) - at))
    return Lanes(at, replica, cause, sorted(slices, key=lambda s: (s.replica, s.begin)))


def _failure(history: History, step_seconds: float) -> tuple[float, int, str] | None:
    """Return the time, replica and cause of a failure, preferably of one that overlaps no other."""
    downs = [span for span in history.spans if span.state == DOWN]
    causes = {(strike.replica, strike.at): strike.cause for strike in history.strikes}
    struck = [(span.begin, span.replica) for span in downs if (span.replica, span.begin) in causes]
    quiet = [
        (at, replica) for at, replica in struck
        if not any(span.begin - 3 * step_seconds < at < span.end + step_seconds and span.replica != replica
                   for span in downs)
    ]  # fmt: skip
    if not struck:
        return None
    at, replica = min(quiet or struck)
    return at, replica, causes[replica, at]
