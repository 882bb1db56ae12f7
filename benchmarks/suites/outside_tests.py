"""Runs torch's fault tolerance tests and torchft's manager tests on this project's all-reduces.

    pip install 'torch>=2.14' torchft-nightly parameterized expecttest 'opentelemetry-sdk==1.39.*'
    python -m benchmarks.suites.outside_tests PYTORCH/test/distributed/test_c10d_fault_tolerance.py report
    fthsdp conformance matrix report/report.json

The column "gloo" is each project's own process group. For the others ``SeamGroup`` takes its place.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import runpy
import tempfile
import time
import traceback
import unittest
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

from benchmarks.suites.seam_group import SeamGroup
from conformance.recorder import write
from conformance.results import Backend, Check, Outcome, Results, versions

CONTROL = "gloo"
BOUND_S = 120.0
NOT_OFFERED = {
    "send_recv": "an all-reduce has no send",
    "reused_uuid": "an all-reduce has round numbers in place of uuids",
    "native": "the test builds torch's gloo group itself",
}
Rank = Callable[[str, str], None]  # runs one rank of a test, given the back end and an empty folder


def torch_tests(file: Path) -> Iterator[tuple[str, list[Rank]]]:
    module = runpy.run_path(str(file))
    case = type("Case", (module["AbstractFaultToleranceTest"], module["TestCase"]), {"device_type": "cpu"})

    def run(name: str, rank: int, sums: str, folder: str) -> None:
        dist.Backend.register_backend("seam", lambda *given: SeamGroup(sums, rank), devices=["cpu"])
        test = case(name)
        test.rank, test.file_name = rank, f"{folder}/store"
        test.backend_name = CONTROL if sums == CONTROL else "seam"
        getattr(test, name)()
        test._store_barrier("end")

    for name in unittest.defaultTestLoader.getTestCaseNames(case):
        yield f"torch {name}", [partial(run, name, rank) for rank in range(3)]


def torchft_tests() -> Iterator[tuple[str, list[Rank]]]:
    """Run torchft's manager tests. Those of manager_test.py mock the process group, and are left out."""
    from torchft import manager_integ_test as module

    def run(name: str, sums: str, folder: str) -> None:
        replicas = itertools.count()
        if sums != CONTROL:
            module.ProcessGroupGloo = lambda: SeamGroup(sums, next(replicas))
        module.ManagerIntegTest(name).debug()

    for name in unittest.defaultTestLoader.getTestCaseNames(module.ManagerIntegTest):
        yield f"torchft {name}", [partial(run, name)]


def _child(rank: Rank, sums: str, folder: str, log: Path, pipe: Any) -> None:
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    try:
        rank(sums, folder)
        pipe.send(("passed", "" if sums == CONTROL else f"{SeamGroup.rounds_with_peers} sums with peers"))
    except unittest.SkipTest as reason:
        pipe.send(("not run", str(reason)))
    except Exception as error:
        traceback.print_exc()
        pipe.send(("failed", repr(error)[:200]))
    time.sleep(BOUND_S)  # until all ranks have reported


def outcome_of(ranks: list[Rank], sums: str, log: Path) -> tuple[Outcome, str]:
    """Fork a process for each rank: importing torch costs more than any of the tests."""
    fork, found = multiprocessing.get_context("fork"), []
    receiver, sender = fork.Pipe(duplex=False)
    with tempfile.TemporaryDirectory() as folder:
        processes = [fork.Process(target=_child, args=(rank, sums, folder, log, sender)) for rank in ranks]
        for process in processes:
            process.start()
        try:
            while len(found) < len(ranks) and all(outcome == "passed" for outcome, _ in found):
                found.append(receiver.recv() if receiver.poll(BOUND_S) else ("failed", "no result in time"))
        finally:
            for process in processes:
                process.kill()
                process.join()
    return max(found) if found[-1][0] == "passed" else found[-1]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("torch_tests", type=Path)
    parser.add_argument("report", type=Path)
    parser.add_argument("--sums", nargs="+", default=[CONTROL, "nccl", "ftar"], help="as in FTHSDP_SUMS")
    parser.add_argument("-k", default="", help="only tests whose name contains this")
    options, checks = parser.parse_args(), []
    if not options.torch_tests.is_file():
        parser.error(f"{options.torch_tests} is no file: take it from torch's repository")
    options.report.mkdir(parents=True, exist_ok=True)
    tests = [one for one in (*torch_tests(options.torch_tests), *torchft_tests()) if options.k in one[0]]
    backends = [Backend(sums, "torch and torchft") for sums in options.sums]
    for (name, ranks), sums in itertools.product(tests, options.sums):
        why = next((why for part, why in NOT_OFFERED.items() if part in name and sums != CONTROL), "")
        began = time.monotonic()
        outcome, why = ("does not apply", why) if why else outcome_of(ranks, sums, options.report / "log")
        checks.append(Check(name, sums, None, outcome, round(time.monotonic() - began, 3), why))
        print(f"{name} on {sums}: {outcome} {why}", flush=True)
        write(Results(backends, checks, versions=versions()), options.report)
    return int(any(check.outcome == "failed" for check in checks))


if __name__ == "__main__":
    raise SystemExit(main())
