"""Compares the model that chooses FTAR's chunk and slot sizes with the emulated network."""

from functools import cache

import pytest

from benchmarks.ftar.ring_sizes import Link, nic, seconds
from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.geometry import geometry

from .whole_job import run

MEMBERS, MIB = 4, 1 << 20
FAR = Link(
    nic(Tier.REGION).latency_s, nic(Tier.REGION).byte_s, 0.0
)  # emulated members handle chunks in no time


@cache
def emulated(bucket, chunk, slots):
    """Seconds from one update to the next, once congestion windows are open."""
    ran = run(
        replicas=MEMBERS, ranks_per_replica=1, steps=9, step_seconds=1.0, bucket_mib=bucket, chunk_mib=chunk,
        slots=slots,
    )  # fmt: skip
    times = [entry[1] for entry in ran.of("applied") if entry[2] == 0]
    return times[-1] - times[-2]


def modelled(bucket, chunk, slots):
    return seconds(geometry((bucket * MIB,), MEMBERS, chunk * MIB, slots), FAR)


@pytest.mark.parametrize(("bucket", "chunk", "slots"), [(96, 8, 8), (96, 8, 2), (96, 2, 4), (500, 8, 8)])
def test_an_emulated_ring_takes_as_long_as_the_sizing_model_predicts(bucket, chunk, slots):
    """What is not FTAR (compute, vote, commit) is taken from a job with one small bucket. An emulated ack
    waits behind the chunks of its nic, which the model leaves out: hence the tenth."""
    rest = emulated(1, 1, 8) - modelled(1, 1, 8)
    expected = modelled(bucket, chunk, slots)
    assert emulated(bucket, chunk, slots) - rest == pytest.approx(expected, rel=0.1)
