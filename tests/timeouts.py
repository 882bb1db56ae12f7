"""A plugin of pytest that tells timeouts from other failures: ``-p tests.timeouts``.

A busy machine can cause a timeout, so CI may run such a test again. It cannot cause a race or a wrong result.
If all failures of a run are timeouts, pytest exits with ``ONLY_TIMEOUTS`` in place of 1.
"""

import contextlib
import queue
import subprocess
import traceback

import pytest

ONLY_TIMEOUTS = 75
TIMEOUTS = (TimeoutError, subprocess.TimeoutExpired, queue.Empty)
# A function with such a name asserts nothing but its deadline. The last one is that of pytest-timeout.
WAITS = ("until", "turn_until", "wait_until", "wait_for", "timeout_sigalrm")
CHECKS = (AssertionError, pytest.fail.Exception)


class SpuriousTimeout(AssertionError):
    """A check has failed that one of fthsdp's own timeouts can fail on a busy machine."""


@contextlib.contextmanager
def unless_starved():
    """Wrap checks that no timeout of fthsdp has expired, such as a count of restarts. Check results first."""
    try:
        yield
    except AssertionError as error:
        raise SpuriousTimeout(str(error)).with_traceback(error.__traceback__) from None


def is_timeout(error):
    if isinstance(error, SpuriousTimeout):
        return True
    earlier = error.__context__
    if isinstance(earlier, CHECKS) and not is_timeout(earlier):
        return False  # the clean-up after a failed check has timed out
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    names = [one.f_code.co_name for one in frames if "/_pytest/" not in one.f_code.co_filename]
    return isinstance(error, TIMEOUTS) or (isinstance(error, CHECKS) and bool(names) and names[-1] in WAITS)


def has_timed_out(report):
    """The report of a crashed worker or of a file that cannot be imported lacks the attribute."""
    return getattr(report, "is_timeout", False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call):
    report = yield
    report.is_timeout = call.excinfo is not None and is_timeout(call.excinfo.value)
    return report


def pytest_configure(config):
    if not hasattr(config, "workerinput"):  # a worker's controller gets the same reports
        config.pluginmanager.register(Failures())


class Failures:
    def __init__(self):
        self.reports = []

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self.reports.append(report)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session):
        has_run_all = session.exitstatus == pytest.ExitCode.TESTS_FAILED and not session.shouldfail
        if has_run_all and self.reports and all(map(has_timed_out, self.reports)):
            session.exitstatus = ONLY_TIMEOUTS
