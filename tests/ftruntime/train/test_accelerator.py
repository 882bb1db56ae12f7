"""Tests the device on which a rank trains."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from ftruntime.driver.compute_memory import OnHost
from ftruntime.ftar.device import cuda_driver
from ftruntime.protocol.errors import ConfigError
from ftruntime.train import Trainer, local_device
from ftruntime.train.membership.environment import environment
from ftruntime.train.model import accelerator
from tests.ftruntime.checkpoints.frozen import FrozenJob

from . import far
from .test_trainee import ENVIRONMENT, make
from .test_warm_up import Samples


@pytest.fixture
def device(monkeypatch):
    """The memory of a device that is none."""
    monkeypatch.setattr(torch, "Stream", far.Stream)
    monkeypatch.setattr(torch.accelerator, "current_stream", far.Stream)
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda device: None)
    monkeypatch.setattr(accelerator, "pinned", bytearray)
    return accelerator.OnDevice(torch.device("cpu"))


def there_and_back(place, parts):
    """What ``parts`` hold after their copy has been put back onto other values."""
    state = place.pool.take(sum(map(len, parts)))
    rest = state
    for part in parts:
        place.save(part, rest[: len(part)], place.mark())
        rest = rest[len(part) :]
    for part in parts:
        accelerator.as_tensor(part).zero_()
    place.load(parts, state)
    return [place.fetch(part).tolist() for part in parts]


def test_a_state_is_copied_to_the_host_and_back(device):
    parts = [torch.arange(7, dtype=torch.uint8), memoryview(bytearray(b"extras"))]
    assert there_and_back(device, parts) == [list(range(7)), list(b"extras")]


def test_a_helper_thread_uses_the_ranks_device_and_waits_only_for_its_marker(device, monkeypatch):
    asked = []
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda *of: asked.append(of) or far.Stream())
    changed, part = device.mark(), torch.arange(7, dtype=torch.uint8)
    assert asked == [(torch.device("cpu"),)], "a thread begins with device 0, whatever the rank trains on"
    assert device.fetch(part, changed).tolist() == list(range(7)) and len(asked) == 1


def test_a_failure_to_pin_memory_is_a_memory_error(monkeypatch):
    def full(*size, **how):
        raise RuntimeError("CUDA error: out of memory\nCompile with TORCH_USE_CUDA_DSA")

    monkeypatch.setattr(torch, "empty", full)
    with pytest.raises(MemoryError, match=r"^8 bytes of pinned memory: CUDA error: out of memory$"):
        accelerator.pinned(8)


def test_the_norm_counts_sums_on_the_device_and_sums_held_on_the_host(device):
    blocks = [torch.tensor([3.0, 0.0]).view(torch.uint8), np.array([4], np.float32).view(np.uint8)]
    assert device.norm(blocks, "float32") == OnHost().norm([device.fetch(b) for b in blocks], "float32") == 25


def test_where_there_is_no_gpu_a_rank_trains_on_the_cpu(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: None)
    assert local_device() == torch.device("cpu") and accelerator.backend_of(local_device()) == "gloo"
    assert isinstance(make().place, OnHost)


def test_the_device_is_that_of_the_local_rank(monkeypatch):
    chosen = []
    for name, answer in (("current_accelerator", torch.device("cuda")), ("device_count", 4)):
        monkeypatch.setattr(torch.accelerator, name, lambda answer=answer, **_: answer)
    monkeypatch.setattr(torch.accelerator, "set_device_index", chosen.append)
    monkeypatch.setenv("LOCAL_RANK", "6")
    assert local_device() == torch.device("cuda", 2) and chosen == [2]
    assert accelerator.backend_of(torch.device("cuda", 2)) == "cpu:gloo,cuda:nccl"


def test_the_checkpoint_mesh_mirrors_the_device_mesh_on_the_cpu():
    devices = SimpleNamespace(
        device_type="cuda", mesh=torch.arange(2), mesh_dim_names=("shard",), get_rank=lambda: 1
    )
    found = accelerator.host_mesh(devices)
    assert (found.device_type, found.get_coordinate(), found.size()) == ("cpu", (1,), 2)
    assert accelerator.host_mesh(found) is found


def test_an_environment_variable_chooses_the_all_reduce():
    assert environment(ENVIRONMENT).sums == ""
    assert environment({**ENVIRONMENT, "FTHSDP_SUMS": "nccl"}).sums == "nccl"
    with pytest.raises(ConfigError, match="FTHSDP_SUMS is 'mpi': it must be one of ring, ftar, nccl"):
        environment({**ENVIRONMENT, "FTHSDP_SUMS": "mpi"})


def test_the_socket_ring_is_refused_on_a_gpu(device, monkeypatch):
    for name, value in {**ENVIRONMENT, "FTHSDP_SUMS": "ring"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("ftruntime.train.state.trainee.place_of", lambda given: device)
    model = torch.nn.Linear(2, 3)
    with pytest.raises(ConfigError, match="FTHSDP_SUMS is ring, which sums on the CPU: on a GPU choose ftar"):
        Trainer(model, torch.optim.SGD(model.parameters()), Samples())


def test_threads_never_enter_the_same_stream(device, monkeypatch):
    entered = []
    monkeypatch.setattr(far.Stream, "__enter__", lambda stream: entered.append(stream))
    block = torch.zeros(8, dtype=torch.uint8)
    device.fetch(block)
    with ThreadPoolExecutor(1) as other:
        other.submit(device.save, block, np.empty(8, np.uint8), device.mark()).result()
    device.fetch(block)
    assert entered[0] is entered[2] is not entered[1]


def test_a_large_block_is_pinned_at_its_size_until_its_last_view_is_gone(monkeypatch):
    def answer(value, place=0):
        return lambda *arguments: setattr(arguments[place]._obj, "value", value)

    regions = {}
    driver = mock.Mock(
        cuDeviceGetCount=answer(1), cuDevicePrimaryCtxGetState=answer(1, 2),
        cuDevicePrimaryCtxRetain=answer(77),
        cuMemHostRegister_v2=lambda at, size, flags: regions.update({at.value: size.value}) or 0,
        cuMemHostUnregister=lambda at: regions.pop(at.value) and 0,
    )  # fmt: skip
    monkeypatch.setattr(cuda_driver, "driver", lambda: driver)
    view = accelerator.pinned(2**20 + 1)[8:]
    assert regions == {view.ctypes.data - 8: 2**20 + 1}
    del view
    assert not regions and driver.cuCtxPushCurrent_v2.call_count == driver.cuCtxPopCurrent_v2.call_count == 2


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("writes_initial", [False, True])
def test_frozen_weights_on_a_device_get_the_files_that_they_get_on_a_cpu(
    device, tmp_path, monkeypatch, writes_initial, is_full
):
    def files(name):
        job = FrozenJob(tmp_path / name / "job", writes_initial=writes_initial)
        job.save()
        if is_full and name == "device":
            monkeypatch.setattr(device, "checksums", mock.Mock(side_effect=torch.OutOfMemoryError))
        job.model.embedding.weight.data[2000, 7] += 1
        return {file.name: hash(file.read_bytes()) for file in job.save().glob("*.distcp")}

    expected = files("host")
    monkeypatch.setattr("ftruntime.train.state.trainee.place_of", lambda _: device)
    monkeypatch.setattr(accelerator, "as_tensor", lambda block: torch.as_tensor(np.asarray(block)))
    assert files("device") == expected
