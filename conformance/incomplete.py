"""Detects a missing fixture or method. It is reported once, and the back end's other tests are not run."""

from typing import Final

import pytest

from .suite import Conformance

_LACKING: Final = pytest.StashKey[dict[type[Conformance], str]]()


def known(config: pytest.Config, suite: type[Conformance]) -> str:
    """Return the reason why an earlier test found the test class ``suite`` unusable, or "" if none did."""
    return config.stash.setdefault(_LACKING, {}).get(suite, "")


def note(config: pytest.Config, suite: type[Conformance], line: str) -> str:
    """Remember ``line`` as the reason to skip the remaining tests of ``suite``, and return it."""
    config.stash.setdefault(_LACKING, {})[suite] = line
    return line


def fixture(item: pytest.Item, suite: type[Conformance]) -> str:
    """A message about a required fixture that is undefined; "" if all are defined."""
    info = getattr(item, "_fixtureinfo", None)
    if info is None:
        return ""
    for name in info.names_closure:
        if name != "request" and not info.name2fixturedefs.get(name):
            return f"{suite.__name__} has no fixture {name!r}: the docstring of its suite says what it gives"
    return ""


def method(error: BaseException | None, suite: type[Conformance]) -> str:
    """A message if ``error`` means that the back end lacks a member of its interface; otherwise ""."""
    if not isinstance(error, AttributeError) or error.obj is None or error.name is None:
        return ""
    for seam in suite.SEAMS:
        if not error.name.startswith("_") and error.name in {*dir(seam), *seam.__annotations__}:
            return (
                f"{type(error.obj).__name__} has no {error.name!r}: {seam.__module__}.{seam.__name__} has it"
            )
    return ""
