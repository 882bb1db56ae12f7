"""The plugin as other people use it: from a package of their own, beside an installed fthsdp."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().with_name("third_party")
SHUFFLED = "tests/test_conformance.py::TestShuffled"
RESTARTS = "test_g5_a_job_with_restarts_reads_what_one_without_does"
DIGESTS = "tests/test_conformance.py::TestDigests"


def run(*arguments, **environment):
    """Pytest in that package, as its author runs it."""
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST", "PYTHONPATH"))
    }
    environment["PYTHONPATH"] = os.pathsep.join([str(PACKAGE.parents[2]), environment.get("PYTHONPATH", "")])
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments],
        cwd=PACKAGE, env={**kept, "PYTHONDONTWRITEBYTECODE": "1", **environment},
        capture_output=True, text=True, timeout=200,
    )  # fmt: skip


@pytest.mark.slow
def test_a_good_back_end_passes_and_a_broken_one_fails_where_it_is_broken(tmp_path):
    """One run of both: what it says, and its report."""
    ran = run(f"--conformance-report={tmp_path}")
    assert ran.returncode == 1, ran.stdout + ran.stderr
    found = json.loads((tmp_path / "report.json").read_text())
    outcomes = {check["test"].removeprefix("tests/test_conformance.py::"): check for check in found["checks"]}
    assert {name for name, check in outcomes.items() if check["outcome"] == "failed"} == {
        "TestShuffled::test_g5_a_sample_is_the_same_in_any_order_of_calls",
        "TestShuffled::test_g5_threads_may_read_at_once",
        *(f"TestShuffled::{RESTARTS}[{start}]" for start in ("from the start", "resumed late")),
    }
    example = outcomes["TestShuffled::test_g5_a_sample_is_the_same_in_any_order_of_calls"]["example"]
    assert "is always the same" in example
    assert "   2. source" in ran.stdout and "   4. " not in ran.stdout, "histories are shortened"
    left_out = outcomes["TestShuffled::test_g5_another_process_reads_the_same"]
    assert left_out["outcome"] == "not declared" and left_out["example"].startswith(
        "importable is not declared"
    )
    assert "  5 exactly_once" in ran.stdout
    page = (tmp_path / "index.html").read_text()
    assert "4 of 16 checks failed" in page and "http" not in page, "the page needs nothing from elsewhere"


@pytest.mark.slow
def test_certified_fails_if_any_test_is_left_out():
    ran = run("--certified", DIGESTS)
    assert ran.returncode == 0 and "TestDigests: certified" in ran.stdout
    ran = run("--certified", f"{SHUFFLED}::test_g5_another_process_reads_the_same")
    assert ran.returncode == 1 and "--certified: importable is not declared" in ran.stdout
    assert "TestShuffled: not certified (1 failed, 7 deselected or not reached)" in ran.stdout


@pytest.mark.slow
def test_a_suite_runs_without_a_test_file():
    ran = run("--backend", "acme.testing:Corpus", PYTHONPATH="src")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "7 passed, 1 skipped" in ran.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("acme", "acme: write MODULE:CLASS, as in mine.testing:TestMine"),
        ("acme.missing:Corpus", "acme.missing:Corpus: acme.missing cannot be imported: No module named"),
        ("acme.testing:Korpus", "acme.testing:Korpus: acme.testing has no Korpus"),
        ("acme.corpora:Digests", "acme.corpora:Digests: inherit from a suite, as ConsensusStoreConformance"),
    ],
)
def test_a_back_end_that_cannot_be_loaded_gives_a_one_line_error(name, expected):
    ran = run("--backend", name, PYTHONPATH="src")
    assert ran.returncode == 4
    assert [line for line in ran.stderr.splitlines() if line] == [ran.stderr.strip()]
    assert expected in ran.stderr


@pytest.mark.slow
def test_a_report_that_cannot_be_written_is_refused_before_the_tests(tmp_path):
    (tmp_path / "file").touch()
    ran = run(f"--conformance-report={tmp_path / 'file' / 'report'}", DIGESTS)
    assert ran.returncode == 4 and "passed" not in ran.stdout
    assert f"--conformance-report {tmp_path / 'file' / 'report'}: Not a directory" in ran.stderr


@pytest.mark.slow
def test_known_failures_are_xfails_and_must_keep_failing(tmp_path):
    known = tmp_path / "xfails.txt"
    known.write_text(
        "# what Shuffled is known for\n"
        "TestShuffled::test_g5_a_sample_is_the_same_in_any_order_of_calls  # it counts calls\n"
        "TestShuffled::test_g5_threads_may_read_at_once\n"
        f"TestShuffled::{RESTARTS}\n"
    )
    ran = run(f"--conformance-xfails={known}", SHUFFLED)
    assert ran.returncode == 0 and "4 xfailed" in ran.stdout, ran.stdout
    known.write_text("TestDigests::test_g5_it_never_ends  # fixed long ago\n")
    assert "1 failed" in run(f"--conformance-xfails={known}", DIGESTS).stdout
    known.write_text("test_g5_it_always_ends\n")
    ran = run(f"--conformance-xfails={known}", DIGESTS)
    assert (
        ran.returncode == 4 and "no conformance test is called test_g5_it_always_ends; remove" in ran.stderr
    )
    ran = run(f"--conformance-xfails={known}", "--certified")
    assert ran.returncode == 4 and "--certified allows no expected failures" in ran.stderr


@pytest.mark.slow
@pytest.mark.real_time
def test_a_back_end_that_hangs_or_leaks_threads_is_reported_and_the_run_ends():
    ran = run("--backend", "acme.testing:Hangs", "--timeout-method=signal", PYTHONPATH="src")
    assert ran.returncode == 1 and "Timeout (>1.0s)" in ran.stdout, ran.stdout
    assert "its set-up hangs" in ran.stdout and "1 failed, 1 not declared, 6 not run" in ran.stdout
    ran = run("--backend", "acme.testing:Leaks", "-x", PYTHONPATH="src")
    assert ran.returncode == 1 and "the back end leaves threads behind: a thread of acme" in ran.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Nothing", "Nothing has no fixture 'make': the docstring of its suite says what it gives"),
        ("Silent", "object has no 'tokens': ftruntime.data.source.SampleSource has it"),
    ],
)
def test_a_missing_capability_is_reported_once_for_all_its_tests(name, expected):
    ran = run("--backend", f"acme.testing:{name}", PYTHONPATH="src")
    assert ran.returncode == 1 and "1 failed, 1 not declared, 6 not run" in ran.stdout, ran.stdout
    # The summary at the end repeats it, whole where CI is set and cut to the terminal's width elsewhere.
    detail = ran.stdout.partition("short test summary info")[0]
    assert len([line for line in detail.splitlines() if line.endswith(expected)]) == 1, ran.stdout
