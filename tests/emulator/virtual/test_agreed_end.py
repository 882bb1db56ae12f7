"""Tests emulated jobs that end as real ones do, with a final head, also when faults strike near the end."""

import pytest

from .whole_job import run


def ended(**changes):
    """The run, in which every rank that ended well has the last state, and every replica is down."""
    ran = run(agreed_end=True, **changes)
    assert ran.result.ok, ran.result.failures
    (final,) = ran.of("final")
    assert final[2] == ran.result.steps_committed == ran.emulation.settings.steps
    over = ran.of("over")
    assert {tuple(entry[5:7]) for entry in over} == {tuple(final[2:4])}
    assert set(ran.emulation.hub.launcher.states) == {"down"}
    return ran, {tuple(entry[2:5:2]) for entry in over}


def test_all_ranks_exit_cleanly_after_the_final_commit():
    _, over = ended()
    assert over == {(replica, position) for replica in range(3) for position in range(2)}


@pytest.mark.parametrize("seed", range(3))
def test_a_job_under_drawn_faults_still_reaches_its_final_state(seed):
    ran, over = ended(seed=seed, faults="table", mtbf_minutes=1.0, replicas=4, checkpoint_every=5)
    assert ran.emulation.settings.faults == "table" and ran.of("fault")
    assert {replica for replica, _ in over}, "somebody has the result"


def test_without_an_agreed_end_the_trace_has_no_final_entry():
    assert run().of("final") == []
