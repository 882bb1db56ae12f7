"""The pytest plugin of the conformance suites. ``fthsdp.pytest_plugin`` loads it when a run needs it.

It skips tests of undeclared capabilities with the reason, gives each test a timeout, detects leaked threads,
and reports which guarantees held. See ``conformance.suite`` for how to write a suite.
"""

import inspect
import sys
import threading
import time
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from pkgutil import iter_modules
from typing import Final

import pytest

from . import explain
from .broken import Broken
from .options import OPTIONS, destination, given
from .recorder import Recorder, excuse, reason_of, unrelated_file
from .suite import NOT_RUN, POOL, RUN_AGAIN, Conformance, chosen, missing

# Imported after this, so that a failed assertion shows its values.
SUITES: Final = [f"conformance.{each.name}" for each in iter_modules([Path(__file__).parent]) if each.ispkg]
pytest.register_assert_rewrite(*(name for name in SUITES if name not in sys.modules))
BOUND_S: Final = 120  # no conformance test takes longer, whatever the back end does
GRACE_S: Final = 5.0  # for threads that are ending
_COLLECTED = pytest.StashKey[Counter[type[Conformance]]]()
_UNUSABLE = pytest.StashKey[dict[type[Conformance], str]]()  # why; their remaining tests are not run
_THREADS = pytest.StashKey[set[threading.Thread]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of docs/backends.md, except those whose name the project under test already uses."""
    groups = (parser._anonymous, *parser._groups)  # pytest has no public way to list its options
    taken = {name for group in groups for option in group.options for name in option.names()}
    group = parser.getgroup("conformance", "conformance suites of fthsdp")
    for name, settings in OPTIONS.items():
        if name not in taken:
            group.addoption(name, dest=destination(name), **settings)


def pytest_configure(config: pytest.Config) -> None:
    """Refuse options that contradict each other, and a back end that cannot be loaded."""
    config.addinivalue_line("markers", "needs(*capabilities): only for back ends that declare all of them")
    config.addinivalue_line("markers", "quick: among the tests that take a minute together")
    config.addinivalue_line("markers", "randomised: draws its examples from the seed of its class")
    if given(config, "--certified") and given(config, "--conformance-xfails"):
        raise pytest.UsageError("--certified allows no expected failures: leave out --conformance-xfails")
    if folder := given(config, "--conformance-report"):
        try:
            folder.mkdir(parents=True, exist_ok=True)  # fail now, not after all tests have run
            if name := unrelated_file(folder):
                raise pytest.UsageError(
                    f"--conformance-report {folder} holds an unrelated {name}; name another folder"
                )
        except OSError as error:
            raise pytest.UsageError(f"--conformance-report {folder}: {error.strerror}") from None
    config.stash[_COLLECTED] = Counter()
    config.stash[_UNUSABLE] = {}
    config.pluginmanager.register(Recorder(config), "conformance-recorder")
    if name := given(config, "--backend"):
        try:
            suite = chosen(name)
        except ValueError as error:
            raise pytest.UsageError(f"--backend {error}") from None
        config.args = [f"{inspect.getfile(suite)}::{suite.__name__}"]


def pytest_unconfigure(config: pytest.Config) -> None:
    """End the processes that tests have left idle."""
    if POOL in config.stash:
        config.stash[POOL].close()


def pytest_pycollect_makeitem(collector: pytest.Collector, name: str, obj: object) -> pytest.Class | None:
    """Collect the class that --backend names, even if its name does not begin with "Test"."""
    wanted = (given(collector.config, "--backend") or "").rpartition(":")[2]
    if name != wanted or not (isinstance(obj, type) and issubclass(obj, Conformance)):
        return None
    found: pytest.Class = pytest.Class.from_parent(collector, name=name, obj=obj)
    return found


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Count each back end's tests before any is deselected, because --certified requires all of them."""
    report = yield
    if (suite := _suite(collector)) is not None:
        collector.config.stash[_COLLECTED][suite] = len(report.result)
    return report


def _suite(item: pytest.Item | pytest.Collector) -> type[Conformance] | None:
    found = getattr(item, "cls", None)
    return found if isinstance(found, type) and issubclass(found, Conformance) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give every conformance test a timeout, and mark expected failures."""
    own = [item for item in items if _suite(item) is not None]
    if own and not config.pluginmanager.hasplugin("timeout"):
        raise pytest.UsageError("conformance tests need pytest-timeout: pip install 'fthsdp[conformance]'")
    for item in own:
        if item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(BOUND_S))
    if path := given(config, "--conformance-xfails"):
        _expect_failures(own, path)


def _is_called(item: pytest.Item, name: str) -> bool:
    """Whether ``name`` selects the test ``item``. A name without parameters selects all its variants."""
    return any(f"::{full}".endswith(f"::{name}") for full in (item.nodeid, item.nodeid.partition("[")[0]))


def _expect_failures(items: list[pytest.Item], path: Path) -> None:
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except OSError as error:
        raise pytest.UsageError(f"--conformance-xfails {path}: {error.strerror}") from None
    for line in lines:
        name, _, reason = (part.strip() for part in line.partition("#"))
        if not name:
            continue
        meant = [item for item in items if _is_called(item, name)]
        if not meant:
            raise pytest.UsageError(f"{path}: no conformance test is called {name}; remove the line")
        for item in meant:
            item.add_marker(pytest.mark.xfail(reason=reason or "known to fail", strict=True))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that need undeclared capabilities, before any fixture is created."""
    suite = _suite(item)
    if suite is None:
        return
    if lacking := suite.lacks():
        pytest.skip(f"{NOT_RUN}this machine has no {lacking}")
    wanted = tuple(name for mark in item.iter_markers("needs") for name in mark.args)
    try:
        reason = missing(suite, wanted)
    except ValueError as error:
        pytest.fail(str(error), pytrace=False)
    if reason:
        pytest.skip(reason)
    if line := item.config.stash[_UNUSABLE].get(suite, ""):
        pytest.skip(f"{NOT_RUN}{line}")
    if line := explain.lacking_fixture(item, suite):
        item.config.stash[_UNUSABLE][suite] = line
        pytest.fail(line, pytrace=False)
    item.stash[_THREADS] = set(threading.enumerate())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Fail a test whose back end leaves threads running (guarantee 12)."""
    yield
    end = time.monotonic() + GRACE_S
    while _THREADS in item.stash and (left := set(threading.enumerate()) - item.stash[_THREADS]):
        if time.monotonic() > end:
            names = ", ".join(sorted(thread.name for thread in left))
            pytest.fail(f"the back end leaves threads behind: {names}", pytrace=False)
        time.sleep(0.01)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the back end and an explanation to the report. With --certified, most skips become failures."""
    report: pytest.TestReport = yield
    suite = _suite(item)
    if suite is not None:
        error = call.excinfo.value if call.excinfo else None
        if line := explain.misuse(report, error, suite):
            item.config.stash[_UNUSABLE][suite] = line
            report.longrepr = report.longrepr if explain.wants_traceback(item) else line
        elif report.failed and (text := explain.explained(item, report, error)):
            report.conformance_example = explain.brief(report, error)  # type: ignore[attr-defined]
            report.longrepr = text
        if isinstance(error, Broken):
            report.conformance_guarantee = error.guarantee  # type: ignore[attr-defined]
        certified = given(item.config, "--certified")
        if certified and report.skipped and not hasattr(report, "wasxfail"):
            if excuse(report) is None or reason_of(report).endswith(RUN_AGAIN):
                report.outcome, report.longrepr = "failed", f"--certified: {reason_of(report)}"
        report.conformance_scope = suite.SCOPE  # type: ignore[attr-defined]
        report.conformance_tests = item.config.stash[_COLLECTED][suite]  # type: ignore[attr-defined]
        report.conformance = suite.describe()  # type: ignore[attr-defined]
    return report
