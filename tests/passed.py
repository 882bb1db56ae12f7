"""A plugin of pytest by which ``.ci/full`` resumes within a part: ``-p tests.passed --outcomes=FILE``.

It appends a line to the file for each test that passes or fails, and does not run those that have passed.
A test that has failed stays failed, unless that was a timeout.
"""

from pathlib import Path

import pytest

from tests.timeouts import has_timed_out, pytest_runtest_makereport  # noqa: F401 (a hook)

EARLIER = "passed earlier"


def pytest_addoption(parser):
    parser.addoption("--outcomes", help="the file that remembers which tests have passed")


def pytest_configure(config):
    config.pluginmanager.register(Outcomes(Path(config.option.outcomes), hasattr(config, "workerinput")))


class Outcomes:
    def __init__(self, file, is_worker):
        self.file = file
        self.is_worker = is_worker
        self.earlier = set(file.read_text(encoding="utf-8").splitlines()) if file.exists() else set()
        self.called = set()  # the tests that have passed, unless their teardown fails
        self.failed = set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        if f"passed {item.nodeid}" in self.earlier:
            pytest.skip(EARLIER)
        if f"failed {item.nodeid}" in self.earlier:
            remedy = f"if the machine was the cause, delete its line from {self.file}"
            pytest.fail(f"it has failed earlier at this commit; {remedy}", pytrace=False)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report):
        if report.skipped and f"passed {report.nodeid}" in self.earlier:
            return EARLIER, "-", EARLIER.upper()
        return None

    def pytest_runtest_logreport(self, report):
        if self.is_worker:  # its controller gets the same report
            return
        if report.failed:
            self.failed.add(report.nodeid)
            self.append(f"{'timed out' if has_timed_out(report) else 'failed'} {report.nodeid}")
        elif report.when == "call" and report.passed:
            self.called.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self.called and report.nodeid not in self.failed:
            self.append(f"passed {report.nodeid}")

    def append(self, line):
        with self.file.open("a", encoding="utf-8") as file:
            print(line, file=file)
