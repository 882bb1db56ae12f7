"""Records the CPU time of tests, and orders them by it when several workers of pytest-xdist share the suite.

With ``--dist worksteal`` each worker begins with a block of the tests, and who has finished takes half of
what another one has left. What takes long must not be left for the end, when nothing is left to do beside it.
"""

import contextlib
import json
import os
from collections import Counter
from itertools import groupby, islice
from pathlib import Path

import psutil
import pytest

RECORD = Path(__file__).with_name("cpu_seconds.json")
LONG_S = 0.5  # a file whose tests take this long on average comes first, and such a quick test is recorded


def function_of(nodeid):
    """Parameters are left out, so that a new or reworded one keeps the record of its function."""
    return nodeid.partition("[")[0]


def recorded():
    """Return the mean CPU seconds of a test by its function."""
    return json.loads(RECORD.read_text(encoding="utf-8"))


def used_seconds():
    """Return the CPU time of this process and its descendants. Fork servers outlive the tests that use them,
    so living descendants count too. Those that were orphaned are missed."""
    seconds = sum(os.times()[:4])
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            seconds += sum(child.cpu_times()[:4])
    return seconds


class CpuRecorder:
    """The plugin behind ``--record-cpu``. A shared fixture counts for the test that first needs it."""

    def __init__(self):
        self.seconds, self.counts, self.slow = Counter(), Counter(), set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        self.before = used_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "call" and report.passed:
            report.cpu_seconds = max(0.0, used_seconds() - self.before)
        return report

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "cpu_seconds"):
            function = function_of(report.nodeid)
            self.seconds[function] += report.cpu_seconds
            self.counts[function] += 1
            if "slow" in report.keywords:
                self.slow.add(function)

    def pytest_sessionfinish(self, session):
        if hasattr(session.config, "workerinput"):
            return
        record = {name: seconds for name, seconds in recorded().items() if name not in self.counts}
        for name, count in self.counts.items():
            if (mean := round(self.seconds[name] / count, 1)) >= LONG_S or name in self.slow:
                record[name] = mean
        RECORD.write_text(json.dumps(record, indent=0, sort_keys=True) + "\n", encoding="utf-8")


def dealt(items, workers, seconds):
    """Return ``items`` such that each of ``workers`` equal blocks begins with its share of the long files."""

    def cost(file):
        return sum(seconds.get(function_of(item.nodeid), 0.0) for item in file)

    files = [list(group) for _, group in groupby(items, key=lambda item: item.path)]
    long = sorted((file for file in files if cost(file) >= LONG_S * len(file)), key=cost, reverse=True)
    quick = iter([item for file in files if cost(file) < LONG_S * len(file) for item in file])
    found = []
    for worker in range(workers):
        block = [item for file in long[worker::workers] for item in file]
        size = (len(items) - len(found)) // (workers - worker)
        found += [*block, *islice(quick, max(0, size - len(block)))]
    return [*found, *quick]
