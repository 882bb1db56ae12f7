"""Writes a predicted step in the trace event format, which ui.perfetto.dev opens."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from .prediction import TypicalStep, spans_between
from .recording import stream_name
from .work import FAMILY_OF

MICROSECONDS = 1e6


def trace(steps: Sequence[TypicalStep]) -> bytes:
    """Return a Perfetto trace of the slowest rank's step, with a process per rank and a track per stream."""
    slowest = max(steps, key=lambda step: step.seconds)
    events = [event for step in steps for event in _events(step, slowest.start_s, slowest.end_s)]
    return msgspec.json.encode({"displayTimeUnit": "ms", "traceEvents": events})


def _events(step: TypicalStep, start_s: float, end_s: float) -> Iterator[dict[str, Any]]:
    spans = spans_between(step.timeline, start_s, end_s)
    yield {"ph": "M", "name": "process_name", "pid": step.rank, "args": {"name": f"rank {step.rank}"}}
    for stream in sorted({span.stream for span in spans}):
        name = {"name": stream_name(stream)}
        yield {"ph": "M", "name": "thread_name", "pid": step.rank, "tid": stream + 1, "args": name}
    for span in spans:
        work = span.work
        begin, end = (round(max(0, time_s - start_s) * MICROSECONDS) for time_s in (span.start_s, span.end_s))
        yield {
            "ph": "X",
            "name": work.name,
            "cat": FAMILY_OF[work.kind],
            "pid": step.rank,
            "tid": span.stream + 1,
            "ts": begin,
            "dur": end - begin,
            "args": {"bytes": work.bytes} | ({"ranks": work.ranks} if work.group else {"flops": work.flops}),
        }
