"""Each back end of FTAR does what any all-reduce across replicas must."""

import pytest

from conformance.allreduce import AllReduceConformance
from ftruntime.ftar.communicator import Communicator
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.kernels import INTERPRETED
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.ftar.exchange import Patience
from ftruntime.ftar.native.loop import NativeLoop
from tests.ftruntime.ftar.memory_wire import MemoryWire, Net

EVERYTHING = frozenset({"bfloat16", "float16", "names"})


def patience(timeout_s):
    return Patience(chunk=timeout_s, kernel=100.0, retries=1)


def communicator(me, dtype, timeout_s, wire, native=False):
    engine = Engine(CpuStream(), 4, 256, dtype, blocks=1)
    loop = NativeLoop.on_nixl(me, engine.device) if native else None
    return Communicator(
        engine, wire(me, engine.sent, engine.received), me, loop=loop, patience=patience(timeout_s)
    )


class Briefly(AllReduceConformance):
    def test_g6_a_member_may_stall_at_each_of_its_steps(self, ring):
        """These have small chunks. The suites of the shipped back ends try all lines."""
        self._stalled(ring, (400, 7), most=5)


@pytest.mark.quick
class TestFtarInMemory(Briefly):
    capabilities = EVERYTHING
    timeout_s = 1.0

    @pytest.fixture
    def join(self):
        nets = {}
        return lambda me, dtype, timeout_s: communicator(
            me, dtype, timeout_s, lambda *slots: MemoryWire(nets.setdefault(dtype, Net()), *slots)
        )


@pytest.mark.slow
class TestFtarOnNixl(Briefly):
    native = False
    capabilities = EVERYTHING
    timeout_s = 1.0

    @pytest.fixture
    def join(self):
        pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
        from ftruntime.ftar.transport.nixl_wire import NixlWire

        return lambda me, dtype, timeout_s: communicator(me, dtype, timeout_s, NixlWire, self.native)


@pytest.mark.slow
class TestNativeLoopOnNixl(TestFtarOnNixl):
    native = True


class TestFtarOfAJob(Briefly):
    capabilities = EVERYTHING
    sums = "ftar"

    @classmethod
    def lacks(cls):
        return "fast kernels: set TRITON_INTERPRET=0" if INTERPRETED else ""


@pytest.mark.slow
class TestGloo(Briefly):
    capabilities = EVERYTHING
    sums = "nccl"
