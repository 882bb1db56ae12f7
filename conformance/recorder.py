"""Collects and reports the outcomes of conformance tests, including those run by other processes."""

from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from faultinject.checker.guarantees import INVARIANTS

from .explain import example
from .options import given
from .results import Backend, Check, Outcome, Results, verdict, versions
from .suite import DOES_NOT_APPLY, GUARANTEES, NOT_RUN, guarantee

EXCUSES: dict[str, Outcome] = {NOT_RUN: "not run", DOES_NOT_APPLY: "does not apply"}

OUTCOMES: dict[str, Outcome] = {"passed": "passed", "failed": "failed", "skipped": "not declared"}
CERTIFYING = ("passed", "does not apply")
OTHER_INVARIANTS = "other invariants"
NEVER_COVERED = "Several real hosts, object stores, large models, adapters of frameworks, and speed"


class Recorder:
    """Collects the tests' reports. It holds the config, which pytest does not pass to the report hook."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._backends: dict[str, Backend] = {}
        self._checks: dict[str, Check] = {}
        self._scopes: dict[str, str] = {}
        self._tests: dict[str, int] = {}  # that each back end has, selected or not
        self._subjects: dict[str, str] = {}  # of the shipped back ends
        self._hardware: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Keep the report of the test's call, unless its setup or teardown did not pass."""
        described = getattr(report, "conformance", None)
        if described is None:
            return
        backend = Backend(**described)
        self._backends[backend.name] = backend
        self._scopes[backend.name] = getattr(report, "conformance_scope", "")
        self._tests[backend.name] = getattr(report, "conformance_tests", 0)
        if subject := getattr(report, "conformance_subject", ""):
            self._subjects[backend.name] = subject
            self._hardware = getattr(report, "conformance_hardware", {})
        if report.passed and report.when != "call":  # the test itself may be interrupted
            return
        known = self._checks.get(report.nodeid)
        if known is None or known.outcome == "passed" or report.when == "call":
            self._checks[report.nodeid] = _check(report, backend)

    def _tally(self, name: str, without: Container[str] = ()) -> str:
        """Count the tests of back end ``name`` by their outcomes, ``without`` some. Return "" for none."""
        checks = [check for check in self._checks.values() if check.backend == name]
        counted = _counted([check for check in checks if check.outcome not in without])
        absent = self._tests[name] - len(checks)
        return ", ".join(filter(None, [counted, f"{absent} deselected or not reached" if absent > 0 else ""]))

    def _table(self) -> Iterator[str]:
        """Yield the outcomes of each tested invariant, under the guarantee to which it belongs."""
        groups = {name: group for group, names in INVARIANTS.items() for name in names}
        rows: dict[str, list[str]] = {group: [] for group in (*INVARIANTS, OTHER_INVARIANTS)}
        for number, name in GUARANTEES.items():
            if checks := [check for check in self._checks.values() if check.guarantee == number]:
                rows[groups.get(name, OTHER_INVARIANTS)].append(f"{number:3} {name:17} {_counted(checks)}")
        for group, lines in rows.items():
            yield from [group, *lines] if lines else ()

    def _verdicts(self) -> list[str]:
        """Return summary lines that say whether each back end is certified (only with --certified), and what
        its suite covers if that is limited."""
        lines = []
        for name, scope in self._scopes.items():
            parts = [scope] if scope and name not in self._subjects else []
            if given(self._config, "--certified"):
                unmet = self._tally(name, without=CERTIFYING)
                parts.insert(0, f"not certified ({unmet})" if unmet else "certified")
            if parts:
                lines.append(f"{name.rpartition(':')[2]}: {', '.join(parts)}")
        return lines + self._coverage()

    def _coverage(self) -> list[str]:
        """Return lines that say which of the shipped back ends have run here, and why the others have not."""
        if not self._subjects:
            return []
        lines = sorted(map(self._coverage_of, self._subjects), key=lambda line: line.startswith("not"))
        hardware = "; ".join(f"{name}: {text}" for name, text in self._hardware.items())
        return [hardware, *lines, f"{'not covered':<15} {NEVER_COVERED}"]

    def _coverage_of(self, name: str) -> str:
        checks = [check for check in self._checks.values() if check.backend == name]
        outcomes = {check.outcome for check in checks}
        details = self._tally(name)
        if outcomes & {"failed", "expected to fail"}:
            word = "FAILED"
        elif "passed" in outcomes:
            word = "partly covered" if self._tally(name, without=CERTIFYING) else "covered"
        else:
            word = "not covered"
            details = checks[0].example.removeprefix(NOT_RUN) if checks else details
        return f"{word:<15} {self._subjects[name]}: {details}"

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the outcomes for each tested guarantee and the verdicts, and write the report if asked to."""
        if not self._checks:
            return
        terminalreporter.section("conformance")
        for line in (*self._table(), *(verdicts := self._verdicts())):
            terminalreporter.write_line(line)
        if folder := given(self._config, "--conformance-report"):
            certified = bool(given(self._config, "--certified"))
            backends, checks = list(self._backends.values()), list(self._checks.values())
            results = Results(backends, checks, certified, versions() | self._hardware)
            try:
                terminalreporter.write_line(f"report: {write(results, folder, verdicts)}")
            except (OSError, ImportError) as error:
                terminalreporter.write_line(f"no report in {folder}: {error}", red=True)


def _check(report: pytest.TestReport, backend: Backend) -> Check:
    expected = hasattr(report, "wasxfail") and report.skipped
    return Check(
        test=report.nodeid,
        backend=backend.name,
        guarantee=getattr(report, "conformance_guarantee", None)
        or guarantee(report.nodeid.rpartition("::")[2]),
        outcome="expected to fail"
        if expected
        else (report.skipped and excuse(report)) or OUTCOMES[report.outcome],
        seconds=round(report.duration, 3) if report.when == "call" else 0.0,
        example="" if report.passed else reason_of(report),
    )


def excuse(report: pytest.TestReport) -> Outcome | None:
    """Return "not run" or "does not apply" if the test's skip reason says so, and otherwise None."""
    reason = reason_of(report)
    return next((outcome for begin, outcome in EXCUSES.items() if reason.startswith(begin)), None)


def reason_of(report: pytest.TestReport) -> str:
    """A short reason for a failure or skip: the smallest example if there is one."""
    if isinstance(report.longrepr, tuple):
        return report.longrepr[2].removeprefix("Skipped: ")
    if found := getattr(report, "conformance_example", "") or example(report.longreprtext):
        return str(found)
    crash = getattr(report.longrepr, "reprcrash", None)
    return (crash.message if crash is not None else report.longreprtext).strip().partition("\n")[0]


def _counted(checks: list[Check]) -> str:
    counts = {outcome: sum(check.outcome == outcome for check in checks) for outcome in get_args(Outcome)}
    return ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)


def unrelated_file(folder: Path) -> str:
    """Return the name of a file in ``folder`` that the report would overwrite, but that is not from an
    earlier report. Return "" if there is none. Raises OSError."""
    for name, mark in (("report.json", b'"backends":'), ("index.html", b"docs/guarantees.md")):
        path = folder / name
        if path.exists() and (content := path.read_bytes()) and mark not in content:
            return name
    return ""


def write(results: Results, folder: Path, verdicts: Sequence[str] = ()) -> Path:
    """Write ``report.json`` and ``index.html`` into ``folder``, and return the path of the page."""
    import jinja2

    folder.mkdir(parents=True, exist_ok=True)
    (folder / "report.json").write_bytes(msgspec.json.format(msgspec.json.encode(results), indent=1))
    environment = jinja2.Environment(autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True)
    template = environment.from_string(Path(__file__).with_name("page.html").read_text(encoding="utf-8"))
    page = folder / "index.html"
    page.write_text(
        template.render(results=results, guarantees=GUARANTEES, verdict=verdict, verdicts=verdicts),
        encoding="utf-8",
    )
    return page
