"""A correct run passes, and each of the twelve invariants was really looked at."""

import ast
import sys
from pathlib import Path

import pytest

from faultinject.checker import check

from .log_builder import Job, good_log
from .planting import first_failures

NAMES = {
    "agreement", "atomicity", "single_lineage", "equality", "exactly_once", "gradient", "convergence",
    "progress", "fencing", "blast_radius", "durability", "resources",
}  # fmt: skip
CHECKER = Path(__file__).resolve().parents[3] / "faultinject" / "checker"


def test_a_correct_run_holds_and_every_invariant_is_checked():
    result = check(good_log())
    assert result.ok, first_failures(result)
    assert set(result.invariants) == NAMES == result.expected
    assert all(found.checked > 0 for found in result.invariants.values())
    assert (result.steps_committed, result.lost_steps) == (30, 1)


@pytest.mark.parametrize("changed", [{"ranks_per_replica": 1}, {"ranks_per_replica": 5}, {"buckets": 3}])
def test_correct_runs_of_other_shapes_pass(changed):
    result = check(good_log(**changed))
    assert result.ok, first_failures(result)


def test_the_json_report_has_checked_and_violated_for_each_invariant():
    report = check(good_log()).as_json()
    assert set(report) == NAMES
    assert all(set(numbers) == {"checked", "violated"} for numbers in report.values())


def test_a_run_without_faults_is_expected_to_exercise_only_the_basic_invariants():
    result = check(calm_log(3))
    assert result.ok, first_failures(result)
    calm = {"agreement", "atomicity", "single_lineage", "exactly_once", "gradient", "progress", "equality"}
    assert result.expected == calm


def calm_log(steps: int) -> list:
    job = Job()
    job.start((0, 1), (1, 1), (2, 1))
    job.head((0, 1), [(0, 1), (1, 1), (2, 1)])
    for _ in range(steps):
        job.step()
    job.put("end", [[*m, *held[:2], True] for m, held in job.held.items()], "steps done")
    return job.log


def test_a_job_that_committed_nothing_fails_the_check():
    assert check(calm_log(0)).failures == ["no step was committed: the job has not trained at all"]


def test_a_job_that_was_already_over_or_was_interrupted_is_not_blamed():
    over, broken_off = calm_log(0), calm_log(0)
    over.insert(-1, ["final", over[-1][1], 0, over[0][2]["lineage_root"]])
    broken_off[-1][3] = "interrupted"
    assert check(over).ok and check(broken_off).ok


def until_commit(log: list, number: int) -> list:
    """``log`` without what any rank applied, and without what comes after commit ``number``."""
    commits = [i for i, e in enumerate(log) if e[0] == "head" and e[7] and e[7]["outcome"] == "committed"]
    return [e for e in log[: commits[number - 1] + 1] if e[0] != "applied"] + [log[-1]]


def test_a_run_that_ends_with_its_first_commit_is_not_expected_to_show_that_ranks_agree():
    result = check(until_commit(calm_log(1), 1))
    assert "agreement" not in result.expected
    assert not [line for line in result.failures if line.startswith("agreement")], result.failures


def test_a_second_commit_shows_that_the_first_was_applied():
    result = check(until_commit(calm_log(2), 2))
    assert [line.split(":")[1] for line in result.failures if line.startswith("agreement")] == [
        " never checked, though this run should have exercised it"
    ]


@pytest.mark.parametrize("file", sorted(CHECKER.glob("*.py")), ids=lambda p: p.name)
def test_the_checker_imports_nothing_from_the_code_that_it_checks(file):
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            names = [node.module]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 1, f"{file.name} reaches outside its package"
        for name in names:
            top = name.split(".")[0]
            assert top in sys.stdlib_module_names or top in ("msgspec", "numpy"), (
                f"{file.name} imports {name}"
            )
