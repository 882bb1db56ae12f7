"""A job without a Trainer must resume with exactly the state that it saved, however its sums round."""

import shutil
import sys
from pathlib import Path

import pytest

from conformance.crashtest.findings import Aspect

pytestmark = pytest.mark.slow
SCRIPTS = Path(__file__).parent / "scripts"
JOB = f"{sys.executable} -m torch.distributed.run --standalone --nproc-per-node 3 resumed.py"
AFTER_THE_SAVE = [{"kind": "job_killed", "step": 4, "point": "compute.launch"}]  # which loses no step
A_STEP_LATER = [{"kind": "job_killed", "step": 5, "point": "compute.launch"}]


@pytest.mark.parametrize(
    ("rounded", "faults", "aspects"),
    [
        ("", [*AFTER_THE_SAVE, {"kind": "job_killed", "step": 7, "point": "compute.launch"}], set()),
        ("model", AFTER_THE_SAVE, {Aspect.WEIGHTS}),
        ("optimizer average", A_STEP_LATER, {Aspect.OPTIMIZER, Aspect.AVERAGES, Aspect.OTHER}),
    ],
    ids=["exact", "weights", "moments and average"],
)
def test_a_rounded_checkpoint_fails_with_three_ranks_and_bfloat16(crashtest, rounded, faults, aspects):
    report = crashtest(f"{JOB} {rounded}", folder=SCRIPTS, faults=faults, check=False)
    print(report)
    findings = [finding for failure in report.failures for finding in failure.findings]
    for failure in report.failures:
        shutil.rmtree(failure.output.parents[1])
    assert report.recovered == 4 and report.ok == (not aspects)
    assert {each.aspect for each in findings if each.step == 4 and "not exact" in each.text} == aspects
