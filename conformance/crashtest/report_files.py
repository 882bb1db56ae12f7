"""Writes the report of a crash test for a CI: as JSON, and as JUnit XML."""

import json
import re
from typing import Any, Final
from xml.etree import ElementTree

from ftruntime.protocol.redaction import masked

from .findings import Aspect, Finding
from .report import UNITS, Report, Result

FORMAT: Final = 1
NOT_XML: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")  # a job's last message may have colours


def verdict_of(report: Report, error: str) -> str:
    """Return "passed", "failed", "nothing tested" or "error". ``error``: why the test could not end."""
    if error:
        return "error"
    if report.failures:
        return "failed"
    if report.own_errors:
        return "error"
    return "nothing tested" if report.is_vacuous else "passed"


def as_json(report: Report, error: str = "") -> str:
    """Return all that the report knows. docs/crash-test.md describes the keys."""
    lines = {
        aspect.value: {
            "status": report.status(aspect),
            "held": report.exercised[aspect],
            "unit": UNITS.get(aspect, "step"),
        }
        for aspect in Aspect
    }
    content = {
        "format": FORMAT,
        "verdict": verdict_of(report, error),
        "summary": masked(error) or report.summary(),
        "steps": report.steps,
        "steps_after_faults": report.recovered,
        "lines": lines,
        "situations": dict(report.situations),
        "cases": [_case(result) for result in _results(report)],
        "not_compared": report.unjudged + report.unjudged_exports,
        "notes": [*report.gaps(), *report.notes],
    }
    return json.dumps(content, indent=2) + "\n"


def _case(result: Result) -> dict[str, Any]:
    return {
        "case": result.case,
        "struck": result.struck,
        "findings": [_finding(each) for each in result.findings],
        "allowed": [_finding(each) for each in result.allowed],
        "replay": masked(result.replay),
    }


def _finding(finding: Finding) -> dict[str, Any]:
    return {"line": finding.aspect.value, "step": finding.step, "text": finding.text, "names": finding.names}


def _results(report: Report) -> list[Result]:
    """Return the result of each case. If the job failed before any case ran, return that failure instead."""
    return report.results or [
        Result(each.case, each.findings, [], True, each.replay) for each in report.failures
    ]


def as_junit(report: Report, error: str = "") -> str:
    """Return the report as JUnit XML: a test per case, and one that fails if there is no valid result."""
    suite = ElementTree.Element("testsuite", name="fthsdp crashtest")
    for result in _results(report):
        case = ElementTree.SubElement(suite, "testcase", classname="crashtest", name=result.case)
        if result.findings:
            failure = ElementTree.SubElement(case, "failure", message=str(result.findings[0]))
            failure.text = "\n".join([*map(str, result.findings), f"replay: {masked(result.replay)}"])
        elif not result.struck:
            ElementTree.SubElement(
                case, "skipped", message="not tested" if report.own_errors else "a fault never took effect"
            )
    whole = ElementTree.SubElement(suite, "testcase", classname="crashtest", name="the job was tested")
    if verdict_of(report, error) in ("error", "nothing tested"):
        ElementTree.SubElement(whole, "error", message=masked(error) or report.summary())
    ElementTree.SubElement(suite, "system-out").text = masked(error or str(report))
    suite.set("tests", str(len(suite.findall("testcase"))))
    for name, tag in (("failures", "failure"), ("errors", "error"), ("skipped", "skipped")):
        suite.set(name, str(len(suite.findall(f"testcase/{tag}"))))
    suites = ElementTree.Element("testsuites")
    suites.append(suite)
    return NOT_XML.sub("", ElementTree.tostring(suites, "unicode")) + "\n"
