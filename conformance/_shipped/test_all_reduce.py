"""FTAR, its transport, and the libraries to which it falls back."""

from collections.abc import Callable
from functools import partial
from typing import ClassVar

import pytest
import torch

from conformance._shipped import machine
from conformance.allreduce.rounding import RoundingConformance
from conformance.suite import Requirements
from conformance.wires import WireConformance
from conformance.wires.suite import Make
from ftruntime.ftar.library.collective import Collective, Nccl
from ftruntime.ftar.transport import ucx
from ftruntime.ftar.transport.nixl_wire import NixlWire
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduce


@pytest.fixture
def only_rdma(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members on one host could otherwise avoid the NIC."""
    monkeypatch.setenv("UCX_TLS", "ib" if machine.lacks_gpus() else "ib,cuda_copy")
    ucx.configure("127.0.0.1")


class _AllReduce(RoundingConformance):
    capabilities = frozenset({"bfloat16", "float16", "names"})


class TestGloo(_AllReduce):
    """The all-reduce by gloo."""

    sums = "nccl"


class TestNccl(_AllReduce):
    """The all-reduce by NCCL, on GPUs."""

    device = "cuda"
    requires = (partial(machine.lacks_gpus, _AllReduce.members),)

    @pytest.fixture
    def join(self, monkeypatch: pytest.MonkeyPatch) -> Callable[..., AllReduce]:
        """Give each member a GPU of its own."""
        # Each member sets these around its calls. Here all are threads, and would undo each other's changes.
        monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "1")
        monkeypatch.setenv("TORCH_NCCL_EXTRA_DUMP_ON_EXEC", "0")

        def on_its_own_gpu(me: MemberId, dtype: str, timeout_s: float, wire_dtype: str = "same") -> AllReduce:
            torch.cuda.set_device(me.replica)
            back_end = Collective(me, Nccl(), dtype, host="127.0.0.1", patience=timeout_s)
            back_end.sends_bfloat16 = wire_dtype == "bfloat16"
            return back_end

        return on_its_own_gpu


class TestFtar(_AllReduce):
    """FTAR in host memory."""

    sums = "ftar"
    requires: ClassVar[Requirements] = (machine.lacks_ftar,)


class TestFtarInPython(TestFtar):
    """FTAR in host memory, without its native loop."""

    stalls = 150  # each of its rounds takes several times as long
    timeout_s = 1.0

    @pytest.fixture(autouse=True)
    def python_loop(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("FTHSDP_FTAR_LOOP", "python")


@pytest.mark.usefixtures("only_rdma")
class TestFtarOnRdma(TestFtar):
    """FTAR in host memory, through an RDMA NIC."""

    requires = (*TestFtar.requires, machine.lacks_rdma)


class TestFtarOnGpu(TestFtar):
    """FTAR on a GPU."""

    device = "cuda:0"
    requires: ClassVar[Requirements] = (machine.lacks_gpus, *TestFtar.requires)


@pytest.mark.usefixtures("only_rdma")
class TestFtarOnGpuDirect(TestFtarOnGpu):
    """FTAR on a GPU, through an RDMA NIC."""

    requires = (*TestFtarOnGpu.requires, partial(machine.lacks_rdma, to_gpus=True))


class TestNixlWire(WireConformance):
    """One-sided writes by nixl."""

    requires: ClassVar[Requirements] = (partial(machine.lacks_module, "nixl", "fthsdp[rdma]"),)

    @pytest.fixture
    def make(self) -> Make:
        ucx.configure("127.0.0.1")
        return NixlWire


@pytest.mark.usefixtures("only_rdma")
class TestNixlWireOnRdma(TestNixlWire):
    """One-sided writes by nixl, through an RDMA NIC."""

    requires = (*TestNixlWire.requires, machine.lacks_rdma)
