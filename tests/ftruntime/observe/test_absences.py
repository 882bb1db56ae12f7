"""When the log warns that a job has trained mostly without a replica."""

import msgspec
import pytest

from ftruntime.observe.absences import Absences
from ftruntime.protocol.ids import MemberId
from tests.ftruntime.protocol.test_steering import training


@pytest.mark.parametrize(
    ("presence", "step_s", "warns"),
    [
        pytest.param("xx........xx", 1, False, id="one recovery in a short job"),
        pytest.param("xx........xx", 100, True, id="a long absence"),
        pytest.param("xx..........", 1, True, id="no recovery"),
        pytest.param("x....x.....x", 1, True, id="repeated failures"),
        pytest.param("..........xx", 1, True, id="a late start"),
    ],
)
def test_a_replica_that_missed_most_steps_is_named_unless_it_soon_recovered(presence, step_s, warns):
    absences, plan = Absences(0.0), training().plan
    for step, mark in enumerate(presence, 1):
        members = (MemberId(0, 1), MemberId(1, 1)) if mark == "x" else (MemberId(0, 1),)
        absences.committed(msgspec.structs.replace(plan, contributors=members), step * step_s)
    assert ("replica 1" in absences.warning(2)) == warns
