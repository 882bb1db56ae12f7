"""The shipped launcher and Trainer pass those cases of the crash test that catch the runtime's planted bugs.
``tests/gate.toml`` says which case catches which."""

import contextlib
import shutil
from pathlib import Path

import pytest

from conformance.crashtest.faults import read_case
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.session import CrashTest
from tests.timeouts import unless_starved

from .test_kinds import at

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).parents[3] / "benchmarks/crashtest/mutants_job.py"
CRASH = [at(2, "crash", rank=[1, 0])]
CASES = {
    "crash": CRASH,
    "job_killed": [at(15, "job_killed")],
    "torn_checkpoint": [at(11, "checkpoint_damaged", position=0), at(11, "job_killed")],
    "checkpoints_only": [at(7, "job_killed", folder="checkpoints_only")],
    "crash_in_a_save": [at(16, "crash", rank=[0, 0], point="checkpoint.save")],
    "nan_gradient": [at(8, "nan_gradient", rank=[0, 0])],
    "corrupt_range": [at(2, "corrupt_range", rank=[1, 0]), at(4, "crash", rank=[0, 0])],
    "rollback": [at(7, "order", replica=0, order="go_back")],
    "preemption": [at(7, "notice")],
}


@contextlib.contextmanager
def prepared(crashtest, folder, *words):
    shutil.copy(SCRIPT, folder)
    job = CrashTestJob(("fthsdp", "launch", "--replicas", "2", "--", SCRIPT.name, *words), folder=folder)
    with contextlib.closing(CrashTest(job, crashtest.servers)) as test:
        assert test.prepare(runs=1), str(test.report)
        yield test


def check(test, faults):
    outcome = test.try_case(read_case(faults))
    findings = "\n".join(map(str, outcome.verdict.findings))
    assert not findings, f"{findings}\n{outcome.run.output.read_text()}"
    assert not outcome.run.idle
    return outcome.run


@pytest.fixture(scope="module")
def elastic_batch(crashtest, tmp_path_factory):
    """Only this kind of batch shows a wrong divisor, and leaves streams behind."""
    with prepared(crashtest, tmp_path_factory.mktemp("job"), "elastic") as test:
        yield test


@pytest.mark.parametrize("case", CASES)
def test_a_job_trains_the_same_through(elastic_batch, case):
    check(elastic_batch, CASES[case])


@pytest.mark.real_time
@pytest.mark.parametrize("order", ["stop", "skip"])
def test_a_stop_that_a_preemption_overtakes_does_not_end_the_test(elastic_batch, order):
    run = check(elastic_batch, [at(7, "order", replica=0, order=order), at(7, "notice")])
    with unless_starved():  # ``fthsdp tell`` must reach the job while its step waits
        assert [each.stop_due for each in run.submissions] == [True, False, False]


@pytest.fixture(scope="module")
def constant_batch(crashtest, tmp_path_factory):
    """Every step of this job can be compared with the baseline run, whichever replica returns first."""
    with prepared(crashtest, tmp_path_factory.mktemp("job")) as test:
        yield test


@pytest.mark.parametrize("case", ["crash", "job_killed"])
def test_a_constant_batch_trains_the_same_through(constant_batch, case):
    check(constant_batch, CASES[case])


def test_the_all_reduce_of_gpus_trains_the_same_through_a_crash(crashtest, tmp_path, monkeypatch):
    pytest.importorskip("nixl")
    monkeypatch.setenv("FTHSDP_SUMS", "ftar")
    with prepared(crashtest, tmp_path) as test:
        check(test, CRASH)
