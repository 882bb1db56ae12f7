"""The chunks with which a GPU's kernel and its NIC work at the same time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.ftar.modelled_ring import JOBS, Hardware, share_of_line_rate
from conformance.allreduce import Ring
from ftruntime.ftar import Communicator, Engine, NativeLoop, communicator
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.protocol.geometry import Geometry

from .memory_wire import MemoryWire, Net


@given(st.integers(0, 1 << 26), st.integers(1, 13), st.integers(1 << 12, 1 << 19), st.integers(1, 9))
def test_pipelined_chunks_cover_their_bucket_and_fit_a_slot(size, members, slot_units, slots):
    shape = Geometry((size,), members, 16 * slot_units, slots, pipelined=True)
    covered = 0
    for partition in range(members):
        for chunk in range(shape.chunks_per_partition(0)):
            start, end = shape.byte_range(0, partition, chunk)
            assert start == covered <= end <= start + shape.chunk_bytes and (start % 16 == 0 or start == end)
            covered = end
    assert covered == size


@pytest.mark.parametrize("native", [False, True])
def test_both_loops_sum_pipelined_chunks(native, monkeypatch):
    monkeypatch.setattr(communicator, "geometry", lambda *sizes: Geometry(*sizes[:4], pipelined=True))
    net = Net()

    def join(me, dtype):
        engine = Engine(CpuStream(), 8, 1 << 20, dtype, blocks=1)
        wire = MemoryWire(net, me, engine.sent, engine.received)
        return Communicator(engine, wire, me, loop=NativeLoop.in_memory(me) if native else None)

    ring = Ring(join, 3, "float32")
    ring.check([0, 1, 2], (500_003, 5, 250_001))
    ring.close()


@pytest.mark.slow
@pytest.mark.parametrize("job", JOBS, ids=str)
def test_the_modelled_nic_is_busy_only_with_pipelining(job):
    assert (
        share_of_line_rate(*job, Hardware(), as_on_cpus=True)
        < 0.85
        < share_of_line_rate(*job, Hardware())
        < 1
    )
