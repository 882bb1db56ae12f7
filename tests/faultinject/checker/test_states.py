"""Plants violations of agreement, atomicity, single lineage and equality in a log. The right invariant must
report each."""

import pytest

from .log_builder import digest, good_log
from .planting import broken, heads, of, pick, rollback_head, where


@pytest.fixture
def log():
    return good_log()


# -- agreement -------------------------------------------------------------------------------


def test_one_rank_dropping_a_round_that_others_apply_is_a_violation(log):
    entry = pick(log, "applied", of(2, 1, 1), -1)
    entry[:] = ["dropped", *entry[1:6]]
    assert broken(log) == {"agreement"}


def test_dropping_an_applied_round_is_a_violation(log):
    i = where(log, "applied", of(2, 1, 0))[-1]
    log.insert(i + 1, ["dropped", *log[i][1:6]])
    assert broken(log) == {"agreement"}


def test_applying_a_dropped_round_is_a_violation(log):
    i = where(log, "applied", of(1, 1, 0))[3]
    log.insert(i, ["dropped", *log[i][1:6]])
    assert broken(log) == {"agreement"}


# -- atomicity -------------------------------------------------------------------------------


def test_a_rank_without_a_logged_initial_state_is_a_violation(log):
    del log[where(log, "initial", of(1, 1, 1))[0]]
    assert broken(log) == {"atomicity"}


def test_a_rank_that_misses_an_update_is_a_violation(log):
    del log[where(log, "applied", of(2, 1, 1))[3]]
    assert "atomicity" in broken(log)


def test_a_rank_installing_another_state_than_its_replica_is_a_violation(log):
    older = pick(log, "applied", of(0, 1, 1), 5)
    pick(log, "installed", of(1, 2, 1))[5:8] = older[13:16]
    assert "atomicity" in broken(log)


def test_a_rank_two_rounds_ahead_of_another_in_its_replica_is_a_violation(log):
    """Rank 1 of 2.1 carries out round r only after rank 0 has carried out r+1."""
    first = where(log, "applied", of(2, 1, 1))[2]
    behind = log.pop(first)
    log.insert(where(log, "applied", of(2, 1, 0))[3] + 1, behind)
    assert "atomicity" in broken(log)


def test_ranks_of_a_replica_computing_on_two_states_is_a_violation(log):
    entry = pick(log, "computed", of(2, 1, 1), 4)
    entry[6] = pick(log, "computed", of(2, 1, 1), 3)[6]
    assert {"atomicity", "single_lineage"} <= broken(log)


# -- single lineage ----------------------------------------------------------------------------


def test_applying_a_round_before_its_commit_is_a_violation(log):
    i = where(log, "applied", of(2, 1, 0))[3]
    head = max(n for n in where(log, "head") if n < i)
    log.insert(head, log.pop(i))
    assert broken(log) == {"single_lineage"}


def test_a_head_that_goes_back_is_a_violation(log):
    heads(log)[5][2] = heads(log)[4][2]
    assert broken(log) == {"single_lineage"}


def test_a_step_committed_twice_is_a_violation(log):
    heads(log)[6][7]["step_after"] -= 1
    assert "single_lineage" in broken(log)


def test_a_repeated_lineage_is_a_violation(log):
    heads(log)[6][7]["lineage_after"] = heads(log)[4][7]["lineage_after"]
    assert "single_lineage" in broken(log)


def test_a_plan_based_on_an_older_state_is_a_violation(log):
    older, plan = heads(log)[5][8], heads(log)[6][8]
    for key in ("base_step", "base_lineage", "base_ledger"):
        plan[key] = older[key]
    assert "single_lineage" in broken(log)


def test_committing_a_round_that_was_not_open_is_a_violation(log):
    heads(log)[6][7]["round"] -= 1
    assert "single_lineage" in broken(log)


def test_cutting_the_chain_without_a_rollback_is_a_violation(log):
    rollback_head(log)[9] = None
    assert "single_lineage" in broken(log)


def test_a_rollback_to_a_state_off_the_chain_is_a_violation(log):
    rollback_head(log)[9]["to_lineage"] = digest("elsewhere")
    assert "single_lineage" in broken(log)


def test_installing_an_uncommitted_state_is_a_violation(log):
    pick(log, "installed")[6] = digest("elsewhere")
    assert "single_lineage" in broken(log)


def test_applying_a_closed_round_is_a_violation(log):
    closed = next(e for e in heads(log) if e[7] and e[7]["outcome"] == "closed")
    i = where(log, "dropped", lambda e: e[5] == closed[7]["round"])[0]
    model = pick(log, "applied", of(*log[i][2:4], 0), 8)
    log[i] = ["applied", *log[i][1:6], *model[6:]]
    assert "single_lineage" in broken(log)


def test_a_checkpoint_of_an_uncommitted_state_is_a_violation(log):
    pick(log, "checkpoint")[3:5] = [7, digest("elsewhere")]
    assert broken(log) == {"single_lineage"}


def test_a_replica_that_ends_on_a_state_of_its_own_is_a_violation(log):
    log[-1][2][0][3] = digest("elsewhere")
    assert broken(log) == {"single_lineage"}


# -- equality ------------------------------------------------------------------------------------


def test_a_replica_with_different_initial_bits_is_a_violation(log):
    pick(log, "initial", of(1, 1, 1))[7] ^= 1
    assert broken(log) == {"equality"}


def test_wrong_initial_bits_at_all_replicas_are_a_violation(log):
    for i in where(log, "initial"):
        log[i][7] ^= 1
    assert broken(log) == {"equality"}


def test_a_checkpoint_with_different_bits_is_a_violation(log):
    pick(log, "shard", of(0, 1, 1))[8] ^= 1
    assert broken(log) == {"equality"}


def test_a_checkpoint_that_lacks_a_shard_is_a_violation(log):
    log.remove(pick(log, "shard", of(0, 1, 1)))
    assert broken(log) == {"equality"}


def test_fetched_bits_that_differ_from_the_donors_are_a_violation(log):
    pick(log, "installed", of(1, 2, 0))[7] ^= 1
    assert broken(log) == {"equality"}


def test_a_shard_that_changes_between_two_steps_is_a_violation(log):
    pick(log, "applied", of(2, 1, 1), 4)[8] ^= 1
    assert "equality" in broken(log)
