"""Formats a failed conformance test: the guarantee, the expected result and the actual one."""

import re
import traceback
from typing import Any, Final

import pytest

from .broken import Broken, Misuse, cut
from .suite import GUARANTEES, Conformance, guarantee

_EXAMPLE: Final = re.compile(r"(?:Falsifying example|Failing test case): \w+\((.*?)^E?\s*\)", re.S | re.M)
_REMARK: Final = re.compile(r"  # .*")
FRAMES: Final = 3  # of the traceback of what a back end raised
TIMED_OUT: Final = "Timeout (>"  # how pytest-timeout begins


def example(text: str) -> str:
    """Extract from Hypothesis's report the smallest failing input, as one line, or "" if there is none."""
    if found := _EXAMPLE.search(text):
        lines = (_REMARK.sub("", line).removeprefix("E").strip() for line in found[1].split("\n"))
        return " ".join(lines).strip(" ,")
    return ""


def lacking_fixture(item: pytest.Item, suite: type[Conformance]) -> str:
    """A message about a required fixture that is undefined; "" if all are defined."""
    info: Any = getattr(item, "_fixtureinfo", None)
    for name in info.names_closure if info else ():
        if name != "request" and not info.name2fixturedefs.get(name):
            return f"{suite.__name__} has no fixture {name!r}: the docstring of its suite says what it gives"
    return ""


def misuse(report: pytest.TestReport, error: BaseException | None, suite: type[Conformance]) -> str:
    """Return why the remaining tests of ``suite`` are pointless, or else "". The back end may lack a member
    of its interface, be set up wrongly, or hang."""
    if isinstance(error, AttributeError) and error.obj is not None and (name := error.name):
        for seam in suite.SEAMS:
            if not name.startswith("_") and name in {*dir(seam), *seam.__annotations__}:
                return f"{type(error.obj).__name__} has no {name!r}: {seam.__module__}.{seam.__name__} has it"
    if isinstance(error, Misuse):
        return f"{suite.__name__}: {error}"
    message = str(error) if error is not None else ""
    if message.startswith(TIMED_OUT):  # each further test would wait as long
        what = "its set-up" if report.when == "setup" else report.nodeid.rpartition("::")[2]
        return f"{suite.__name__}: {what} hangs: {message.partition(chr(10))[0]} (--tb=long shows where)"
    return ""


def wants_traceback(item: pytest.Item) -> bool:
    return item.config.getoption("tbstyle") in ("long", "native")


def explained(item: pytest.Item, report: pytest.TestReport, error: BaseException | None) -> str:
    """Return a short explanation of a failed test, or "" to keep pytest's own report. For example, the report
    is kept for an error in a fixture, because such an error says nothing about a guarantee."""
    judged = isinstance(error, AssertionError | pytest.fail.Exception)
    if error is None or wants_traceback(item) or report.when != "call":
        return ""
    name = item.name.partition("[")[0]
    number = getattr(error, "guarantee", None) or guarantee(name)
    title = " ".join(name.split("_")[2:])
    given = f" {item.name.removeprefix(name)}" if item.name != name else ""
    held = f"guarantee {number} ({GUARANTEES[number]}) does not hold" if number else "it does not hold"
    lines = [f"{held}: {title}{given}"]
    if isinstance(error, Broken):
        history = error.history or _asked(item)
        lines.append(str(Broken(error.promised, error.came, history)))
    elif not judged:
        lines.append(str(Broken(title, f"{type(error).__name__}: {cut(str(error))}")))
        lines += (frame.rstrip() for frame in traceback.format_tb(error.__traceback__, -FRAMES))
    else:
        lines.append(str(Broken(title, cut(str(error).partition("\n +")[0]))))
    if not getattr(error, "history", ()) and (shown := example(report.longreprtext)):
        lines.append(f"shortest: {shown}")
    return "\n".join(lines)


def brief(report: pytest.TestReport, error: BaseException | None) -> str:
    """Summarise a failure for one table cell, by the smallest failing input or the actual result."""
    if isinstance(error, Broken):
        return f"promised {error.promised}; came {error.came}"
    return example(report.longreprtext) or cut(str(error))


def _asked(item: pytest.Item) -> list[str]:
    """Return the calls that the test made to the back end, from the first fixture with a ``history``."""
    fixtures: dict[str, Any] = getattr(item, "funcargs", {})
    kept = next((value for value in fixtures.values() if callable(getattr(value, "history", None))), None)
    return [] if kept is None else kept.history()
