"""A property test's example runs with short timeouts if it would wait, but fails only with the job's own."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from conformance.crashtest._haste import haste_for, hastened
from conformance.crashtest.findings import Aspect, Finding
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.judge import Verdict
from conformance.crashtest.run import Run, Submission
from conformance.crashtest.session import CrashTest
from faultinject import vocabulary as v

ONSET = {"step": 1, "point": "compute.launch"}
OUTAGE = v.LinkFlap(replica=0, duration=25.0, **ONSET)
SPARED = (
    v.Crash(rank=(0, 0), **ONSET),
    v.LinkFlap(replica=0, duration=0.5, **ONSET),
    v.DonorSlow(replica=0, factor=3.0, duration=120.0, **ONSET),
    v.Notice(**ONSET),
)


def baseline(seconds):
    return Run(Path(), (), [Submission(seconds=seconds)])


def test_only_long_waits_are_shortened():
    assert hastened((OUTAGE, *SPARED), 0.2) == (v.LinkFlap(replica=0, duration=5.0, **ONSET), *SPARED)
    assert haste_for(SPARED, baseline(1.0), 10.0) == 1


@pytest.mark.parametrize("fault", [OUTAGE, v.Hang(rank=(0, 0), **ONSET)])
@pytest.mark.parametrize(
    ("seconds", "chunk_s", "haste"), [(1, 10, 0.125), (8, 10, 0.4), (30, 10, 1), (4, 1, 1)]
)
def test_a_slow_job_or_one_with_short_timeouts_keeps_them(fault, seconds, chunk_s, haste):
    assert haste_for([fault], baseline(seconds), chunk_s) == haste


@pytest.mark.parametrize(
    ("fails", "hastes"), [([False], [0.2]), ([True, False], [0.2, 1]), ([True] * 2, [0.2, 1])]
)
def test_a_failure_counts_only_with_the_jobs_own_timeouts(fails, hastes):
    test = CrashTest(CrashTestJob(command=("true",)), Mock())
    test.hastens, test.course, test._undisturbed = True, Mock(chunk_s=10.0), [baseline(4.0)]
    test.execute = Mock(return_value=Mock(submissions=[Submission()], records=[], faults=()))
    test.judge = Mock()
    test.judge.judge.side_effect = [Verdict([Finding(Aspect.END, None, "")] * each) for each in fails]
    assert bool(test.try_case((OUTAGE,)).aspects) == fails[-1]
    assert [call.kwargs.get("haste", 1) for call in test.execute.call_args_list] == hastes
    test.close()
