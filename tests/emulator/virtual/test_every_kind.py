"""Injects each kind of fault alone. Every invariant must hold, and no shortcut of the emulator may change the
trace."""

from random import Random

import pytest

from faultinject import KINDS, JobShape
from faultinject.fuzz.draw import DRAW, fault_of_kind
from faultinject.fuzz.promised import is_promised
from faultinject.vocabulary import Crash

from .test_folding import both
from .whole_job import run

pytestmark = pytest.mark.slow

SHAPE = JobShape(replicas=4, ranks_per_replica=6, min_replicas=1, buildings=2)
JOB = {
    "replicas": 4,
    "ranks_per_replica": 6,
    "min_replicas": 1,
    "buildings": 2,
    "steps": 14,
    "checkpoint_every": 3,
    "fan_out": 2,
    "buckets": 2,
}
RESTART = Crash(rank=(1, 4), at=45.0)  # so that somebody comes back: fetches, restores, joins


def drawn(kind, seed):
    """Two faults of a kind, of which one strikes a replica that comes back, if the job survives them all."""
    r = Random(f"{kind}/{seed}")
    while True:
        two = [fault_of_kind(r, kind, SHAPE, 100.0, 20.0) for _ in range(2)]
        for faults in ([RESTART, *two], two[:1]):
            if is_promised(faults, SHAPE):
                return faults


@pytest.mark.parametrize("kind", KINDS)
def test_each_fault_kind_keeps_every_invariant_and_gives_one_trace_with_all_shortcuts(kind):
    faults = drawn(kind, 0)
    fast = run(faults, **JOB)
    assert fast.result.failures == [], faults
    assert fast.emulation.steps_committed >= JOB["steps"]
    assert fast.trace_hash == run(faults, careful=True, **JOB).trace_hash, faults


@pytest.mark.parametrize("kind", KINDS)
def test_folding_changes_no_decision_under_each_fault_kind(kind):
    both(drawn(kind, 2), **JOB)


def test_the_fuzzer_can_draw_every_field_of_every_fault_kind():
    onset = {"at", "step", "phase", "point", "cause", "groups"}
    fields = {name for cls in KINDS.values() for name in cls.__struct_fields__}
    assert fields - onset <= DRAW.keys()
