"""A life that runs another program never contributes, and the proof costs the others nothing."""

import pytest

from faultinject.vocabulary import Crash, OtherProgram, Phase

from .whole_job import run

JOB = {"replicas": 3, "ranks_per_replica": 2, "min_replicas": 1, "steps": 30, "restart_seconds": 30.0}
EDIT = [OtherProgram(replica=1, at=70.0, duration=300.0)]


@pytest.mark.slow
@pytest.mark.parametrize("job", [{}, {"catch_up": "zeros"}, {"batch": "constant"}, {"min_replicas": 3}])
def test_a_life_with_another_program_is_refused_and_the_replica_returns_with_the_right_one(job):
    ran = run(EDIT, **JOB | job)
    assert ran.result.failures == []
    assert any("it is not admitted" in entry[4] for entry in ran.of("exit"))
    assert {entry[2] for entry in ran.of("exit")} == {1}
    assert ran.result.invariants["same_program"].checked
    assert ran.emulation.steps_committed >= JOB["steps"]


def test_without_the_proof_the_checker_finds_the_mixed_rounds():
    ran = run(EDIT, **JOB, overrides={"prove": False})
    assert ran.result.invariants["same_program"].violated


def test_the_proof_delays_a_return_by_at_most_one_step_and_the_survivors_not_at_all():
    crash = [Crash(rank=(1, 1), step=3, phase=Phase.FORWARD)]
    proved, trusted = (run(crash, **JOB, overrides={"prove": prove}) for prove in (True, False))

    def computed_at(ran, replica):
        return [entry[1] for entry in ran.of("computed") if (entry[2], entry[4]) == (replica, 0)]

    def duration_s(ran):
        return computed_at(ran, 0)[-1] - computed_at(ran, 0)[0]

    assert duration_s(proved) == pytest.approx(duration_s(trusted), abs=0.1)
    assert 0 <= len(computed_at(trusted, 1)) - len(computed_at(proved, 1)) <= 1
