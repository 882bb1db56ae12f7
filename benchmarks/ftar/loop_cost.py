"""Measures what a chunk of 16 bytes costs a member of FTAR's ring, in the native loop and in Python.

    python benchmarks/ftar/loop_cost.py

Two members run as threads of this process, alone and beside a thread that always holds the interpreter lock.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.ftar.ranks import engine_on, on_nixl
from fthsdp.doctor.ring import in_background
from ftruntime.ftar import Communicator, NativeLoop
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing
from tests.ftar.memory_wire import MemoryWire, Net

MEMBERS = (MemberId(0, 1), MemberId(1, 1))
CHUNK_BYTES = 16
SETTINGS = (("Python", "memory", 100), ("native", "memory", 50_000), ("native", "nixl", 10_000))
COLUMNS = ("elapsed", "CPU in all", "the loop's code", "transport calls", "empty polls", "other threads")


def member(loop: str, transport: str, net: Net, me: MemberId) -> Communicator:
    engine = engine_on("cpu", 8, CHUNK_BYTES, "float32")
    if transport == "nixl":
        return on_nixl(engine, me)
    wire = MemoryWire(net, me, engine.sent, engine.received)
    return Communicator(engine, wire, me, loop=NativeLoop.in_memory(me) if loop == "native" else None)


def costs_s(members: list[Communicator], round: int, chunks: int) -> list[float]:
    """Sum one round, and return the seconds of each of ``COLUMNS`` for one chunk at one member."""

    def in_loops_s() -> np.ndarray:
        return np.array([one.loop.costs() if one.loop else (0, 0, 0) for one in members]).mean(axis=0) / 1e9

    sizes = (CHUNK_BYTES * chunks,)
    zeros = torch.zeros(sizes, dtype=torch.uint8)
    rounds = [Summing(round, MEMBERS, sizes, [zeros], [zeros.clone()]) for _ in members]
    with ThreadPoolExecutor(len(members)) as threads:
        before = np.array([time.perf_counter(), time.process_time() / len(members), *in_loops_s()])
        list(threads.map(Communicator.all_reduce, members, rounds))
        after = np.array([time.perf_counter(), time.process_time() / len(members), *in_loops_s()])
    elapsed, cpu, code, transport, thread = (after - before) / chunks
    return [elapsed, cpu, code, transport, max(0.0, thread - code - transport), cpu - thread]


def hold_interpreter(stop: threading.Event) -> None:
    """Keep the interpreter lock for 5 ms at a time, as running Python code does, but without using a core."""
    while not stop.is_set():
        ctypes.PyDLL(None).usleep(5000)


def main() -> None:
    print("| loop | transport | interpreter |", " | ".join(COLUMNS), "|")
    for loop, transport, chunks in SETTINGS:
        net = Net()
        members = [member(loop, transport, net, me) for me in MEMBERS]
        for one, other in zip(members, reversed(members), strict=True):
            one.meet(other.me, other.card)
        rounds = iter(range(1, 100))
        costs_s(members, next(rounds), chunks)
        for interpreter, beside in (
            ("idle", contextlib.nullcontext()),
            ("busy", in_background(hold_interpreter)),
        ):
            with beside:
                turns = sorted(
                    costs_s(members, next(rounds), chunks) for _ in range(5 if loop == "native" else 1)
                )
            cells = (f"{1e6 * seconds:.1f}" for seconds in turns[len(turns) // 2])
            print(f"| {loop} | {transport} | {interpreter} |", " | ".join(cells), "|", flush=True)
        for one in members:
            one.close()


if __name__ == "__main__":
    main()
