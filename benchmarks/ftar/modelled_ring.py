"""Predicts how much of a NIC's rate FTAR reaches on a GPU. The hardware is MODELLED: none has been measured.

python -m benchmarks.ftar.modelled_ring
"""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.pages import write_measured
from ftruntime.ftar.device import flags
from ftruntime.ftar.device.engine import TILE_BYTES, operations
from ftruntime.ftar.native import loop
from ftruntime.native import build_library
from ftruntime.protocol.config import Ftar
from ftruntime.protocol.geometry import Geometry, geometry
from ftruntime.rank_memory import most_chunk_bytes

GRADIENT_BYTES = 4 * 10**9  # of a rank: 8B parameters on 8 GPUs
JOBS = ((4, 109 * 10**6), (4, 25 << 20), (12, 109 * 10**6))  # replicas, and the bytes of a bucket


class Hardware(NamedTuple):
    """Assumed figures for an H100 with a NIC of 400 Gbit/s."""

    nic_bytes_per_us: float = 48_500
    latency_us: float = 5  # one way
    block_bytes_per_us: float = 112_000  # 64 bytes a clock at 1.75 GHz, in each direction
    load_us: float = 0.8
    operation_us: float = 6  # for the flags and fences of a chunk
    launch_us: float = 10  # between the kernels of two buckets
    overlaps: bool = True  # whether a block's waits, loads and stores overlap, or add up


def share_of_line_rate(
    replicas: int, bucket_bytes: int, hardware: Hardware, as_on_cpus: bool = False
) -> float:
    """Model a round whose buckets are all ready. ``as_on_cpus`` takes a CPU's chunks and sleeps, and two
    blocks."""
    buckets = (bucket_bytes,) * (GRADIENT_BYTES // bucket_bytes)
    slots = Ftar().slots
    chunk_bytes = min(Ftar().chunk_bytes, most_chunk_bytes(sum(buckets), slots))
    shape = geometry(buckets, replicas, chunk_bytes, slots, pipelined=not as_on_cpus)
    setups = [_setup(shape, index, 2 if as_on_cpus else flags.BLOCKS) for index in range(replicas)]
    round_us = _library().round_us
    round_us.restype = ctypes.c_double
    took_us: float = round_us(
        np.array(hardware, np.float64).tobytes(),
        np.array(setups, np.int64).tobytes(),
        b"".join(loop.chunk_table(shape, index) for index in range(replicas)),
        operations(shape)[0],
        not as_on_cpus,
    )
    return sum(buckets) * shape.steps / replicas / took_us / hardware.nic_bytes_per_us


def _setup(shape: Geometry, index: int, blocks: int) -> loop.Setup:
    return loop.Setup(*[0] * len(loop.Setup._fields))._replace(
        round=1,
        members=shape.members,
        chunks=shape.total,
        buckets=len(shape.buckets),
        contributing=True,
        replica=index,
        left_replica=(index - 1) % shape.members,
        right_replica=(index + 1) % shape.members,
        slots=shape.slots,
        window=shape.slots,
        chunk_bytes=shape.chunk_bytes,
        item_bytes=4,
        blocks=blocks,
    )


def _library() -> ctypes.CDLL:
    native = Path(loop.__file__).parent
    options = [f"-DFTAR_{name}={getattr(flags, name)}" for name in loop.CONSTANTS]
    options += [f"-DFTAR_TILE_BYTES={TILE_BYTES}", f"-I{native}"]
    headers = "".join(file.read_text(encoding="utf-8") for file in sorted(native.glob("*.h")))
    return ctypes.CDLL(str(build_library(Path(__file__).with_suffix(".cpp"), options, key=headers)))


def main() -> None:
    lines = [
        "| replicas | bucket, MB | FTAR | with a slow kernel | with 15 µs of latency | without pipelining |",
        "|---|---|---|---|---|---|",
    ]
    for job in JOBS:
        kinds = (Hardware(), Hardware(overlaps=False), Hardware(latency_us=15))
        shares = [share_of_line_rate(*job, hardware) for hardware in kinds]
        shares.append(share_of_line_rate(*job, Hardware(), as_on_cpus=True))
        lines.append(f"| {job[0]} | {job[1] / 1e6:.0f} | {' | '.join(f'{one:.0%}' for one in shares)} |")
    print("Modelled share of the line rate:", *lines, sep="\n")
    write_measured(Path(__file__).with_name("README.md"), "\n".join(lines), "modelled")


if __name__ == "__main__":
    main()
