"""The GPU back ends under a CUDA build of torch, on a stand-in for the driver (docs/ftar.md)."""

import itertools
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from ftruntime.ftar.device import flags

HERE = Path(__file__).parent
PATIENCE_S = 400
pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_time,
    pytest.mark.skipif(
        not (torch.version.cuda or "").startswith("13."), reason="needs a CUDA 13 build: .ci/cuda"
    ),
]


@pytest.fixture(scope="module")
def stand_in(tmp_path_factory):
    """The variables under which a process uses the stand-in."""
    folder = tmp_path_factory.mktemp("stand_in")
    words = [
        f"-D{name}={getattr(flags, name)}" for name in ("TAIL", "ABORT", "HEADS", "LINE", "FIELDS", "UNIT")
    ]
    compiler = ["cc", "-O1", "-shared", "-fPIC"]
    driver = folder / "libcuda.so.1"
    subprocess.run(
        [*compiler, *words, f"-Wl,-soname,{driver.name}", "-o", driver, *HERE.glob("*.c")], check=True
    )
    nvml = [*compiler, "-x", "c", "-o", folder / "libnvidia-ml.so.1", "-"]
    subprocess.run(nvml, input=b"int nvmlErrorString;", check=True)
    return {
        "LD_PRELOAD": str(driver),
        "LD_LIBRARY_PATH": str(folder),
        "TRITON_LIBCUDA_PATH": str(folder),
        "TRITON_CACHE_DIR": str(folder / "triton"),
        "TRITON_INTERPRET": "0",
        "UCX_MEM_CUDA_HOOK_MODE": "none",
        "UCX_MEMTYPE_CACHE": "n",
    }


def phases(output):
    """How many replicas trained, for each stretch of steps since both first did."""
    counts = "".join(count for count, _ in itertools.groupby(re.findall(r"step \d+ had (\d)", output)))
    return counts.lstrip("1")


def output_of_a_job(folder, ranks, variables):
    """Run job.py until replica 0 trains alone for the second time, and return all that the job printed."""
    (folder / "nics/mlx5_0").mkdir(parents=True)
    sizes = ["--replicas", "2", "--ranks", str(ranks)]
    command = [sys.executable, "-m", "fthsdp", "launch", *sizes, "--", HERE / "job.py"]
    environment = {
        **os.environ,
        **variables,
        "FTHSDP_NOTICE_SECONDS": "0",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE.parents[1]), os.environ.get("PYTHONPATH")])),
    }
    log = folder / "output"
    with log.open("w") as output:
        launcher = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
    try:
        until = time.monotonic() + PATIENCE_S
        while phases(log.read_text()) != "2121":
            assert launcher.poll() is None and time.monotonic() < until, log.read_text()
            time.sleep(0.5)
        return log.read_text()
    finally:
        launcher.send_signal(signal.SIGTERM)
        launcher.wait()


@pytest.mark.parametrize(("sums", "ranks"), [("ftar", 2), ("nccl", 1)], ids=["ftar-fsdp", "nccl"])
def test_a_replica_trains_on_through_a_kill_and_a_hang_of_the_other(stand_in, tmp_path, sums, ranks):
    output = output_of_a_job(tmp_path, ranks, {**stand_in, "FTHSDP_SUMS": sums})
    assert re.search(r"recorded: .*nccl\w*:all_?reduce", output), "no hang could be examined"
    processes = re.findall(r"rank (\d)/(\d) is process (\d+), forked", output)
    assert sorted(replica for replica, _, _ in processes) == sorted("011" * ranks), output
    for replica, rank, process in processes:
        gpus = set(re.findall(rf"stand-in {process}: context on GPU (\d)", output))
        own = str(int(replica) * ranks + int(rank))
        assert gpus == {own}
    (survivor,) = (process for replica, rank, process in processes if replica == rank == "0")
    facts = re.findall(rf"stand-in {survivor}: (.*)", output)
    if sums == "nccl":
        assert "communicator aborted" in facts and "Watchdog" not in output
    else:
        assert "reduce-scatter among 2 ranks" in facts
        assert facts.count("module loaded") == 1, "a second one would wait for the running kernel"
        assert "flush with scope 100" in facts and "CUDA IPC" not in output
        assert re.search(r"WARNING: rank 0/0 \(cuda:0 of .*do NOT travel by RDMA", output)
