"""The command prints a simpler case only if that fails again. A function stands in for the job."""

from types import SimpleNamespace

import pytest

from conformance.crashtest.findings import Aspect, Finding
from conformance.crashtest.judge import Verdict
from conformance.crashtest.run import Run, Submission
from conformance.crashtest.session import CaseOutcome, CrashTest
from faultinject.vocabulary import JobKilled

LATE, EARLY = ((JobKilled(step=step, point="compute.launch"),) for step in (11, 8))


@pytest.mark.parametrize(
    ("failures", "printed", "is_doubted"),
    [
        ({LATE: 9, EARLY: 9}, EARLY, False),
        ({LATE: 9, EARLY: 2}, LATE, False),
        ({LATE: 1, EARLY: 1}, LATE, True),
    ],
)
def test_a_simpler_case_must_fail_again(failures, printed, is_doubted, tmp_path):
    left = dict(failures)

    def try_case(case):
        left[case] -= 1
        findings = [Finding(Aspect.GRADIENTS, 12, "they differ")] if left[case] >= 0 else []
        return CaseOutcome(case, Run(tmp_path, case, [Submission()]), Verdict(findings=findings))

    test = SimpleNamespace(try_case=try_case, _say=print)
    menu = SimpleNamespace(simpler=lambda case: [EARLY])
    outcome, doubt = CrashTest._shrunk(test, try_case(LATE), menu)
    assert (outcome.case, bool(doubt)) == (printed, is_doubted)
