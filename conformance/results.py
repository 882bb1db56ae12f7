"""Results of conformance tests: the document behind the JSON report, the HTML page and comparisons."""

import platform
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from itertools import zip_longest
from pathlib import Path
from typing import Final, Literal, TypeAlias

import msgspec

from ftruntime.system.files import read_bounded
from ftruntime.system.formats import checked_json

VERSION: Final = 2  # 1 has no "does not apply"
Outcome: TypeAlias = Literal[
    "passed", "failed", "not declared", "does not apply", "expected to fail", "not run"
]
PACKAGES: Final = ("fthsdp", "torch", "pytest", "hypothesis")


class Check(msgspec.Struct, frozen=True):
    """Holds the outcome of one test of one back end. ``seconds`` excludes the fixtures. ``example`` is the
    smallest failing input, or what was wrong, or why the test was skipped."""

    test: str
    backend: str
    guarantee: int | None
    outcome: Outcome
    seconds: float = 0.0
    example: str = ""


class Backend(msgspec.Struct, frozen=True):
    """Describes a tested back end: its test class, its suite, and which capabilities it declares."""

    name: str
    suite: str
    capabilities: dict[str, bool] = {}


class Results(msgspec.Struct, frozen=True):
    """Holds the results of one pytest run, and whether it ran with --certified."""

    backends: list[Backend]
    checks: list[Check]
    certified: bool = False
    versions: dict[str, str] = {}
    format: int = VERSION

    def of(self, backend: str, number: int | None) -> list[Check]:
        return [one for one in self.checks if (one.backend, one.guarantee) == (backend, number)]


def versions() -> dict[str, str]:
    """The versions of Python and of those ``PACKAGES`` that are installed."""
    found = {"python": platform.python_version()}
    for name in PACKAGES:
        with suppress(PackageNotFoundError):
            found[name] = version(name)
    return found


def verdict(checks: Iterable[Check]) -> str:
    """Combine the outcomes of one guarantee's tests into one. A failure outranks a pass, and a pass outranks
    a test that was skipped."""
    outcomes = {check.outcome for check in checks}
    for outcome in ("failed", "expected to fail", "passed", "not declared", "does not apply"):
        if outcome in outcomes:
            return outcome
    return "not run"


def load(path: Path) -> Results:
    """Read a report. Raises ValueError with one line that names the file and what is wrong."""
    try:
        return msgspec.json.decode(checked_json(read_bounded(path), VERSION, path, ValueError), type=Results)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}; name a conformance report") from None
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is not a conformance report: {error}") from None


def differences(one: Results, other: Results) -> Iterator[tuple[str, str, str]]:
    """Yield (test, outcome in ``one``, outcome in ``other``) for each test on which two reports differ.

    A test is given by its short name, or by its full names if a report has it for several back ends.
    """
    suites = {backend.name: backend.suite for backend in (*one.backends, *other.backends)}
    left, right = _by_name(one), _by_name(other)
    for name in sorted(left.keys() | right.keys()):
        ones, others = left.get(name, []), right.get(name, [])
        several = max(len(ones), len(others)) > 1
        for pair in _pairs(ones, others, suites) if several else zip_longest(ones, others):
            before, after = (check.outcome if check else "not run" for check in pair)
            if before != after:
                ids = dict.fromkeys(check.test for check in pair if check)
                yield " vs ".join(ids) if several else name, before, after


def _by_name(results: Results) -> dict[str, list[Check]]:
    found: dict[str, list[Check]] = {}
    for check in sorted(results.checks, key=lambda check: check.test):
        path, bracket, parameters = check.test.partition("[")  # parameters may contain "::"
        found.setdefault(path.rpartition("::")[2] + bracket + parameters, []).append(check)
    return found


def _pairs(
    ones: list[Check], others: list[Check], suites: dict[str, str]
) -> Iterator[tuple[Check | None, Check | None]]:
    """Pair up the results that two reports have for one test, so that they can be compared.

    Results are matched by full test name first. Those that remain are matched by back end, then by class
    name, then by suite. A result with several matches is paired with each, and one without any is paired with
    None.
    """
    keys: tuple[Callable[[Check], object], ...] = (
        lambda check: check.test,
        lambda check: check.backend,
        lambda check: check.backend.rpartition(":")[2],
        lambda check: suites.get(check.backend),
    )
    for key in keys:
        yield from ((a, b) for a in ones for b in others if key(a) == key(b))
        matched = set(map(key, ones)) & set(map(key, others))
        ones, others = ([check for check in side if key(check) not in matched] for side in (ones, others))
    yield from ((check, None) for check in ones)
    yield from ((None, check) for check in others)
