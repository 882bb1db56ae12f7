"""What a GPU's stream does, as far as that can be seen without one."""

import contextlib
import itertools

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from ftruntime.ftar.device import stream
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.processor import CpuStream


class Broken:
    """A device whose third look at an event says that a kernel has failed. It is stream and event in one."""

    def __init__(self, *arguments, **options):
        self.looks = itertools.count(1)

    def record(self, where):
        pass

    def query(self):
        if next(self.looks) >= 3:
            raise RuntimeError("CUDA error: an illegal memory access was encountered\nCompile with ...")
        return False


def test_a_kernel_that_fails_is_noticed_while_its_round_goes_on(monkeypatch):
    monkeypatch.setattr(torch.cuda, "Stream", Broken)
    monkeypatch.setattr(torch.cuda, "Event", Broken)
    monkeypatch.setattr(stream, "LOOKS_EVERY_S", 0.0)
    cuda = stream.CudaStream("cuda:0")
    assert [cuda.failure is None for _ in range(4)] == [True, True, False, False]
    monkeypatch.setattr(stream, "LOOKS_EVERY_S", 1e6)
    cuda = stream.CudaStream("cuda:0")
    assert [cuda.failure for _ in range(9)] == [None] * 9, "the device is asked now and then"


class Asked(TorchDispatchMode):
    """Notes what a device is asked for."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.names.append(func.overloadpacket.__name__)
        return func(*args, **(kwargs or {}))


def test_allocating_slots_queues_no_device_work_that_could_overwrite_chunks():
    """Zeros that a device writes when it comes to it would take the place of chunks that have come."""
    with contextlib.closing(Engine(CpuStream(), 2, 64, blocks=1)) as engine, Asked() as asked:
        assert engine.allocate_slots().shape == (2, 64)
    assert set(asked.names) <= {"empty", "view"}


@pytest.mark.parametrize("kind, waits", [("cpu", 0), ("cuda", 1)])
def test_synchronize_stream_waits_for_a_gpu_and_not_for_a_cpu(monkeypatch, kind, waits):
    waited = []

    class Present:
        synchronize = staticmethod(lambda: waited.append(1))

    monkeypatch.setattr(torch.accelerator, "current_stream", lambda device: Present)
    stream.synchronize_stream(torch.device(kind))
    assert len(waited) == waits
