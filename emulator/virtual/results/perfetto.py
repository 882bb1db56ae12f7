"""trace.perfetto.json: the run as tracks that Perfetto (ui.perfetto.dev) or chrome://tracing draw.

Written in the Chrome trace-event format, as a stream: spans and instants go to disk as they come, in any
order. Each replica is shown as a process, so that its rows collapse together. Its concurrent spans go to
different rows, because spans in one row must not overlap. Times are virtual, in microseconds. Source: "Trace
Event Format", the JSON object form with complete (X), instant (i) and metadata (M) events.
"""

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import msgspec

from faultinject.targets import Target

MOST_LANES = 16  # of one name and replica; overlapping slices beyond it share the last
LANES = {
    "compute": "step", "vote": "step", "commit": "step",
    "ftar": "ftar", "quorum": "quorum",
    "restart": "recovery", "catch-up": "recovery", "warm-up": "warm-up",
}  # fmt: skip
NAMES = ("step", "ftar", "quorum", "recovery", "warm-up", "other")  # order of lanes in a replica
THREADS = 128  # of a process, at most
JOB = -1  # the track of what belongs to no replica

_encode = msgspec.json.Encoder().encode


class TraceWriter(AbstractContextManager["TraceWriter"]):
    """Streams a trace to ``path``, which appears when it is complete: at the end of a ``with`` block.

    When the context is left by an exception, no file is made. ``span`` is what the driver calls; ``entry``
    takes the log's entries, for faults and rollbacks. Raises OSError when the disk fails.
    """

    def __init__(self, path: Path, replicas: int) -> None:
        self.path = path
        self._part = path.with_name(path.name + ".part")
        self._file = self._part.open("wb")
        self._file.write(b'{"displayTimeUnit":"ms","traceEvents":[\n')
        self._separator = b""
        self._ends: dict[tuple[int, str], list[float]] = {}  # when each lane of a name is free again
        for replica in (JOB, *range(replicas)):
            name = "job" if replica == JOB else f"replica {replica}"
            self._meta(replica, 0, "process_name", {"name": name})
            self._meta(replica, 0, "process_sort_index", {"sort_index": replica + 1})

    def span(
        self, replica: int, name: str, start: float, end: float, args: Mapping[str, Any] | None = None
    ) -> None:
        """Write that ``replica`` did ``name`` from ``start`` to ``end``, in virtual seconds."""
        lane = self._lane(replica, LANES.get(name, "other"), start, end)
        event = {"ph": "X", "name": name, **_track(replica, lane), "ts": _us(start)}
        self._put({**event, "dur": max(0.0, _us(end) - _us(start)), "args": dict(args or {})})

    def instant(self, replica: int, name: str, time: float, args: Mapping[str, Any]) -> None:
        """Write an instant event ``name`` at ``time``. For a job-wide event, ``replica`` is ``JOB``."""
        event = {"ph": "i", "name": name, **_track(replica, 0), "ts": _us(time), "s": "p"}
        self._put({**event, "args": dict(args)})

    def entry(self, entry: Any) -> None:
        """Write an instant for a log entry about a fault or a rollback, and ignore other entries."""
        kind, time = entry[0], entry[1]
        if word := {"fault": "fault", "heal": "healed"}.get(kind):
            self.instant(_track_of(entry[2]), f"{word}: {entry[2].get('kind', '?')}", time, entry[2])
        elif kind == "crash":
            args = {"incarnation": entry[3], "position": entry[4], "cause": entry[5]}
            self.instant(entry[2], "crash", time, args)
        elif kind == "head" and entry[9] is not None:
            shown = ("from_step", "to_step", "lost_steps", "source")
            self.instant(JOB, "rollback", time, {key: entry[9].get(key) for key in shown})

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is None:
            self._file.write(b"\n]}\n")
            self._file.close()
            os.replace(self._part, self.path)
        else:
            self._file.close()
            self._part.unlink(missing_ok=True)

    def _meta(self, replica: int, lane: int, name: str, args: Mapping[str, Any]) -> None:
        self._put({"ph": "M", "name": name, **_track(replica, lane), "args": args})

    def _lane(self, replica: int, name: str, start: float, end: float) -> int:
        """Return a timeline row for the span ``name`` that is free at ``start``, adding a row if needed."""
        ends = self._ends.setdefault((replica, name), [])
        number = next((n for n, free in enumerate(ends) if free <= start + 1e-9), len(ends))
        lane = 1 + NAMES.index(name) * MOST_LANES + min(number, MOST_LANES - 1)
        if number < min(len(ends), MOST_LANES):
            ends[number] = end
        elif number < MOST_LANES:
            ends.append(end)
            self._meta(replica, lane, "thread_name", {"name": name if not number else f"{name} {number + 1}"})
            self._meta(replica, lane, "thread_sort_index", {"sort_index": lane})
        return lane

    def _put(self, event: dict[str, Any]) -> None:
        self._file.write(self._separator + _encode(event))
        self._separator = b",\n"


def _track(replica: int, lane: int) -> dict[str, int]:
    """Return the pid and unique tid of a timeline row. The pid is never 0, which Perfetto treats as idle."""
    process = replica + 2
    return {"pid": process, "tid": process * THREADS + lane}


def _us(seconds: float) -> float:
    return round(seconds * 1e6, 3)


def _track_of(fault: Mapping[str, Any]) -> int:
    """Return the replica on whose track a fault is drawn, or JOB. ``fault`` has the fields of a schedule."""
    replica = Target.of(fault).replica
    return JOB if replica is None else replica
