"""A fault built in Python that could never strike is refused, as it is in a file."""

import pytest

from faultinject import Agenda, Phase, Schedule, ScheduleError
from faultinject.vocabulary import Crash

from .whole_job import run

ONSETS = [{}, {"step": 3}, {"phase": Phase.VOTE}, {"point": "nowhere"}, {"at": 1.0, "point": "apply.begin"}]
OTHERS = [{"step": 3, "phase": "voting"}, {"at": float("nan")}, {"at": 1.0, "rank": (9, 0)}]


@pytest.mark.parametrize("fields", ONSETS + OTHERS, ids=str)
def test_an_emulation_refuses_a_fault_that_could_never_strike(fields):
    with pytest.raises(ScheduleError, match=r"faults\[0\]"):
        run([Crash(**{"rank": (0, 0), **fields})])


@pytest.mark.parametrize("fields", ONSETS, ids=str)
def test_an_agenda_refuses_a_fault_that_could_never_strike(fields):
    with pytest.raises(ScheduleError, match=r"faults\[0\]"):
        Agenda(Schedule(faults=(Crash(rank=(0, 0), **fields),)))
