"""Tests the transition table of a contributor's round."""

import itertools

import pytest

from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.run import MOVES, WHOLE, Run, RunState

from .builders import job, train_plan

PLAN = train_plan(job(), 2)

# The table of the docstring, written once more.
TABLE = {
    (RunState.RUNNING, RunState.COMPLETE),
    (RunState.RUNNING, RunState.SEALING),
    (RunState.SEALING, RunState.KEPT),
    (RunState.SEALING, RunState.DROPPED),
    (RunState.KEPT, RunState.COMPLETE),
    (RunState.COMPLETE, RunState.APPLYING),
    (RunState.KEPT, RunState.APPLYING),
    (RunState.COMPLETE, RunState.DROPPING),
    (RunState.KEPT, RunState.DROPPING),
    (RunState.RUNNING, RunState.DROPPING),
    (RunState.SEALING, RunState.DROPPING),
}


@pytest.mark.parametrize(("here", "there"), list(itertools.product(RunState, repeat=2)))
def test_a_run_follows_its_transition_table(here, there):
    run = Run(PLAN)
    run.state = here
    if (here, there) in TABLE:
        run.move(there)
        assert run.state is there
    else:
        with pytest.raises(AssertionError, match=f"round 4: {here.name} to {there.name}"):
            run.move(there)


def test_the_transition_table_is_complete():
    assert set(MOVES) == set(RunState)
    assert {(a, b) for a, after in MOVES.items() for b in after} == TABLE


def test_no_transition_applies_a_dropped_round():
    """Schedules 4 and 17: whatever the head says afterwards."""
    reached, todo = set(), [RunState.DROPPED]
    while todo:
        state = todo.pop()
        reached.add(state)
        todo += MOVES[state] - reached
    assert RunState.APPLYING not in reached


def test_only_complete_rounds_can_be_applied():
    assert {a for a, after in MOVES.items() if RunState.APPLYING in after} == set(WHOLE)


def test_a_new_run_is_running_and_accuses_only_after_a_report():
    run = Run(PLAN)
    assert (run.round, run.state, run.scalars, run.yes, run.accused) == (4, RunState.RUNNING, (), False, ())
    run.report = ErrorReport(ErrorClass.PEER_LOST, "reset", (2,))
    assert run.accused == (2,)
