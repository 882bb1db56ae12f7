"""Tests that two simultaneous or nearly simultaneous faults give the same trace with any number of
workers."""

from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

from emulator.virtual.config.settings import RunSettings
from faultinject import JobShape, Schedule
from faultinject import vocabulary as v
from faultinject.strategies import faults

from .in_threads import run_in
from .test_windows import one

SHAPE = JobShape(replicas=2, ranks_per_replica=2, min_replicas=1)
JOB = RunSettings(replicas=2, ranks_per_replica=2, min_replicas=1, fan_out=2, steps=6, max_virtual_hours=0.4)
AT = 45.0  # in the third step


def same(*drawn: Any, workers: int = 2) -> None:
    schedule = Schedule(job=SHAPE, faults=drawn)
    assert run_in(JOB, lambda: schedule, workers)[0] == one(JOB, lambda: schedule)


@pytest.mark.slow
@pytest.mark.parametrize(
    "pair",
    [
        # A launcher acts on the first report: which of these two comes first?
        (v.GpuLost(rank=(1, 1), at=AT), v.Crash(rank=(1, 0), at=AT)),
        # The launcher has not seen yet that somebody died. What it starts or asks is all the same.
        (v.Crash(rank=(1, 0), at=AT), v.LauncherEarly(replica=1, at=AT + 0.02)),
        (v.Crash(rank=(1, 0), at=AT), v.Drain(replica=1, duration=20.0, at=AT + 0.02)),
    ],
    ids=lambda pair: " ".join(type(fault).__name__ for fault in pair),
)
def test_known_problematic_fault_pairs_give_the_same_trace_with_any_workers(pair: Any) -> None:
    same(*pair)


def at(fault: Any, seconds: float) -> Any:
    return msgspec.structs.replace(fault, at=seconds, step=None, phase=None, point=None)


@pytest.mark.slow
@settings(max_examples=8, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(faults(SHAPE), faults(SHAPE), st.sampled_from([0.0, 0.0005, 0.001, 0.02, 0.05, 0.051, 0.3]))
def test_two_faults_close_together_give_the_same_trace_with_any_workers(
    first: Any, second: Any, later: float
) -> None:
    pair = at(first, AT), at(second, AT + later)
    note(pair)
    same(*pair)
