"""The pytest plugin of ``fthsdp run -- pytest``. It skips each test that has read placeholders, or whose
fixtures or module have (``emulator/dry_run/user_tests.py``)."""

from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

import pytest

from ftruntime.launch.hook import private_names

_tests: Final = private_names().load("emulator.dry_run.user_tests")  # the project may have an ``emulator``


def begin() -> None:
    _tests.enter(_tests.SETUP)


@contextmanager
def _running(name: str) -> Iterator[None]:
    last = _tests.enter(name or _tests.SETUP)
    try:
        yield
    finally:
        _tests.enter(last)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    with _running(collector.nodeid):
        report = yield
    if report.failed and _tests.has_read_placeholders([collector.nodeid]):
        _skip(report, collector)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
    is_shared = fixturedef.scope != "function"
    with _running(f"the fixture {fixturedef.argname}") if is_shared else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    with _running(item.nodeid):
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so it has the last word, also on an expected failure
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    report = yield
    names = [node.nodeid for node in item.listchain()]
    names += [f"the fixture {name}" for name in getattr(item, "fixturenames", ())]
    if (report.when == "call" or report.failed) and _tests.has_read_placeholders(names):
        _skip(report, item)
    return report


def _skip(report: Any, node: pytest.Item | pytest.Collector) -> None:
    vars(report).pop("wasxfail", None)
    report.outcome, report.longrepr = "skipped", (str(node.path), 0, _tests.SKIPPED)
