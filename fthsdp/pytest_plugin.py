"""The pytest plugin that is installed with fthsdp (entry point ``pytest11``).

pytest imports this module in every run of every project in the environment, so it must not disturb them.
It imports no torch and none of the top-level packages whose names a project may use itself, such as
``conformance`` or ``emulator``, and it reserves no option. Its fixtures are ``crashtest`` and ``dry_run``.

The plugin of the conformance suites, ``conformance.plugin``, is loaded only when a run needs it:

- the command line has one of its options, and the project has no option of that name;
- a class that inherits a suite is collected;
- a worker of pytest-xdist reports a test of such a class.
"""

import os
import sys
import threading
from collections.abc import Generator, Iterator
from contextlib import closing, nullcontext
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from conformance.crashtest.fixture import CrashTester
    from conformance.crashtest.whole_jobs import WholeJobs
    from conformance.scale.dry_run import DryRun

_LOADING: Final = threading.RLock()  # pytest-xdist reads each worker's reports on a thread of its own
_SHOWING: Final = threading.Lock()  # a crash test runs its jobs on threads
_SUMMARY: Final = pytest.StashKey[dict[str, list[str]]]()  # lines by the name of their fixture
_WORKER_SUMMARY: Final = "fthsdp_summary"
DRY_RUN_HOOK: Final = "emulator.dry_run.rank"  # of the processes below ``fthsdp run``
SUITES_PLUGIN: Final = "conformance.plugin"
OPTIONS_WITH_VALUE: Final = ("--backend", "--conformance-xfails", "--conformance-report")
OPTIONS: Final = ("--certified", *OPTIONS_WITH_VALUE)
MARKERS: Final = ("needs", "quick", "randomised")


@pytest.hookimpl(wrapper=True)
def pytest_load_initial_conftests(
    early_config: pytest.Config, parser: pytest.Parser, args: list[str]
) -> Generator[None]:
    """Load the suites' plugin if one of its options is given, after the project has declared its own. In a
    dry run, load the plugin that judges its tests, before any ``conftest.py`` makes a tensor."""
    if "conformance" not in sys.modules:
        pytest.register_assert_rewrite("conformance")  # notes the name, and imports nothing
    if os.environ.get("FTHSDP_HOOK") == DRY_RUN_HOOK:
        from . import _mock_gpu_verdicts

        early_config.pluginmanager.register(_mock_gpu_verdicts)
        _mock_gpu_verdicts.begin()
    # pytest takes the value of an unknown option for a test path, and would look for conftest.py only there.
    values = {value for option, value in pairwise(args) if option in OPTIONS_WITH_VALUE}
    known = early_config.known_args_namespace
    known.file_or_dir = [path for path in known.file_or_dir if path not in values]
    yield
    if any(_is_our_option(word) for word in args):
        _, unknown = parser.parse_known_and_unknown_args(args)
        if any(_is_our_option(word) for word in unknown):
            _load_suites_plugin(early_config)


def pytest_configure(config: pytest.Config) -> None:
    """Declare the suites' markers, which ``--strict-markers`` demands before a test file imports a suite."""
    if not config.pluginmanager.has_plugin(SUITES_PLUGIN):
        for name in MARKERS:
            config.addinivalue_line("markers", f"{name}: used by the conformance suites of fthsdp")


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, obj: object) -> None:
    """Load the suites' plugin when a test file holds a class that inherits a suite."""
    if "conformance.suite" in sys.modules and issubclass(type(obj), type):
        if any(_is_suite_base(base) for base in getattr(obj, "__mro__", ())):
            _load_suites_plugin(collector.config)


@pytest.hookimpl(tryfirst=True)
def pytest_report_from_serializable(config: pytest.Config, data: dict[str, Any]) -> None:
    """Load the suites' plugin in the controller of pytest-xdist, which collects no tests itself."""
    if "conformance_scope" in data:
        _load_suites_plugin(config)


@pytest.fixture(scope="session")
def crashtest(pytestconfig: pytest.Config) -> Iterator[CrashTester]:
    """Inject faults, and compare with a run without any: ``crashtest("train.py", cases=20)``."""
    from conformance.crashtest.fixture import CrashTester

    with closing(CrashTester(partial(_show_progress, pytestconfig))) as tester:
        yield tester
    _add_summary(pytestconfig, "crashtest", tester.summary)


@pytest.fixture(scope="session")
def dry_run(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DryRun]:
    """Run a job on mock GPUs and nodes, and check the guarantees: ``dry_run("train.py", schedule)``."""
    from conformance.scale.dry_run import DryRun

    from ._dry_run_tally import tally

    folder = tmp_path_factory.mktemp("dry-run")
    yield DryRun(folder, partial(_show_progress, pytestconfig))
    _add_summary(pytestconfig, "dry run", list(tally(folder)))


@pytest.fixture(scope="session")
def _whole_jobs(pytestconfig: pytest.Config, crashtest: CrashTester) -> Iterator[WholeJobs]:
    """Run the conformance suite's whole jobs, which may not import the crash test themselves."""
    from conformance.crashtest.whole_jobs import WholeJobs

    stops_early = bool(pytestconfig.getoption("maxfail"))
    jobs = WholeJobs(crashtest.servers, partial(_show_progress, pytestconfig), stops_early)
    yield jobs
    _add_summary(pytestconfig, "whole jobs", list(jobs.summary()))


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take over the summary of a worker of pytest-xdist."""
    for title, lines in getattr(node, "workeroutput", {}).pop(_WORKER_SUMMARY, {}).items():
        _add_summary(node.config, title, lines)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Say on which devices the jobs ran, and what they have checked, which a passed test does not."""
    for title, lines in config.stash.get(_SUMMARY, {}).items():
        terminalreporter.section(title)
        terminalreporter.write_line("\n".join(lines))


def _show_progress(config: pytest.Config, line: str) -> None:
    """Print ``line`` past pytest's capture, since a search takes minutes. With ``-q`` it is captured."""
    capture = config.pluginmanager.get_plugin("capturemanager")
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if config.getoption("verbose", 0) < 0:
        print(line)
        return
    with _SHOWING, capture.global_and_fixture_disabled() if capture else nullcontext():
        if worker := getattr(config, "workerinput", None):  # pytest-xdist discards its standard output
            sys.stderr.write(f"[{worker['workerid']}] {line}\n")
            sys.stderr.flush()
        elif reporter is not None:
            reporter.write_line(f"  {line}")
            reporter.flush()


def _add_summary(config: pytest.Config, title: str, lines: list[str]) -> None:
    if lines:
        summary = config.stash.setdefault(_SUMMARY, {})
        summary.setdefault(title, []).extend(lines)
        getattr(config, "workeroutput", {})[_WORKER_SUMMARY] = summary


def _is_our_option(word: str) -> bool:
    return word.partition("=")[0] in OPTIONS


def _is_suite_base(cls: type) -> bool:
    """Return whether ``cls`` is fthsdp's ``conformance.suite.Conformance``, without importing that module.
    The attributes are checked too, since a project may have its own module of that name."""
    return cls.__module__ == "conformance.suite" and {"CAPABILITIES", "SEAMS"} <= vars(cls).keys()


def _load_suites_plugin(config: pytest.Config) -> None:
    """Load the suites' plugin, unless it is loaded already or blocked by ``-p no:conformance.plugin``."""
    with _LOADING:
        config.pluginmanager.import_plugin(SUITES_PLUGIN)
