"""Appends the arcs that a process executes to its log, while it runs. This is also a plugin of pytest.

coverage saves its data at a process's exit, but faults end most processes of a job with SIGKILL.

PYTEST_DONT_REWRITE
"""

import _thread
import ctypes
import json
import os
import re
import sys
import threading
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import coverage

LOGS_VARIABLE: Final = "EXECUTED_LOGS"
ROOT: Final = Path(__file__).resolve().parents[3]
EVERY_S: Final = 0.2
JOB_FOLDER: Final = re.compile(r"fthsdp-job-(\w+)-")  # as ``WholeJobs`` names it
_LIBC: Final = ctypes.CDLL(None)  # a job's probe would take a file that Python opens for one of the script's


class Recorder:
    """Writes lines of JSON: the test, whether it has faults, the process, its CPU seconds, and new arcs."""

    def __init__(self) -> None:
        self._tracer: Any = None
        self._written: dict[str, set[tuple[int, int]]] = {}
        self._test: tuple[str, bool] | None = None
        self._began_s = 0.0
        self._has_thread = False
        self._name = f"{os.getpid()}-{time.time_ns()}"

    def _start(self) -> None:
        self._tracer = coverage.Coverage(None, branch=True, include=f"{ROOT}/ftruntime/*", config_file=False)
        self._tracer.set_option("run:core", "sysmon")  # the other cores keep their arcs in another form
        self._tracer.start()

    def enter_fork(self) -> None:
        """Trace a fork that belongs to a whole job. It inherits what its ancestors have written."""
        self._has_thread, self._began_s = False, 0.0
        self._name = f"{os.getpid()}-{time.time_ns()}"
        if self._tracer is None and (settings := os.environ.get("FTHSDP_CRASHTEST")):
            given = json.loads(Path(settings).read_bytes())
            if found := JOB_FOLDER.search(given["work"]):
                self._test = found[1], bool(given["faults"])
                self._start()
                self._hook()

    def _hook(self) -> None:
        """Write before each exit, and regularly once a process has threads. Before that it may still fork."""
        start, leave = threading.Thread.start, os._exit

        def starting(thread: threading.Thread) -> None:
            if not self._has_thread:
                self._has_thread = True
                _thread.start_new_thread(self._write_regularly, ())
            start(thread)

        def leaving(status: int) -> None:
            self.write()
            leave(status)

        threading.Thread.start = starting  # type: ignore[method-assign, assignment]
        vars(os)["_exit"] = leaving

    def _write_regularly(self) -> None:
        while True:
            time.sleep(EVERY_S)
            self.write()

    def write(self) -> None:
        if self._test is None:
            return
        new = {}
        for file, arcs in self._tracer._collector.data.copy().items():
            if len(arcs) != len(written := self._written.setdefault(file, set())):
                new[file] = list(fresh := arcs.copy() - written)
                written |= fresh
        line = (
            json.dumps([*self._test, self._name, time.process_time() - self._began_s, new]).encode() + b"\n"
        )
        log = f"{os.environ[LOGS_VARIABLE]}/{self._name}"
        descriptor = _LIBC.open(log.encode(), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        _LIBC.write(descriptor, line, len(line))
        _LIBC.close(descriptor)

    def testing(self, test: str) -> Generator[None, Any, Any]:
        """Trace a test that runs in pytest's own process. The back ends' suites inject faults themselves."""
        if self._tracer is None:
            self._start()
        for arcs in self._tracer._collector.data.values():
            arcs.clear()
        sys.monitoring.restart_events()  # coverage asks only once for each arc
        self._written, self._test, self._began_s = {}, (test, True), time.process_time()
        try:
            return (yield)
        finally:
            self.write()
            self._test = None


RECORDER: Final = Recorder()


def pytest_runtest_protocol(item: Any) -> Generator[None, Any, Any]:
    if "job_name" in item.fixturenames:
        return (yield)
    return (yield from RECORDER.testing(item.nodeid))


vars(pytest_runtest_protocol)["pytest_impl"] = {"wrapper": True}  # without importing pytest into each job
