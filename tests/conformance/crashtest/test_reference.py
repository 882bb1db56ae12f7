"""``--reference`` passes a script that trains as its original does, and says how another differs."""

import shutil
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
SCRIPTS = Path(__file__).parent / "scripts"


def compared(crashtest, job, reference):
    options = {"folder": SCRIPTS, "cases": 0, "check": False}
    report = crashtest(f"ported.py {job}", reference=f"ported.py {reference}", **options)
    print(report)
    for failure in report.failures:
        shutil.rmtree(failure.output.parents[1])
    return report


@pytest.mark.parametrize(("job", "reference"), [("", "peek"), ("peek", "distributed")])
def test_a_peek_or_another_sampler_is_no_difference(crashtest, job, reference):
    report = compared(crashtest, job, reference)
    assert report.ok and report.reference == 8


@pytest.mark.parametrize(
    ("job", "reference", "text"),
    [
        ("unshuffled", "distributed", "both scripts shuffle"),
        ("", "unshuffled", "both scripts shuffle"),
        ("half", "", "a step of the job has 4 samples, and one of the reference 8"),
    ],
)
def test_a_lost_shuffle_and_another_batch_are_named(crashtest, job, reference, text):
    (failure,) = compared(crashtest, job, reference).failures
    assert text in failure.findings[0].text


def test_a_trainer_is_compared_at_the_originals_batch_up_to_the_end_of_an_epoch(crashtest):
    report = compared(crashtest, "trainer", "batches peek")
    assert report.ok and report.reference == 5
    assert "as one replica" in str(report) and "from step 5 on" in str(report)
    assert "the end of an epoch" not in str(report)
