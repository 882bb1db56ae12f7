"""Measures how long a thread that launches operators waits while another saves. It needs two idle cores.

python -m benchmarks.training.save_gil
"""

from __future__ import annotations

import tempfile
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from ftruntime.train.checkpoints.tensor_files import TensorWriter

TURNS = 5
WRITERS: dict[str, Callable[[Path], Any]] = {
    "fthsdp": lambda folder: TensorWriter(folder, 0),
    "dcp.save": dcp.FileSystemWriter,
}


def beside(work: Callable[[], object], writer: str, state: dict[str, torch.Tensor]) -> tuple[float, float]:
    """Repeat ``work`` during a save. Return for how long it has not run, and the save's time, in s/GB."""
    gigabytes = sum(tensor.nbytes for tensor in state.values()) / 1e9
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as thread:
        began_s, worked_s = time.perf_counter(), time.thread_time()
        saving = thread.submit(dcp.save, state, storage_writer=WRITERS[writer](Path(folder)), no_dist=True)
        while not saving.done():
            work()
        took_s, worked_s = time.perf_counter() - began_s, time.thread_time() - worked_s
        saving.result()
    return (took_s - worked_s) / gigabytes, took_s / gigabytes


def main() -> None:
    warnings.filterwarnings("ignore", "torch.distributed is")
    torch.set_num_threads(1)
    state = {str(number): torch.rand(4 << 20) for number in range(15)}
    small = torch.zeros(8)
    works: dict[str, Callable[[], object]] = {"operators": small.neg_, "pure Python": lambda: sum(range(50))}
    for name, work in works.items():
        turns = [{writer: beside(work, writer, state) for writer in WRITERS} for _ in range(TURNS)]
        for writer in WRITERS:
            waited, took = map(median, zip(*(turn[writer] for turn in turns), strict=True))
            print(f"{name} beside {writer}: waits {waited:.3f} s/GB, and the save takes {took:.2f} s/GB")


if __name__ == "__main__":
    main()
