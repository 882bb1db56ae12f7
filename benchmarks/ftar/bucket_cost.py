"""Measures the CPU time that a gradient bucket costs FTAR's threads, under CUDA torch on the stand-in driver
of tests/cuda. Buckets are tiny, and become ready one by one, as under FSDP.

.venv-cuda/bin/python -m benchmarks.ftar.bucket_cost [OTHER_CHECKOUT]
"""

from __future__ import annotations

import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path

BUCKETS, BUCKET_BYTES, ROUNDS = 32, 256, 15
LAYER_S = 0.02  # of the backward pass, between two buckets
THREADS = ("ft-sums", "ftar-launch", "ftar-loop")


def cpu_ns() -> list[int]:
    """Return the CPU time of each of ``THREADS``."""
    names = {str(thread.native_id): thread.name.partition("_")[0] for thread in threading.enumerate()}
    used = {}
    for task in Path("/proc/self/task").iterdir():
        try:
            name = names.get(task.name) or (task / "comm").read_text(encoding="utf-8").strip()
            used[name] = int((task / "schedstat").read_bytes().split()[0])
        except OSError:  # a thread of the stand-in has ended
            continue
    return [used[name] for name in THREADS]


def member(index: int, other: Connection) -> None:
    import torch

    from ftruntime.driver.device.gradient_blocks import weighted
    from ftruntime.ftar import backends
    from ftruntime.protocol.config import Ftar, JobConfig
    from ftruntime.protocol.ids import MemberId
    from ftruntime.seams import Summing
    from ftruntime.train.model.accelerator import OnDevice

    members = (MemberId(0, 1), MemberId(1, 1))
    sizes = (BUCKET_BYTES,) * BUCKETS
    gpu = OnDevice(torch.device("cuda:0"))
    grads, sums = ([gpu.take(size) for size in sizes] for _ in range(2))
    scaled = weighted(grads, dict.fromkeys(range(BUCKETS), 2.0), sums)
    config = JobConfig(replicas=1, ftar=Ftar(sizes, 1 << 16, sums="ftar"))
    make = backends.chosen(config, "float32", "127.0.0.1", gpu.device)
    thread = ThreadPoolExecutor(1, "ft-sums")
    back_end = thread.submit(gpu.summing, lambda: make(members[index])).result()
    other.send(back_end.card)
    thread.submit(back_end.meet, members[1 - index], other.recv()).result()
    rounds = []
    for round in range(1, ROUNDS + 1):
        events: list[torch.Event] = []
        news = threading.Event()
        before = cpu_ns()
        wanted = Summing(round, members, sizes, scaled, sums, events=events, begins=gpu.mark(), news=news)
        summed = thread.submit(back_end.all_reduce, wanted)
        for _ in sizes:
            time.sleep(LAYER_S - time.monotonic() % LAYER_S)  # the same moment at both members
            events.append(gpu.mark())
            news.set()
        summed.result()
        rounds.append([(now - then) / BUCKETS / 1e3 for then, now in zip(before, cpu_ns(), strict=True)])
    if index == 0:
        medians = map(statistics.median, zip(*rounds, strict=True))
        print(", ".join(f"{name} {us:.0f}" for name, us in zip(THREADS, medians, strict=True)), flush=True)
    other.send(None)
    other.recv()
    os._exit(0)


def main() -> None:
    from tests.cuda.stand_in import build

    with tempfile.TemporaryDirectory() as folder:
        stand_in = os.environ | build(Path(folder))
        for checkout in (Path(__file__).parents[2], *map(Path, sys.argv[1:])):
            print(f"microseconds of CPU for a bucket in {checkout}:", flush=True)
            variables = stand_in | {"PYTHONPATH": str(checkout.absolute())}
            subprocess.run([sys.executable, __file__, "--members"], cwd=folder, env=variables, check=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["--members"]:
        ends = multiprocessing.Pipe()
        own = int(os.fork() == 0)
        ends[1 - own].close()
        member(own, ends[own])
    main()
