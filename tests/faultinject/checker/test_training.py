"""Plants violations of exactly-once training and of the gradient in a log. The right invariant must report
each."""

import math

import pytest

from faultinject.checker import check

from .log_builder import good_log
from .planting import broken, heads, of, pick, rollback_head, where


@pytest.fixture
def log():
    return good_log()


def _retell(log, round, change):
    """Plan and devices agree on a change of the ranges of contributor 0."""
    plan = next(e[8] for e in heads(log) if e[4] == round)
    change(plan["ranges"][0][0])
    for i in where(log, "computed", lambda e: e[5] == round and e[2:4] == plan["contributors"][0]):
        change(log[i][8][0])


# -- exactly once ----------------------------------------------------------------------------


def test_skipped_samples_are_a_violation(log):
    def skip(r):
        r[1] += 4

    _retell(log, 5, skip)
    assert broken(log) == {"exactly_once"}


@pytest.mark.parametrize("changed", [[[0, 4, 4]], [[0, 0, 0]], [[99, 0, 4]], [[1, 0, 4]]])
def test_wrong_samples_in_a_plan_that_never_runs_are_a_violation(log, changed):
    plan = heads(log)[-1][8]
    plan["ranges"][0] = changed
    assert "exactly_once" in broken(log)


def test_samples_trained_twice_are_a_violation(log):
    def again(r):
        r[1] -= 4

    _retell(log, 5, again)
    assert "exactly_once" in broken(log)


def test_overlapping_sample_ranges_are_a_violation(log):
    def longer(r):
        r[2] += 1

    _retell(log, 5, longer)
    assert "exactly_once" in broken(log)


def test_reading_other_samples_than_planned_is_a_violation(log):
    pick(log, "computed", of(1, 1, 1), 4)[8][0][1] += 1
    assert "exactly_once" in broken(log)


def test_different_tokens_for_the_same_samples_are_a_violation(log):
    pick(log, "computed", of(1, 1, 1), 4)[9] ^= 1
    assert {"exactly_once", "gradient"} <= broken(log)


def test_different_tokens_when_a_lost_commit_is_trained_again_are_a_violation(log):
    t = rollback_head(log)[1]
    before = [log[n][8] for n in where(log, "computed", lambda e: e[1] < t)]
    again = where(log, "computed", lambda e: e[1] > t and e[8] in before)
    assert again
    for n in again:
        log[n][9] ^= 1
    assert "exactly_once" in broken(log)


def test_a_rollback_that_does_not_rewind_the_ledger_is_a_violation(log):
    ledger = rollback_head(log)[8]["base_ledger"]
    ledger[0] += 4
    assert broken(log) == {"exactly_once"}


def test_a_commit_without_one_ranks_work_is_a_violation(log):
    del log[where(log, "computed", of(1, 1, 1))[4]]
    assert {"exactly_once", "gradient"} <= broken(log)


def test_a_rank_training_a_round_twice_is_a_violation(log):
    i = where(log, "computed", of(1, 1, 1))[4]
    log.insert(i, list(log[i]))
    assert "exactly_once" in broken(log)


def test_training_by_a_non_contributor_is_a_violation(log):
    entry = pick(log, "computed", of(1, 1, 0), 2)
    i = where(log, "start", of(1, 2))[0]
    stranger = list(entry)
    stranger[3], stranger[5] = 2, max(e[4] for e in heads(log[:i]))
    log.insert(where(log, "initial", of(1, 2, 0))[0] + 1, stranger)
    assert "exactly_once" in broken(log)


def test_reusing_gradients_that_were_never_computed_is_a_violation(log):
    reused = pick(log, "reused", of(2, 1, 1))
    del log[where(log, "computed", lambda e: of(2, 1, 1)(e) and e[5] == reused[5] - 1)[0]]
    assert broken(log) == {"exactly_once"}


def test_reused_gradients_that_have_changed_are_a_violation(log):
    pick(log, "reused", of(2, 1, 1))[7][0] ^= 1
    assert {"exactly_once", "gradient"} <= broken(log)


def test_reusing_gradients_of_other_samples_is_a_violation(log):
    pick(log, "reused", of(2, 1, 1))[6][0][1] += 4
    assert "exactly_once" in broken(log)


# -- gradient --------------------------------------------------------------------------------


def test_one_replica_applying_another_sum_is_a_violation(log):
    pick(log, "applied", of(2, 1, 1), 4)[9][0] ^= 1
    assert broken(log) == {"gradient"}


def test_all_replicas_applying_the_same_wrong_sum_is_a_violation(log):
    for i in where(log, "applied", lambda e: e[5] == 4):
        log[i][9][0] += 1
    assert broken(log) == {"gradient"}


def test_a_silently_corrupted_local_gradient_is_a_violation(log):
    pick(log, "computed", of(1, 1, 1), 4)[10][1] ^= 1 << 40
    assert broken(log) == {"gradient"}


@pytest.mark.parametrize(("key", "place", "value"), [("divisor", 11, 13), ("lr_factor", 12, 0.9)])
def test_a_wrong_number_is_a_violation_even_if_plan_and_ranks_agree(log, key, place, value):
    head = heads(log)[5]
    head[8][key] = value
    for i in where(log, "applied", lambda e: e[5] == head[4]):
        log[i][place] = value
    assert broken(log) == {"gradient"}


@pytest.mark.parametrize(("place", "value"), [(11, 13), (12, 0.9), (10, [5.0]), (10, []), (6, False)])
def test_one_rank_applying_another_number_is_a_violation(log, place, value):
    pick(log, "applied", of(2, 1, 1), 4)[place] = value
    assert broken(log) == {"gradient"}


def test_wrong_scalars_at_the_first_rank_to_apply_are_a_violation(log):
    pick(log, "applied", of(0, 1, 0), 4)[10] = [5.0]
    assert "gradient" in broken(log)


def test_a_new_state_that_does_not_follow_from_the_update_is_a_violation(log):
    for i in where(log, "applied", lambda e: e[5] == 4 and e[4] == 0):
        log[i][15] ^= 1
    assert "gradient" in broken(log)


def test_a_held_round_that_omits_a_bucket_is_a_violation(log):
    held = next(i for i in where(log, "applied", of(1, 2, 0)) if not log[i][6])
    log[held][9][1] = 0
    assert broken(log) == {"gradient"}


def test_the_configured_divisor_of_all_replicas_is_enforced(log):
    log[0][2]["divisor"] = "replicas"
    assert broken(log) == {"gradient"}


@pytest.mark.parametrize("scaling", ["none", "linear"])
def test_the_configured_learning_rate_rule_is_enforced(log, scaling):
    log[0][2]["lr_scaling"] = scaling
    assert broken(log) == {"gradient"}


def _as_tensors(log):
    """The same run, with gradients as small tensors: two numbers a bucket."""
    log[0][2]["fidelity"] = "tensor"
    for e in log:
        if e[0] in ("computed", "reused"):
            e[-1] = [[(g >> 40) / 7.0, (g >> 44) * 1e-9] for g in e[-1]]
    rounds: dict[tuple[int, int], list] = {}
    for e in log:
        if e[0] in ("computed", "reused"):
            rounds.setdefault((e[5], e[4]), []).append(e[-1])
        elif e[0] == "applied":
            parts = rounds[(e[5], e[4])]
            e[9] = [
                [sum(column) for column in zip(*bucket, strict=True)] for bucket in zip(*parts, strict=True)
            ]
    return log


def test_tensor_sums_are_accepted_within_a_tolerance(log):
    assert broken(_as_tensors(log)) == set()


@pytest.mark.parametrize("place", [0, 1])
def test_tensors_that_are_not_the_sum_are_a_violation(log, place):
    _as_tensors(log)
    for i in where(log, "applied", lambda e: e[5] == 4):
        log[i][9][1][place] *= 1.0001
    assert broken(log) == {"gradient"}


def _audit(log, samples_of=lambda replica: {"sample 0": "a"}):
    """Add the entry with which each rank of an audited job describes itself."""
    gradients = [["embed.weight", 0, 0, 2], ["head.weight", 1, 0, 1], ["head.bias", 1, 1, 1]]
    for i in reversed(where(log, "initial")):
        log.insert(
            i, ["audit", *log[i][1:5], samples_of(log[i][2]), gradients, ["embed.weight", "head.bias"]]
        )
    return log


def _findings(log):
    return "\n".join(str(first) for found in check(log).invariants.values() for first in found.first)


def test_a_step_that_is_nan_in_all_replicas_is_no_violation(log):
    for e in _as_tensors(log):
        if e[0] in ("computed", "reused"):
            e[-1][0][0] = float("nan")
        elif e[0] == "applied":
            e[9][0][0] = float("nan")
            e[10] = [float("nan")]
    assert broken(log) == set()
    pick(log, "applied", lambda e: e[5] == 4, -1)[9][0][0] = math.inf
    assert broken(log) == {"gradient"}


@pytest.mark.slow
@pytest.mark.parametrize("which", [slice(None), slice(-1, None)])
def test_a_wrong_sum_is_named_by_its_parameter_in_a_few_lines(log, which):
    for e in _audit(_as_tensors(log)):
        if e[0] in ("computed", "reused", "applied"):
            e[9 if e[0] == "applied" else -1][0] += [0.0] * 10_000
    for i in where(log, "applied", lambda e: e[5] == 4)[which]:
        log[i][9][1][1] *= 1.0001
    found = _findings(log)
    assert "the gradient of head.bias[0] is" in found and len(found) < 1000


def test_states_that_differ_are_named_by_their_part(log):
    wrong = pick(_audit(log), "applied", lambda e: e[5] == 4, -1)
    wrong[15] += 1
    for i in reversed(where(log, "applied")):
        log.insert(i, ["parts", *log[i][1:5], log[i][14], [1, 2 + (log[i] is wrong)]])
    assert "they differ in head.bias" in _findings(log)


def test_processes_that_read_other_content_under_one_number_violate_exactly_once(log):
    assert broken(_audit([*log])) == set()
    assert broken(_audit(log, lambda replica: {"sample 0": "ab"[replica == 2]})) == {"exactly_once"}
