"""Runs torch's own tests of ``torch.distributed`` with the back end ``nccl`` on two mock GPUs.

    python -m benchmarks.rehearsal.nccl_suite RESULTS.json [TEST ...]

They are ``torch.testing._internal.distributed.distributed_test``, and need ``pip install expecttest``. Each
test gets two forks of this process, because torch's own runner would import torch twice for each. Without
names, the tests that ``RESULTS.json`` lacks are run.
"""

import json
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
import unittest
import warnings
from collections import Counter
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from emulator.gpu import install

RANKS = 2
TIMEOUT_S = 600
COMPUTE_BYTES = 64 << 20  # the tests compare values


def run_rank(suite: Any, case: Any, name: str, rank: int, folder: Path) -> None:
    """Run one test as one rank, and write how it ended."""
    signal.alarm(TIMEOUT_S)
    test = case(name)
    test.rank = rank
    test.file_name = str(folder / "store")
    timeout = timedelta(seconds=suite.CUSTOM_PG_TIMEOUT.get(name, TIMEOUT_S // 2))
    try:
        dist.init_process_group("nccl", test.init_method, timeout, RANKS, rank)
        torch.manual_seed(0)
        getattr(case, name)(test)
        outcome = "passed"
    except unittest.SkipTest, SystemExit:  # torch's decorators skip with an exit status
        outcome = "skipped"
    except Exception as error:
        traceback.print_exc()
        outcome = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
    (folder / f"partial-{rank}").write_text(outcome)
    (folder / f"partial-{rank}").rename(folder / f"outcome-{rank}")
    if outcome == "passed":  # the other rank may still need this one
        test._barrier(wait_for=RANKS)


def run_test(suite: Any, case: Any, name: str) -> str:
    if getattr(getattr(case, name), "__unittest_skip__", False):
        return "skipped"
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        os.environ["TEMP_DIR"] = temporary
        for part in ("barrier", "test_dir", "init_dir"):
            (folder / part).mkdir()
        fork = multiprocessing.get_context("fork")
        ranks = [
            fork.Process(target=run_rank, args=(suite, case, name, rank, folder)) for rank in range(RANKS)
        ]
        for process in ranks:
            process.start()
        outcomes = []
        for rank, process in enumerate(ranks):
            file = folder / f"outcome-{rank}"
            while process.exitcode is None and not file.exists():
                process.join(0.05)
            outcomes.append(
                file.read_text() if file.exists() else f"ended by signal {-(process.exitcode or 0)}"
            )
        for process in ranks:
            process.kill()
            process.join()
    return next((outcome for outcome in outcomes if outcome != "passed"), "passed")


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    warnings.simplefilter("ignore")
    os.environ.update(BACKEND="nccl", WORLD_SIZE=str(RANKS), GLOO_SOCKET_IFNAME="lo", MASTER_ADDR="127.0.0.1")
    torch.set_num_threads(1)
    machine = install(f"h100:{RANKS}", compute_bytes=COMPUTE_BYTES, eager=True)
    suite = import_module("torch.testing._internal.distributed.distributed_test")
    vars(suite)["HAS_TORCHVISION"] = False  # three tests would add a ResNet-50, too slow for a CPU
    machine.user_pid = 0  # the import has used CUDA, which its forks could then not
    case = type("Nccl", (suite.TestDistBackend, suite.DistributedTest._DistTestBase), {})
    file = Path(sys.argv[1])
    results = json.loads(file.read_bytes()) if file.exists() else {}
    for name in sys.argv[2:] or [
        name for name in dir(case) if name.startswith("test_") and name not in results
    ]:
        results[name] = run_test(suite, case, name)
        file.write_text(json.dumps(results, indent=1))
    failed = {name: outcome for name, outcome in results.items() if outcome not in ("passed", "skipped")}
    for name, outcome in failed.items():
        print(f"{name}: {outcome}")
    print(dict(Counter("failed" if name in failed else outcome for name, outcome in results.items())))


if __name__ == "__main__":
    main()
