"""The rules of ``--resume`` under a search of scripts' habits, kills and requeues."""

import pytest

from ftruntime.launch import resume
from ftruntime.plain_script import recorder
from tests.ftruntime.plain_script import saving_scripts
from tests.ftruntime.plain_script.saving_scripts import CONTINUES, ENDS, ENDS_WITHOUT, search

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("jobs", [30, pytest.param(1000, marks=pytest.mark.nightly)])
def test_a_script_continues_from_its_last_whole_checkpoint_or_ends_with_its_files_intact(jobs):
    counts, failures = search(range(jobs))
    assert not failures, "\n".join(failures)
    assert counts[ENDS] + counts[ENDS_WITHOUT] <= 0.05 * counts[CONTINUES], counts
    assert set(saving_scripts.SITUATIONS) <= set(counts), counts


def test_histories_that_a_long_search_has_found_end_well():
    """A draft's name is used again after a kill before its rename; a copy is as large as its original."""
    assert not search([1101, 1247, 1417, 2317])[1]


def test_a_script_that_copies_its_initial_state_before_it_loads_does_not_resume_from_that():
    counts, failures = search([160, 575, 653, 761, 805])
    assert not failures and counts["met: a checkpoint that was staged in a temporary folder"] >= 5, failures


@pytest.mark.parametrize(
    ("module", "name", "planted", "finding"),
    [
        (resume, "files_at_risk", lambda folder: [], "begins anew"),
        (recorder, "read_resumed", lambda folder: None, ""),  # saves before the first step go unrecorded
    ],
)
def test_the_search_finds_a_missing_rule(monkeypatch, module, name, planted, finding):
    monkeypatch.setattr(module, name, planted)
    for seed in range(100):
        _, failures = search([seed])
        if failures:
            break
    assert failures and finding in failures[0]
