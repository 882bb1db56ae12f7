"""Plants violations at the end of a job: the final commit must stay, and a clean exit needs the last
state."""

import pytest

from .log_builder import digest, good_log
from .planting import broken, heads, of, rollback_head, where


@pytest.fixture
def log():
    return good_log()


def _end(log):
    """The job is over. Returns where more may be put, a rank that has the last state, and that state."""
    at = where(log, "end")[0]
    newest = next(e for e in reversed(log) if e[0] == "applied")
    log.insert(at, ["final", log[at - 1][1], *newest[13:15]])
    return at + 1, newest[2:5], newest[13:15]


def test_a_job_that_ends_correctly_passes(log):
    at, rank, state = _end(log)
    log.insert(at, ["over", log[at - 1][1], *rank, *state])
    assert broken(log) == set()


def test_a_clean_exit_with_an_older_state_is_a_violation(log):
    at, rank, _ = _end(log)
    older = next(log[i] for i in where(log, "applied", of(*rank)))[13:15]
    log.insert(at, ["over", log[at - 1][1], *rank, *older])
    assert broken(log) == {"single_lineage"}


def test_a_rank_that_is_exiting_may_miss_the_order_to_go_on(log):
    at, rank, state = _end(log)
    log[at:at] = [["goes_on", log[at - 1][1], state[0] + 5], ["over", log[at - 1][1], *rank, *state]]
    assert "single_lineage" not in broken(log)


@pytest.mark.parametrize("are_exiting", [True, False])
def test_only_replicas_that_are_still_in_their_loop_must_go_on(log, are_exiting):
    at, _, state = _end(log)
    now = max(entry[1] for entry in log[:at])
    exits = [["over", now, *life[:2], 0, *state] for life in log[-1][2] if are_exiting]
    log[at:at] = [["goes_on", now, state[0] + 5], *exits]
    log[-1][1] += 100.0
    assert broken(log) == (set() if are_exiting else {"progress"})


def test_a_rank_that_has_trained_on_may_not_exit_with_the_earlier_end(log):
    head = heads(log)[6]
    log.insert(log.index(head) + 1, ["goes_on", head[1], 99])
    _over_after(log, head)
    at, rank, _ = _end(log)
    log.insert(at, ["over", log[at - 1][1], *rank, *_end_of(head)])
    assert broken(log) == {"single_lineage"}


def test_a_clean_exit_before_the_job_is_over_is_a_violation(log):
    at, rank, state = _end(log)
    log[at - 1] = ["over", log[at - 1][1], *rank, *state]
    assert broken(log) == {"single_lineage"}


def test_a_final_state_that_is_not_the_end_of_the_chain_is_a_violation(log):
    at, _, _ = _end(log)
    log[at - 1][3] = digest("elsewhere")
    assert broken(log) == {"single_lineage"}


def _over_after(log, head):
    """The job is over with the commit of ``head``, and goes on all the same."""
    log.insert(log.index(head) + 1, ["final", head[1], *_end_of(head)])


def _end_of(head):
    return head[7]["step_after"], head[7]["lineage_after"]


def test_a_commit_after_the_end_is_a_violation(log):
    _over_after(log, heads(log)[6])
    assert broken(log) == {"single_lineage"}


def test_extending_a_finished_job_is_no_violation(log):
    head = heads(log)[6]
    log.insert(log.index(head) + 1, ["goes_on", head[1], 99])
    _over_after(log, head)
    assert broken(log) == set()


def test_a_rollback_of_the_final_commit_is_a_violation(log):
    head = rollback_head(log)
    before = [h for h in heads(log) if h[1] < head[1] and h[7] and h[7]["outcome"] == "committed"][-1]
    at = log.index(head)
    log.insert(at, ["final", head[1], *_end_of(before)])
    log.insert(at + 2, ["goes_on", head[1], 99])
    assert broken(log) == {"single_lineage"}
