"""The text of a crash test's report: the outcome first, how much was compared apart, the gaps last."""

import json
from collections import Counter
from pathlib import Path

from conformance.crashtest.faults import FOLDERS, RETURN_POINTS, STEP_POINTS, describe, read_case
from conformance.crashtest.findings import Aspect, Finding, matches
from conformance.crashtest.report import FailedCase, Report
from conformance.crashtest.report_files import as_json


def partly_compared(**more):
    exercised = Counter({Aspect.END: 3, Aspect.OTHER: 2, Aspect.SAMPLES: 23})
    uncompared = Counter({"the batch shrinks": 20, "a kill hid them": 1})
    return Report(cases=3, recovered=23, exercised=exercised, uncompared=uncompared, **more)


def test_a_passing_test_begins_with_its_outcome_and_ends_with_one_line_of_gaps():
    report = partly_compared(left_out={"CUDA graphs"})
    first, *middle, last = str(report).splitlines()
    assert first.startswith("PASSED") and report.line(Aspect.OTHER) == "held (compared in 2 of 23 steps)"
    assert last.startswith("Not tested: 21 of 23 steps") and "not " not in "".join(middle)
    assert all(gap in last for gap in ("20 of them because the batch shrinks", "weights", "CUDA graphs"))
    written = json.loads(as_json(report))
    assert "a kill hid them" in "".join(written["notes"]) and written["lines"]["other state"]["held"] == 2


def test_a_failing_test_does_not_vouch_for_the_steps_after_the_failure():
    failure = FailedCase("a kill", [Finding(Aspect.RATES, 5, "lr differs")], Path("output"), "fthsdp")
    report = partly_compared(failed={Aspect.RATES}, failed_cases=1, failures=[failure])
    assert str(report).startswith("FAILED") and "PASSED" not in str(report)
    assert report.line(Aspect.OTHER).startswith("held up to the failure")
    assert report.line(Aspect.SAMPLES).startswith("held (")


def test_a_test_that_compared_nothing_has_no_verdict():
    assert str(Report(cases=1, unstruck_cases=1)).startswith("NO VERDICT")


def test_allow_takes_a_row_by_its_printed_name_and_by_its_key():
    for name in ("learning rates", "rates"):
        assert matches(name, Aspect.RATES, "") and not matches(name, Aspect.OTHER, name)


def test_each_way_to_relaunch_a_killed_job_has_words_of_its_own():
    kill = {"kind": "job_killed", "step": 4, "point": "compute.launch"}
    assert len({describe(read_case([kill | {"folder": folder}])) for folder in FOLDERS}) == len(FOLDERS)


def test_each_point_of_a_random_case_has_words_of_its_own():
    points = (*STEP_POINTS, *RETURN_POINTS)
    faults = ([{"kind": "crash", "rank": [1, 0], "step": 4, "point": point}] for point in points)
    texts = {describe(read_case(case)) for case in faults}
    assert len(texts) == len(points) and not any("." in text for text in texts)
    assert "crash (replica 1, rank 0) at the start of step 4" in texts
