"""Looks for false failures: repeats the conformance suites on the back ends that are shipped.

    nice -n 19 python -m benchmarks.suites.false_failures --folder soak [--whole] [-k TestEtcd]
    python -m benchmarks.suites.false_failures --folder soak --show

A run is each test that is marked ``randomised``, with a seed of its own; fixtures, such as a store's server,
are made anew for each batch of runs. With --whole a run is every test, on fixtures of its own.

Tests are collected once, and batches run in forks of that process, several at once so that waits overlap.
The back end that has had the least CPU time goes next. Each result is appended to FOLDER/results.jsonl:
the same command continues after Ctrl-C. A run that has failed is not repeated, and its output is kept.
Runs without a verdict, as when a store has lost an answer, are replaced by up to a tenth more seeds.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import importlib
import json
import math
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from pathlib import Path

import pytest
from hypothesis import strategies

from conformance.examples import for_all
from conformance.recorder import reason_of
from conformance.suite import NOT_RUN

BATCH = {"randomised": 50, "whole": 5}
FILES = [
    "tests/stores/test_embedded.py", "tests/stores/test_etcd.py", "tests/stores/test_tcp.py",
    "tests/data/test_sources.py", "tests/ftar/test_conformance.py::TestFtarOfAJob",
    "tests/ftar/test_conformance.py::TestGloo", "tests/ftar/test_wires.py",
    "tests/emulator/test_device_conformance.py", "tests/train/test_shelf_conformance.py",
    "tests/conformance/test_loaders.py",
]  # fmt: skip
PRELOAD = (
    "ftruntime.train.feeds",
    "ftruntime.train.checkpoints.dcp_storage",
    "torch._dynamo",
)  # fixtures import them late


def read_runs(folder: Path) -> dict[tuple[str, str], dict[int, str]]:
    """{(back end, kind): {seed: outcome}}. A run has passed when all of its tests have."""
    runs: dict[tuple[str, str], dict[int, str]] = defaultdict(dict)
    with contextlib.suppress(FileNotFoundError):
        for line in (folder / "results.jsonl").read_text().splitlines():
            name, kind, seed, outcome, _ = json.loads(line)
            if runs[name, kind].get(seed) != "failed":
                runs[name, kind][seed] = outcome
    return runs


def record(folder: Path, name: str, kind: str, seed: int, outcome: str, detail: str = "") -> None:
    with (folder / "results.jsonl").open("ab", buffering=0) as file:
        file.write(f"{json.dumps([name, kind, seed, outcome, detail])}\n".encode())


class Batch:
    """A pytest plugin in the forked process, which runs ``items`` with some seeds."""

    def __init__(self, folder: Path, kind: str, items: list[pytest.Function]) -> None:
        self._items, self._key = items, (folder, items[0].cls.__name__, kind)
        self._seeds: list[int] = []
        self._seed, self._good = 0, True

    def run(self, seeds: list[int]) -> bool:
        """Each test with all ``seeds`` on one set of fixtures. Stops at the first that does not pass."""
        self._seeds = seeds
        for item in self._items:
            self._seed = seeds[0]
            item.add_marker(pytest.mark.timeout(120 * len(seeds)), append=False)
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
            if not self._good:
                return False
        record(*self._key, seeds[-1], "passed")
        return True

    def pytest_pyfunc_call(self, pyfuncitem: pytest.Function) -> bool:
        arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
        for seed in self._seeds:
            pyfuncitem.instance.seed = self._seed = seed
            pyfuncitem.obj(**arguments)
            if "place" in arguments:
                arguments["place"].close()
            if pyfuncitem is self._items[-1] and seed != self._seeds[-1]:  # the last awaits the teardown
                record(*self._key, seed, "passed")
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        reason = reason_of(report) if report.skipped else ""
        if report.failed or (reason and "is not declared" not in reason):
            self._good = False
            detail = f"{report.nodeid}: {reason.removeprefix(NOT_RUN) or report.longreprtext}"
            record(*self._key, self._seed, "failed" if report.failed else "no verdict", detail)


class Soak:
    """A pytest plugin that replaces the loop over tests."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options, self._kind = options, "whole" if options.whole else "randomised"
        self._items: dict[str, list[pytest.Function]] = defaultdict(list)
        self._running: dict[int, tuple[str, list[int], str]] = {}  # by pid: back end, seeds, scratch folder
        self._cpu_s: Counter[str] = Counter()

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for item in session.items:
            of_a_suite = item.function.__module__.startswith("conformance.") and not item.cls.lacks()
            if of_a_suite and (self._options.whole or item.get_closest_marker("randomised")):
                self._items[item.cls.__name__].append(item)
        if session.testsfailed or not self._items:
            raise pytest.UsageError("no conformance tests to repeat: check the files and -k")
        for module in PRELOAD if "torch" in sys.modules else ():
            importlib.import_module(module)
        for_all(strategies.integers(), bool, 50, 0)  # at first use hypothesis scans all imported source
        gc.freeze()
        deadline = time.monotonic() + 60 * self._options.minutes
        try:
            while True:
                free = len(self._running) < self._options.at_once and time.monotonic() < deadline
                if free and (waiting := self._open_seeds()):
                    busy = Counter(name for name, _, _ in self._running.values())
                    name = min(waiting, key=lambda name: (busy[name], self._cpu_s[name]))
                    self._start(name, waiting[name][: BATCH[self._kind]])
                elif self._running:
                    self._wait()
                else:
                    return True
        finally:
            for pid in list(self._running):
                self._clean_up(pid)

    def _open_seeds(self) -> dict[str, list[int]]:
        options, runs = self._options, read_runs(self._options.folder)
        left = {}
        for name in self._items:
            done = runs[name, self._kind]
            spare = min(Counter(done.values())["no verdict"], options.runs // 10)
            left[name] = set(range(options.first_seed, options.first_seed + options.runs + spare)) - set(done)
        for name, seeds, _ in self._running.values():
            left[name] -= set(seeds)
        return {name: sorted(seeds) for name, seeds in left.items() if seeds}

    def _start(self, name: str, seeds: list[int]) -> None:
        scratch = tempfile.mkdtemp(prefix="soak-")
        if pid := os.fork():
            os.setpgid(pid, pid)
            self._running[pid] = name, seeds, scratch
            return
        try:
            os.environ["PYTEST_DEBUG_TEMPROOT"] = scratch
            batch = Batch(self._options.folder, self._kind, self._items[name])
            self._items[name][0].config.pluginmanager.register(batch)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # pytest's dots
            all(map(batch.run, [[seed] for seed in seeds] if self._options.whole else [seeds]))
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def _wait(self) -> None:
        pid, status, usage = os.wait3(0)
        name, seeds, _ = self._running[pid]
        self._clean_up(pid)
        self._cpu_s[name] += usage.ru_utime + usage.ru_stime
        folder = self._options.folder
        if status:
            seed = min(set(seeds) - read_runs(folder)[name, self._kind].keys(), default=seeds[-1])
            record(folder, name, self._kind, seed, "failed", f"the process ended with wait status {status}")
        counts = dict(Counter(read_runs(folder)[name, self._kind].values()))
        print(f"{time.strftime('%X')} {name}: {counts}, {self._cpu_s[name]:.0f} s of CPU", flush=True)

    def _clean_up(self, pid: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        shutil.rmtree(self._running.pop(pid)[2], ignore_errors=True)


def show(folder: Path) -> int:
    """Print the table. Returns the exit status."""
    runs = read_runs(folder)
    if not runs:
        print(f"{folder} has no results: give the --folder of a soak", file=sys.stderr)
        return 2
    print("| back end | randomised runs passed | whole runs passed | failed | no verdict |")
    print("|---|---|---|---|---|")
    for name in sorted({name for name, _ in runs}):
        drawn, whole = (Counter(runs[name, kind].values()) for kind in BATCH)
        cells = [drawn["passed"], whole["passed"], (drawn + whole)["failed"], (drawn + whole)["no verdict"]]
        print(f"| {name.removeprefix('Test')} | {' | '.join(map(str, cells))} |")
    return int(any("failed" in outcomes.values() for outcomes in runs.values()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("files", nargs="*", default=FILES)
    parser.add_argument("--folder", type=Path, default=Path("build/conformance-soak"))
    parser.add_argument("--show", action="store_true", help="only print the counts so far")
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--minutes", type=float, default=math.inf, help="after which no batch begins")
    parser.add_argument("--at-once", type=int, default=3, help="batches")
    parser.add_argument("--whole", action="store_true")
    parser.add_argument("-k", default="", help="as for pytest")
    options = parser.parse_args()
    if options.show:
        return show(options.folder)
    options.folder.mkdir(parents=True, exist_ok=True)
    os.environ.setdefault("TRITON_INTERPRET", "0")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    arguments = ["-qq", "--capture=sys", "-p", "no:cacheprovider", "-k", options.k, *options.files]
    status = pytest.main(["--disable-warnings", *arguments], [Soak(options)])
    return show(options.folder) or int(status)


if __name__ == "__main__":
    raise SystemExit(main())
