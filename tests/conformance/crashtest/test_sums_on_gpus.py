"""On mock GPUs, the crash test checks every sum of sound jobs, and finds bugs that are planted in FTAR."""

import contextlib
import re
import shutil
from pathlib import Path

import pytest

from conformance.crashtest.faults import read_case
from conformance.crashtest.findings import Aspect
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.judge import Judge
from conformance.crashtest.session import CrashTest

pytestmark = pytest.mark.slow
CRASH = read_case([{"kind": "crash", "step": 2, "point": "compute.bucket", "rank": [1, 0]}])


@pytest.fixture
def prepared(crashtest):
    """Makes one baseline run of ``on_gpus.py``, and returns its test."""
    with contextlib.ExitStack() as stack:

        def prepare(words, replicas=2, ranks=1):
            command = f"fthsdp launch --replicas {replicas} --ranks {ranks} -- on_gpus.py {words}".split()
            job = CrashTestJob(tuple(command), mock_gpu="h100:8", folder=Path(__file__).with_name("scripts"))
            test = CrashTest(job, crashtest.servers)
            stack.callback(shutil.rmtree, test._folder)
            test.prepare(runs=1)
            return test

        yield prepare


@pytest.mark.parametrize(("words", "ranks"), [("bfloat16", 1), ("fsdp", 1), ("fsdp", 2)])
def test_every_sum_of_a_sound_job_is_checked_and_the_copies_race_with_nothing(prepared, words, ranks):
    test = prepared(words, ranks=ranks)
    assert test.report.ok and not test.report.left_out, str(test.report)
    # The others commit this step. A further rank of the replica might be killed before it has its sums.
    late = read_case([{"kind": "crash", "step": 10, "point": "round.reduced", "rank": [0, 0]}])
    _, run, verdict, _ = test.try_case(CRASH + late if ranks == 1 else CRASH)
    assert not (verdict.findings or run.idle)
    assert verdict.exercised[Aspect.SUMS] == verdict.steps_recovered > 0


def test_the_only_replica_passes_and_the_verdict_names_what_was_left_out(prepared):
    test = prepared("bfloat16 compiled foreign-kernel graphed", replicas=1)
    test.try_cases([read_case([{"kind": "job_killed", "step": 7, "point": "apply.begin"}])])
    report = test.report
    assert report.ok and report.exercised[Aspect.SUMS] == report.recovered, str(report)
    kernel, compiled = sorted(report.left_out)
    assert "fused" in kernel and "CUDA graphs" in compiled and compiled in str(report)


@pytest.mark.plants_race
def test_a_race_fails_the_test_unless_it_is_allowed(prepared):
    test = prepared("race", replicas=1)
    assert not test.report.ok and re.search(r"race: .*mul_ at \S*on_gpus.py:\d+", str(test.report))
    (run,) = test._undisturbed
    verdict = Judge(run, allowed=["on_gpus.py"]).judge(run)
    assert verdict.allowed and not verdict.findings


def test_buckets_that_are_withdrawn_and_filled_again_are_no_race(prepared):
    report = prepared("late-pass").report
    assert report.ok, str(report)


@pytest.mark.parametrize("bug", ["short-tail", "rounding", "doubling"])
def test_wrong_sums_are_found_without_a_fault_even_if_the_job_falls_back(prepared, bug):
    report = prepared(bug).report
    assert Aspect.SUMS in [finding.aspect for finding in report.failures[0].findings], str(report)
    assert any("FTAR" in part for part in report.left_out) == (bug == "doubling")


def test_sums_that_are_wrong_only_in_a_rebuilt_ring_are_found_with_the_default_batch(prepared):
    test = prepared("stale-role elastic")
    assert test.report.ok and test.try_case(CRASH).aspects == {Aspect.SUMS, Aspect.GRADIENTS}
