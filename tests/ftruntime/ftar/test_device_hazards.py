"""What a GPU may do to FTAR, played by stand-ins: blocked calls, a stopped host, unsupported systems."""

import contextlib
import ctypes
import itertools
import threading
import time
from types import SimpleNamespace

import pytest
import torch

from ftruntime.ftar.device import cuda_driver
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.flags import ABSENT
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.ftar.device.stream import InterpreterStream, thread_setup
from ftruntime.ftar.exchange import Patience
from ftruntime.protocol.errors import ConfigError, ErrorClass
from ftruntime.protocol.geometry import geometry

from .members import Members, gradients, wait_until, zeros

both_loops = pytest.mark.parametrize("loop", ["python", "native"])


class Synchronising:
    """A device that another thread synchronises all the time: each call waits for the running kernels."""

    pinned = False

    def __init__(self, blocks):
        self.kernels, self.responding = CpuStream(), threading.Event()
        self.responding.set()

    def __getattr__(self, name):
        self.responding.wait()
        wait_until(lambda: self.kernels.idle)
        return getattr(self.kernels, name)


@both_loops
@pytest.mark.parametrize("count", [1, 3])
def test_a_round_ends_although_every_call_to_the_device_waits_for_its_kernel(loop, count):
    with contextlib.closing(Members(count, stream=Synchronising, loop=loop)) as members:
        members.check(members.reduce(1, [4000, 40, 2000]))


@both_loops
@pytest.mark.real_time
def test_a_call_that_never_returns_is_fatal_for_its_rank(loop):
    with contextlib.closing(
        Members(2, stream=Synchronising, loop=loop, patience=Patience(9, 0.1))
    ) as members:
        me, other = members.ids
        device = members.all[me].engine._stream
        device.responding.clear()
        report = members.reduce(1, [400], skip=[other], given_up=lambda: True)[me].report
        device.responding.set()
    assert report.error_class is ErrorClass.LOCAL_FATAL and "has not ended 0.1 s" in report.reason


def ready(engine, bucket):
    engine.ready(bucket)
    if not engine.on_host:
        engine.launch(bucket)


def test_a_kernel_is_launched_only_for_work_and_continues_where_it_has_ended():
    sizes = (64, 64)
    with contextlib.closing(Engine(InterpreterStream(2), 2, 64, threads=32, tile_bytes=32)) as engine:
        grads, sums = gradients(sizes, "float32", 1), zeros(sizes)
        engine.flags.set_idle_limit(1e-3)
        engine.begin(geometry(sizes, 2, 64, 2), 0, grads, sums)
        engine.ready(0), engine.ready(1)
        for number in range(engine.first[-1]):
            assert not engine.feed()
            bucket, unit = divmod(number, engine.first[1])
            engine.flags.publish((ABSENT, unit, ABSENT, unit, 4, 0))
            assert engine.feed()
            wait_until(lambda: engine.ended)
            assert engine.flags.done == number + 1 and not engine.expired
            part = slice(16 * unit, 16 * unit + 16)
            assert torch.equal(sums[bucket][part], grads[bucket][part])
            sums[bucket][part] = 0
            assert not torch.cat(sums).any(), "an operation was repeated"


@both_loops
def test_sums_are_right_if_kernels_end_at_every_pause(loop):
    with contextlib.closing(Members(3, stream=Synchronising, loop=loop)) as members:
        for member in members.all.values():
            member.engine.flags.set_idle_limit(1e-9)
        for round in (1, 2):
            members.check(members.reduce(round, [4000, 0, 40, 2000, 16]))


@pytest.mark.parametrize("stream", [lambda: InterpreterStream(1), CpuStream], ids=["kernel", "processor"])
@pytest.mark.real_time
def test_a_kernel_stops_waiting_when_its_host_stalls(stream):
    sizes = (64, 64)
    with contextlib.closing(Engine(stream(), 2, 64, blocks=1, threads=32, tile_bytes=64)) as engine:
        grads, sums = gradients(sizes, "float32", 1), zeros(sizes)
        engine.flags.set_deadline(0.4)
        engine.begin(geometry(sizes, 1, 64, 2), 0, grads, sums)
        pulses = [time.monotonic()]
        ready(engine, 0)
        while pulses[-1] < pulses[0] + 0.6:
            engine.flags.pulse()
            time.sleep(0.01)
            pulses.append(time.monotonic())
        starved = any(later - earlier > 0.2 for earlier, later in itertools.pairwise(pulses))
        assert starved or not engine.expired
        wait_until(lambda: engine.ended)
        assert engine.expired
        for _ in sizes:
            engine.flags.publish((ABSENT, 0, ABSENT, 0, 16, 0))
        ready(engine, 1)
        wait_until(lambda: engine.ended)
        assert not engine.complete_up_to(0), "a later launch must not report the skipped operation as done"
        engine.abort(), engine.finish()
        engine.begin(geometry(sizes, 1, 64, 2), 0, grads, sums)
        engine.keep(0), ready(engine, 0)
        wait_until(lambda: engine.complete_up_to(0))
        assert torch.equal(sums[0], grads[0]) and not engine.expired


@both_loops
def test_an_unaligned_gradient_needs_no_other_variant_of_the_kernel(loop, monkeypatch):
    def shifted(*arguments):
        return [torch.cat([own[:4], own])[4:] for own in gradients(*arguments)]

    def launch(self, kernel, blocks, arguments, constants):
        remainders.update(a.data_ptr() % 16 for a in arguments if isinstance(a, torch.Tensor))
        self.kernels.launch(kernel, blocks, arguments, constants)

    remainders = set()
    monkeypatch.setitem(Members.reduce.__globals__, "gradients", shifted)
    monkeypatch.setattr(Synchronising, "launch", launch, raising=False)
    with contextlib.closing(Members(3, stream=Synchronising, loop=loop)) as members:
        members.check(members.reduce(1, [4004]))
    assert remainders == {0}


@pytest.fixture
def system(monkeypatch, tmp_path):
    """An H100 beside an RDMA card, as the driver describes it."""

    def attribute(value, number, device):
        value._obj.value = driver.attributes[number]

    driver = SimpleNamespace(
        attributes={75: 9, 100: 0, 117: 1, 118: 100},
        modes=[],
        cuFlushGPUDirectRDMAWrites=None,
        cuInit=int,
        cuDeviceGet=lambda *_: 0,
        cuDeviceGetAttribute=attribute,
        cuThreadExchangeStreamCaptureMode=lambda mode: driver.modes.append(mode._obj.value),
    )
    (tmp_path / "mlx5_0").touch()
    monkeypatch.setattr(cuda_driver, "driver", lambda: driver)
    monkeypatch.setattr(cuda_driver, "RDMA_DEVICES", tmp_path)
    monkeypatch.delenv("CUDA_LAUNCH_BLOCKING", raising=False)
    cuda_driver.require_supported(0)
    return driver


@pytest.mark.parametrize(
    "attributes, scope",
    [({75: 8}, 200), ({100: 1}, 200), ({118: 0}, 100)],
    ids=["A100", "GH200", "unordered"],
)
def test_a_gpu_beside_an_rdma_card_gets_its_flush_or_is_refused_without_one(
    system, tmp_path, attributes, scope
):
    assert cuda_driver.remote_write_flush(0) is None
    system.attributes |= attributes
    cuda_driver.require_supported(0)
    assert cuda_driver.remote_write_flush(0).scope == scope
    system.attributes[117] = 0
    with pytest.raises(ConfigError, match=r"needs a flush.*FTHSDP_SUMS=nccl$"):
        cuda_driver.require_supported(0)
    (tmp_path / "mlx5_0").unlink()
    assert cuda_driver.remote_write_flush(0) is None


def flush_of(function):
    return cuda_driver.Flush(ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_int)(function), 200)


@pytest.mark.slow
@both_loops
def test_received_chunks_are_flushed_with_the_scope_of_the_gpu(loop):
    calls = []
    with contextlib.closing(Members(3, loop=loop)) as members:
        members.all[members.ids[0]].engine.flush = flush_of(lambda *arguments: calls.append(arguments) or 0)
        members.check(members.reduce(1, [4000, 40]))
    assert len(calls) >= 2 and set(calls) == {(0, 200)}


@both_loops
def test_a_chunk_whose_flush_failed_is_not_summed_and_ends_the_rank(loop):
    with contextlib.closing(Members(2, loop=loop, patience=Patience(0.5, 9))) as members:
        me, other = members.ids
        members.all[me].engine.flush = flush_of(lambda *arguments: 801)
        ended = members.reduce(1, [400])
    assert (
        ended[me].report.error_class is ErrorClass.LOCAL_FATAL and "CUDA error 801" in ended[me].report.reason
    )
    assert not ended[me].whole and not ended[other].whole


def test_blocking_launches_are_refused(system, monkeypatch):
    monkeypatch.setenv("CUDA_LAUNCH_BLOCKING", "1")
    with pytest.raises(ConfigError, match=r"^CUDA_LAUNCH_BLOCKING=1: .*unset it"):
        cuda_driver.require_supported(0)


def test_the_launching_thread_gets_the_callers_stream_and_ignores_graph_captures(system, monkeypatch):
    chosen, device = [], torch.device("cuda:3")
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda device: "summing")
    monkeypatch.setattr(torch.accelerator, "set_device_index", chosen.append)
    monkeypatch.setattr(torch.accelerator, "set_stream", chosen.append)
    thread_setup(device)()
    assert chosen == [device, "summing"] and system.modes == [2]
