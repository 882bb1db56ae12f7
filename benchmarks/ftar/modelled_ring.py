"""Predicts how much of a NIC's rate FTAR reaches on a GPU. The hardware is MODELLED: none has been measured.

python -m benchmarks.ftar.modelled_ring
"""

import ctypes
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.pages import markdown, write_measured
from emulator.forecast.sizes import hidden_seconds
from emulator.gpu.timing.ring import bucket_seconds
from ftruntime.ftar.device import flags
from ftruntime.ftar.device.engine import TILE_BYTES, operations
from ftruntime.ftar.native import loop
from ftruntime.protocol.config import Ftar
from ftruntime.protocol.geometry import Geometry, geometry
from ftruntime.rank_memory import most_chunk_bytes
from ftruntime.system.native import build_library

GRADIENT_BYTES = 4 * 10**9  # of a rank: 8B parameters on 8 GPUs
JOBS = ((4, 109 * 10**6), (4, 25 << 20), (12, 109 * 10**6))  # replicas, and the bytes of a bucket
LATENCIES_US = (5, 60)  # between neighbouring hosts, and between buildings
STEPS = ((10, 8), (1, 1), (1, 8))  # seconds, and microbatches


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
    sent_bytes = sum(buckets) * shape.steps / replicas
    return sent_bytes / (1e6 * round_seconds(shape, hardware)) / hardware.nic_bytes_per_us


def round_seconds(shape: Geometry, hardware: Hardware) -> float:
    """Return how long the modelled ring takes for the buckets of ``shape``, which are all ready."""
    blocks = flags.BLOCKS if shape.pipelined else 2
    setups = [_setup(shape, index, blocks) for index in range(shape.members)]
    round_us = _library().round_us
    round_us.restype = ctypes.c_double
    took_us: float = round_us(
        np.array(hardware, np.float64).tobytes(),
        np.array(setups, np.int64).tobytes(),
        b"".join(loop.chunk_table(shape, index) for index in range(shape.members)),
        operations(shape)[0],
        shape.pipelined,
    )
    return took_us / 1e6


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


@cache
def _library() -> ctypes.CDLL:
    native = Path(loop.__file__).parent
    options = [f"-DFTAR_{name}={getattr(flags, name)}" for name in loop.CONSTANTS]
    options += [f"-DFTAR_TILE_BYTES={TILE_BYTES}", f"-I{native}"]
    headers = "".join(file.read_text(encoding="utf-8") for file in sorted(native.glob("*.h")))
    return ctypes.CDLL(str(build_library(Path(__file__).with_suffix(".cpp"), options, key=headers)))


def _rates_row(replicas: int, bucket_bytes: int, near: float, far: float) -> list[str]:
    slow_kernel = share_of_line_rate(replicas, bucket_bytes, Hardware(overlaps=False))
    unpipelined = share_of_line_rate(replicas, bucket_bytes, Hardware(), as_on_cpus=True)
    shares = (near, far, slow_kernel, unpipelined)
    return [str(replicas), f"{bucket_bytes / 1e6:.0f}", *(f"{share:.0%}" for share in shares)]


def _hidden_row(replicas: int, bucket_bytes: int, latency_us: float, share: float) -> list[str]:
    buckets = GRADIENT_BYTES // bucket_bytes
    byte_s = 1e-6 / Hardware().nic_bytes_per_us
    whole_s = 2 * (replicas - 1) / replicas * buckets * bucket_bytes * byte_s / share
    formula_s = buckets * bucket_seconds(bucket_bytes, replicas, byte_s, latency_us / 1e6, Ftar())
    hidden = [hidden_seconds(whole_s, *step, buckets) / whole_s for step in STEPS]
    times = [f"{latency_us:g}", f"{1e3 * whole_s:.0f}", f"{1e3 * formula_s:.0f}"]
    return [str(replicas), f"{bucket_bytes / 1e6:.0f}", *times, *(f"{each:.0%}" for each in hidden)]


def main() -> None:
    rates, hidden = [], []
    for job in JOBS:
        shares = {us: share_of_line_rate(*job, Hardware(latency_us=us)) for us in LATENCIES_US}
        rates.append(_rates_row(*job, *shares.values()))
        hidden += [_hidden_row(*job, us, share) for us, share in shares.items()]
    ring = ["replicas", "bucket, MB"]
    kinds = [*(f"{us} µs" for us in LATENCIES_US), "5 µs, slow kernel", "5 µs, without pipelining"]
    steps = [f"hidden: {seconds} s in {microbatches}" for seconds, microbatches in STEPS]
    tables = {
        "modelled": markdown([*ring, *kinds], rates),
        "hidden": markdown([*ring, "latency, µs", "all-reduce, ms", "formula, ms", *steps], hidden),
    }
    for marker, table in tables.items():
        print(table, end="\n\n")
        write_measured(Path(__file__).with_name("README.md"), table, marker)


if __name__ == "__main__":
    main()
