"""A rank raises an error, and its script's cleanup keeps it from exiting, for a while or for ever."""

import pytest

from emulator.simulator.reduce import story

from .jobs import check, fault, job, times_of

pytestmark = pytest.mark.slow
ON_NODES = {"way": "nodes", "hosts": 2}
ERROR = "InjectedError: .*out of memory"


def failing(*habits, faults=(), rank=(0, 1), **shape):
    error = fault("out_of_memory", rank=rank)
    return job(error, *faults, script="trainer", habits=habits, **{"ranks": 2, "until": 5, **shape})


def backoff_after_s(outcome):
    return times_of(outcome, "in backoff")[0] - times_of(outcome, " fault ")[0]


@pytest.mark.parametrize(
    ("habits", "shape", "error"),
    [
        ("destroy", {}, ERROR),
        ("destroy", {"rank": (0, 0), **ON_NODES}, ERROR),
        ("destroy", {"settings": {"save_last": False}}, ERROR),
        ("destroy exit", ON_NODES, ERROR),
        ("thread", {"rank": (0, 0), "ranks": 1}, ERROR),
        ("thread exit", {"replicas": 2, "step_s": 6, "until": 20}, ERROR),
    ],
    ids=str,
)
def test_a_blocked_exit_costs_what_a_hang_does_and_is_reported_as_the_error(simulator, habits, shape, error):
    outcome = simulator.run(failing(*habits.split(), **shape))
    # With save_last=False, the job's last step is rightly not saved.
    assert {*outcome.labels} <= ({"status"} if "settings" in shape else set()), story(outcome)
    assert 60 < backoff_after_s(outcome) < 75, story(outcome)
    assert times_of(outcome, f"in backoff, rank {shape.get('rank', (0, 1))[1]} .*{error}"), story(outcome)
    assert not times_of(outcome, "the job rolls back")


def test_each_try_is_as_quick_and_the_last_line_has_the_error(simulator):
    history = job(fault("step_always_fails"), script="trainer", habits=["thread"], requeues=False, until=5)
    outcome = check(simulator, history)
    assert times_of(outcome, r"launcher +\[exits with 1")[0] < 5 * 75
    assert times_of(outcome, "the job has failed at replica 0: out of retries .*this step always fails")


@pytest.mark.parametrize("habits", ["upload", "upload destroy", "upload thread exit"])
def test_a_silent_upload_in_a_handler_is_awaited(simulator, habits):
    outcome = check(simulator, failing(*habits.split(), **ON_NODES))
    assert backoff_after_s(outcome) > (150 if habits == "upload" else 210), story(outcome)


def test_a_handler_that_hangs_is_ended_at_the_full_limit_and_reported_as_the_error(simulator):
    outcome = check(simulator, failing("upload", faults=[fault("hang", follows=True, at=30.0, rank=[0, 1])]))
    assert 600 < backoff_after_s(outcome) < 630, story(outcome)
    assert times_of(outcome, f"in backoff, rank 1 .*{ERROR}"), story(outcome)
