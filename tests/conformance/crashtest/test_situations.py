"""The faults that aim at a hard situation bring a real job into it, and the job keeps its guarantees."""

from pathlib import Path
from random import Random

import pytest

from faultinject import JobShape, Schedule
from faultinject._aims import aim_at
from faultinject._situations import Course, Situation
from faultinject.vocabulary import Crash

EXAMPLE = Path(__file__).parents[3] / "examples/property_test"
COURSE = Course(JobShape(replicas=3, ranks_per_replica=1), 12, (2, 4, 6, 8, 10, 12))
# These need more of the harness than a kill at a point.
STAGED = (Situation.RETRY_AFTER_SUMS, Situation.LONG_RECOVERY, Situation.LOST_IN_RESTORE)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "situation",
    [pytest.param(each, marks=() if each in STAGED else pytest.mark.nightly) for each in Situation],
)
def test_an_aim_meets_its_situation(crashtest, situation):
    schedule = Schedule(job=COURSE.shape, faults=aim_at(situation, COURSE, Random(1)))
    report = crashtest("train.py", faults=schedule, mock_gpu="h100:8", folder=EXAMPLE)
    assert report.situations[situation] == 1 and set(report.situations) == set(Situation)


def test_a_fault_that_never_takes_effect_meets_nothing(crashtest):
    faults = [Crash(rank=(0, 0), step=9, point="restore.begin")]
    report = crashtest("fthsdp launch --replicas 2 -- train.py", faults=faults, folder=EXAMPLE, check=False)
    assert report.situations and not any(report.situations.values())
