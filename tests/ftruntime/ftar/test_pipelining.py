"""The chunks with which a GPU's kernel and its NIC work at the same time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.ftar.modelled_ring import JOBS, Hardware, round_seconds, share_of_line_rate
from conformance.allreduce import Ring
from emulator.gpu.timing.ring import bucket_seconds
from ftruntime.ftar import communicator
from ftruntime.ftar.communicator import Communicator
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.protocol.config import Ftar
from ftruntime.protocol.geometry import Geometry

from .members import loop_in_memory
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
        return Communicator(engine, wire, me, loop=loop_in_memory(me) if native else None)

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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gbps", "latency_us"), [(400, 2), (400, 14), (400, 60), (400 / 2.8, 30), (400 / 2.8**2, 60)]
)
def test_the_formula_of_forecasts_is_within_a_fifth_of_the_modelled_ring(gbps, latency_us):
    hardware, ftar = Hardware(nic_bytes_per_us=125 * gbps, latency_us=latency_us), Ftar()
    for members, size in [(2, 10**6), (2, 10**8), (4, 6 * 10**6), (4, 3 * 10**7), (12, 3 * 10**7)]:
        shape = Geometry((size,) * 4, members, ftar.chunk_bytes, ftar.slots, pipelined=True)
        formula_s = 4 * bucket_seconds(size, members, 8e-9 / gbps, latency_us / 1e6, ftar)
        assert formula_s == pytest.approx(round_seconds(shape, hardware), rel=0.2), (members, size)
