"""Results of conformance tests: the document behind the JSON report, the HTML page and comparisons."""

from __future__ import annotations

import platform
from collections.abc import Iterable, Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final, Literal, TypeAlias

import msgspec

from ftruntime.formats import refusal_of_json

VERSION: Final = 2  # 1 has no "does not apply"
Outcome: TypeAlias = Literal[
    "passed", "failed", "not declared", "does not apply", "expected to fail", "not run"
]
PACKAGES: Final = ("fthsdp", "torch", "pytest", "hypothesis")


class Check(msgspec.Struct, frozen=True):
    """One test of one back end. seconds: of the test itself. example: the smallest input that fails, or what
    was wrong, or why it was left out."""

    test: str
    backend: str
    guarantee: int | None
    outcome: Outcome
    seconds: float = 0.0
    example: str = ""


class Backend(msgspec.Struct, frozen=True):
    """name: the class that was run. capabilities: of its suite, and whether each is declared."""

    name: str
    suite: str
    capabilities: dict[str, bool] = {}


class Results(msgspec.Struct, frozen=True):
    """The results of one pytest run. certified: it ran with --certified."""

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
        try:
            found[name] = version(name)
        except PackageNotFoundError:
            continue
    return found


def verdict(checks: Iterable[Check]) -> str:
    """Of all tests of one guarantee: failed, expected to fail, passed, not declared, does not apply, or not
    run."""
    outcomes = {check.outcome for check in checks}
    for outcome in ("failed", "expected to fail", "passed", "not declared", "does not apply"):
        if outcome in outcomes:
            return outcome
    return "not run"


def load(path: Path) -> Results:
    """Read a report. Raises ValueError with one line that names the file and what is wrong."""
    try:
        content = path.read_bytes()
        if why := refusal_of_json(content, VERSION):
            raise ValueError(f"{path}: {why}")
        return msgspec.json.decode(content, type=Results)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is not a conformance report: {error}") from None


def differences(one: Results, other: Results) -> Iterator[tuple[str, str, str]]:
    """(test, outcome in ``one``, outcome in ``other``) where they differ; tests are told apart by name alone,
    so that two back ends of one suite can be compared."""
    found = [
        {check.test.rpartition("::")[2]: check.outcome for check in side.checks} for side in (one, other)
    ]
    for test in sorted(found[0].keys() | found[1].keys()):
        outcomes = [side.get(test, "not run") for side in found]
        if outcomes[0] != outcomes[1]:
            yield test, outcomes[0], outcomes[1]
