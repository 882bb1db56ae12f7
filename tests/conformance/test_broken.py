"""Runs the conformance suites on broken back ends. Each must fail the expected tests, with a message that
says why."""

import re

import pytest

from .mutants import FILES, name_of, run, run_file

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_broken_back_end_fails_exactly_the_expected_tests(file, tmp_path):
    printed, found = run_file(file, tmp_path)
    assert sum(bool(mutant.fails) for mutant in found) >= 8
    for mutant, checks in found.items():
        text = "".join(re.findall(rf"^_+ {mutant.__name__}\..*?(?=^_+ |^==)", printed, re.S | re.M))
        assert checks and {name_of(c) for c in checks if c.outcome == "failed"} == mutant.fails, (
            mutant,
            text,
        )
        assert getattr(mutant, "says", "") in text
        assert "AttributeError" not in text, "it is broken by an outdated name, not in its own way"
        assert not mutant.fails or re.search(r"guarantee \d+ .*\npromised: .*\ncame: ", text), text


def test_an_undeclared_capability_is_skipped_but_fails_under_certified(tmp_path):
    only = "tests/conformance/broken_stores.py", "-k", "TestGood and not Folder and answer_is_lost"
    printed, (check,) = run(tmp_path, *only, "-rs")
    assert "relayed is not declared: it is not reached through one TCP endpoint" in printed
    assert check.outcome == "not declared"
    assert re.search("3 single_lineage +1 failed", run(tmp_path, *only, "--certified")[0])


def test_a_back_end_that_no_job_can_load_is_not_certified_or_is_flagged(tmp_path):
    good = [f"tests/conformance/broken_{kind}.py::TestGood" for kind in ("sums", "shelves", "devices")]
    printed, _ = run(tmp_path, *good, "--certified", "-k", "not broken_sums or process_is_killed")
    assert "--certified: only a fixture 'join' is given: set `sums`" in printed
    for text in (printed, (tmp_path / "index.html").read_text()):
        assert "TestGood: not certified (1 failed" in text
        assert "TestGood: certified, for Driver(shelf=...) only" in text and "for the emulator only" in text
