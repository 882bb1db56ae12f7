"""The checker finds a job that goes back behind its newest checkpoint, or forgets it, without an order."""

import pytest

from faultinject.checker import check

from .log_builder import good_log
from .planting import rollback_head


@pytest.fixture
def log():
    return good_log()


def violations(log, *lists):
    """Return what ``going_back`` finds if the head lists these (steps, author) just before the rollback. The
    steps count from the rollback's target."""
    log[0][2]["on_unreadable"] = "wait"
    head = rollback_head(log)
    at = log.index(head)
    log[at:at] = [
        ["listed", head[1], [head[9]["to_step"] + step for step in steps], by] for steps, by in lists
    ]
    found = check(log).invariants["going_back"]
    assert found.checked > len(lists)
    return [violation.message for violation in found.violations]


def test_a_rollback_to_the_newest_checkpoint_is_right(log):
    assert violations(log, ([-1], [0, 1]), ([-1, 0], [0, 1])) == []


def test_a_rollback_behind_the_newest_checkpoint_is_found(log):
    (message,) = violations(log, ([0, 1], [0, 1]))
    assert "despite a checkpoint" in message


@pytest.mark.parametrize(("by", "count"), [([0, 1], 1), (None, 0)])
def test_only_an_operator_may_forget_the_newest_checkpoint(log, by, count):
    assert len(violations(log, ([0, 1], [0, 1]), ([0], by))) == count


def test_a_rollback_that_names_the_wrong_step_to_leave_is_found(log):
    rollback_head(log)[9]["from_step"] += 1
    (message,) = violations(log)
    assert "says that it leaves" in message
