"""Adapts ``torch.cuda`` and ``torch.accelerator`` to mock GPUs by replacing their C++ bindings."""

import os
import uuid
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, NoReturn

import torch
import torch._dynamo.device_interface
from torch.distributed.utils import _to_kwargs

from .allocator import Allocator, Statistic
from .machine import Machine, PlainTorch, Unsupported, stream_key
from .models import MIB, MODELS
from .timing.costs import costs_of

CUDA = 1  # c10::DeviceType
CUDA_VERSION, NCCL_VERSION = "13.0", (2, 28, 0)
WITHOUT_EFFECT = (
    "_cuda_init _cuda_ipc_collect _cuda_sleep _cuda_set_sync_debug_mode _cuda_clearCublasWorkspaces "
    "_host_emptyCache _accelerator_emptyHostCache _cuda_resetPeakHostMemoryStats "
    "_cuda_resetAccumulatedHostMemoryStats"
).split()
REFUSED = (
    "cudart ExternalStream MemPool CUDAPluggableAllocator caching_allocator_alloc current_blas_handle "
    "current_solver_handle memory_snapshot"
).split()
SHARED_KIB = {(7, 0): 96, (7, 5): 64, (8, 0): 164, (9, 0): 228, (10, 0): 228}  # of a multiprocessor; else 100
_C: Any = torch._C


class Stream(torch.Stream):
    """Replaces ``torch.cuda.Stream`` on mock GPUs."""

    def __new__(cls, device: Any = None, priority: int = 0, **identity: int) -> Any:
        make: Any = super().__new__
        if identity:
            return make(cls, **identity)
        index = torch.cuda._utils._get_device_index(device, optional=True)
        stream = make(cls, torch.device("cuda", index))
        stream.priority = priority
        return stream

    priority = 0

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, -3

    @property
    def cuda_stream(self) -> int:
        return self.stream_id


class _EventType(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, torch.Event)


class Event(metaclass=_EventType):
    """Replaces ``torch.cuda.Event``. Its timings are measured on the host. The constructor returns a plain
    ``torch.Event``, because the methods of ``torch.Event`` reject instances of subclasses."""

    def __new__(
        cls,
        enable_timing: bool = False,
        blocking: bool = False,
        interprocess: bool = False,
        external: bool = False,
    ) -> Any:
        if interprocess:
            raise Unsupported("an event shared between processes")
        return torch.Event("cuda", enable_timing=enable_timing)


def replace(owner: Any, **attributes: Any) -> None:
    for name, value in attributes.items():
        setattr(owner, name, value)


def refused(name: str) -> type:
    """Return a stand-in that raises Unsupported when called. It is a class, so it can replace a type too."""

    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise Unsupported(name)

    return type(name.rpartition(".")[2], (), {"__new__": refuse})


def patch_cuda(machine: Machine) -> None:
    """Replace the devices, streams, generators, memory statistics and storages of ``torch.cuda``."""
    generators = tuple(torch.ops.mock_gpu.default_generator(index) for index in range(machine.count))
    replace(_C, **{name: lambda *args: None for name in WITHOUT_EFFECT})
    replace(
        _C,
        _cuda_getDeviceCount=lambda: len(machine.visible()),
        _cuda_getDevice=_C._accelerator_getDeviceIndex,
        _cuda_synchronize=lambda: machine.sync_device(_C._cuda_getDevice()),
        _cuda_getCurrentStream=lambda device: (_C._accelerator_getStream(device).stream_id, device, CUDA),
        _cuda_getDefaultStream=lambda device: (0, device, CUDA),
        _cuda_getCurrentRawStream=lambda device: _C._accelerator_getStream(device).stream_id,
        _cuda_setStream=lambda **identity: _C._accelerator_setStream(Stream(**identity)),
        _cuda_canDeviceAccessPeer=lambda device, peer: device != peer,
        _cuda_hasPrimaryContext=lambda device: True,
        _cuda_getCompiledVersion=lambda: 1000 * int(float(CUDA_VERSION)),
        _cuda_isHistoryEnabled=lambda: False,
        _cuda_get_sync_debug_mode=lambda: 0,
        _cuda_getArchFlags=lambda: "sm_{}{}".format(*machine.model.capability),
    )
    replace(
        torch.cuda, _initialized=True, _is_in_bad_fork=lambda: False, default_generators=generators,
        device_count=lambda: len(machine.visible()),
        _nvml_based_avail=lambda: False, Stream=Stream, Event=Event,
        _exchange_device=_exchange_device, _maybe_exchange_device=lambda device: _exchange_device(device),
        _get_device_properties=lambda device: _properties(machine, device),
        **{name: refused(f"torch.cuda.{name}") for name in REFUSED},
    )  # fmt: skip
    replace(torch.cuda.streams, Stream=Stream, Event=Event)
    replace(torch.cuda.graphs, _cuda_isCurrentStreamCapturing=lambda: _is_capturing(machine))
    replace(torch.cuda.nvtx, _nvtx=_Nvtx())
    replace(torch.cuda.profiler, start=lambda: None, stop=lambda: None)
    replace(torch.cuda.nccl, version=lambda: NCCL_VERSION)
    replace(torch.version, cuda=torch.version.cuda or CUDA_VERSION)
    replace(
        torch.backends.cudnn, is_available=lambda: False, is_acceptable=lambda _: False, version=lambda: None
    )
    replace(torch.nn.DataParallel, scatter=_scatter_to_one_gpu)
    replace(torch.backends.cuda, is_built=lambda: True)
    interface = torch._dynamo.device_interface.CudaInterface  # it has bound these when it was imported
    replace(interface, get_raw_stream=staticmethod(_C._cuda_getCurrentRawStream))
    replace(interface, exchange_device=staticmethod(_exchange_device))
    replace(interface, maybe_exchange_device=staticmethod(_exchange_device))
    _patch_initialization(machine)
    _patch_profiler()
    _patch_memory(machine)
    _patch_storage(machine)
    _watch_loads(machine)


def _scatter_to_one_gpu(module: Any, inputs: Any, kwargs: Any, device_ids: Sequence[int]) -> Any:
    """Move the inputs of ``nn.DataParallel`` to its only GPU. Raises Unsupported for several GPUs, which
    would need CUDA's own bindings."""
    if len(device_ids) > 1:
        raise Unsupported("nn.DataParallel on several GPUs", "give --mock-gpu one GPU, or use DDP")
    return _to_kwargs(inputs, kwargs, torch.device("cuda", device_ids[0]), False)


def _patch_initialization(machine: Machine) -> None:
    """Make CUDA appear uninitialized until first use, because DeviceMesh selects a GPU only in that state."""
    select = _C._accelerator_setDeviceIndex

    def set_device(device: int) -> None:
        machine.use(device)
        select(device)
        machine.default_cause = ""

    functions: dict[str, Any] = {
        "is_initialized": lambda: machine.user_pid == os.getpid(),
        "_lazy_init": lambda: machine.use(-1),
        "_lazy_call": lambda function, **kinds: function(),
    }
    for module in (torch.cuda, torch.cuda.random, torch.cuda.memory):
        replace(module, **{name: function for name, function in functions.items() if hasattr(module, name)})
    replace(torch.cuda.random, device_count=torch.cuda.device_count)
    replace(_C, _cuda_setDevice=set_device, _accelerator_setDeviceIndex=set_device)


def _watch_loads(machine: Machine) -> None:
    """Note the allocations of ``torch.load`` without ``map_location``, which go to the GPU that saved."""
    restorer: Any = torch.serialization._get_restore_location

    def restore(storage: Any, location: str) -> Any:
        before, machine.default_cause = machine.default_cause, "load"
        try:
            return restorer(None)(storage, location)
        finally:
            machine.default_cause = before

    replace(torch.serialization, _get_restore_location=lambda to: restore if to is None else restorer(to))


class _Nvtx:
    def __getattr__(self, name: str) -> Callable[..., int]:
        return lambda *args: 0


def _patch_profiler() -> None:
    """Make torch's profiler record only the host."""
    profile = torch.autograd.profiler.profile
    initialize: Any = profile.__init__

    def on_host(self: Any, *args: Any, **options: Any) -> None:
        options.pop("use_cuda", None)
        initialize(self, *args, **options | {"use_device": None, "use_cpu": True})

    replace(profile, __init__=on_host)


def _is_capturing(machine: Machine) -> bool:
    return machine.capturing(stream_key(torch.cuda.current_stream())) is not None


def _exchange_device(device: int) -> int:
    return -1 if device < 0 else int(_C._accelerator_exchangeDevice(device))


def _properties(machine: Machine, device: int) -> SimpleNamespace:
    model = machine.model
    gpu = machine.visible()[device]
    bytes_per_s = next(costs_of(key) for key in MODELS if MODELS[key].name == model.name).peak.bytes_per_s
    shared_bytes = SHARED_KIB.get(model.capability, 100) << 10
    return SimpleNamespace(
        # Clocks are in kHz, and the memory moves two bits a cycle on each line of its bus.
        clock_rate=1000 * model.clock_mhz, memory_clock_rate=round(bytes_per_s / model.memory_bus_bits / 250),
        memory_bus_width=model.memory_bus_bits, shared_memory_per_multiprocessor=shared_bytes,
        shared_memory_per_block_optin=shared_bytes - (0 if model.before_ampere else 1024),
        name=model.name, gcnArchName=model.name, total_memory=model.memory_bytes, major=model.capability[0],
        minor=model.capability[1], multi_processor_count=model.multiprocessors, warp_size=32,
        max_threads_per_multi_processor=2048, max_threads_per_block=1024, regs_per_multiprocessor=65536,
        shared_memory_per_block=48 << 10, L2_cache_size=40 * MIB, is_integrated=0, is_multi_gpu_board=0,
        uuid=uuid.UUID(int=gpu), pci_domain_id=0, pci_bus_id=gpu, pci_device_id=0, xcc_count=None,
    )  # fmt: skip


def _patch_memory(machine: Machine) -> None:
    total = machine.model.memory_bytes

    def allocator(device: Any = None) -> Allocator:
        with machine.lock:
            machine.collect()
        return machine.allocators[torch.cuda._utils._get_device_index(device, optional=True)]

    def reset_peaks(device: int) -> None:
        for statistic in _statistics(allocator(device)).values():
            statistic.peak = statistic.current

    def reset_totals(device: int) -> None:
        for statistic in _statistics(allocator(device)).values():
            statistic.allocated, statistic.at_reset = 0, statistic.current

    def set_fraction(share: float, device: int) -> None:
        machine.memory_fractions[device] = share
        machine.set_limits()

    def empty_cache() -> None:
        with machine.lock:
            for device in range(machine.count):
                allocator(device).empty_cache()

    def stats(device: int) -> dict[str, Any]:
        found = allocator(device)
        counts = {name: {"all": value.as_dict()} for name, value in _statistics(found).items()}
        return {**counts, "num_alloc_retries": found.retries, "num_ooms": found.failures}

    def info(device: Any = None) -> tuple[int, int]:
        return max(0, machine.usable_bytes - allocator(device).reserved.current), total

    def summary(device: Any = None, abbreviated: bool = False) -> str:
        return "\n".join(
            f"{name}: {value.as_dict()}" for name, value in _statistics(allocator(device)).items()
        )

    replace(
        _C, _cuda_memoryStats=stats, _accelerator_getDeviceStats=stats, _accelerator_getMemoryInfo=info,
        _cuda_resetPeakMemoryStats=reset_peaks, _accelerator_resetPeakStats=reset_peaks,
        _cuda_resetAccumulatedMemoryStats=reset_totals, _accelerator_resetAccumulatedStats=reset_totals,
        _cuda_emptyCache=empty_cache, _accelerator_emptyCache=empty_cache,
        _accelerator_isAllocatorInitialized=lambda: True, _cuda_getAllocatorBackend=lambda: "native",
        _cuda_setMemoryFraction=set_fraction,
        _cuda_getMemoryFraction=machine.memory_fractions.__getitem__,
        _cuda_record_memory_history=refused("torch.cuda.memory._record_memory_history"),
        _cuda_memorySnapshot=refused("torch.cuda.memory._snapshot"),
    )  # fmt: skip
    for module in (torch.cuda, torch.cuda.memory):
        replace(module, mem_get_info=info, memory_summary=summary)


def _statistics(allocator: Allocator) -> dict[str, Statistic]:
    return {
        "allocated_bytes": allocator.allocated, "active_bytes": allocator.allocated,
        "reserved_bytes": allocator.reserved, "requested_bytes": allocator.requested,
        "allocation": allocator.count, "active": allocator.count,
    }  # fmt: skip


def _patch_storage(machine: Machine) -> None:
    """Replace the bindings of ``UntypedStorage`` that would call CUDA's allocator directly."""

    def resize(storage: torch.UntypedStorage, size: int) -> Any:
        if storage.device.type != "cuda":
            return _C.StorageBase.resize_(storage, size)
        machine.backend.resize_storage(storage, size)
        return storage

    def new(cls: type, *args: Any, **kwargs: Any) -> Any:
        device = kwargs.get("device")
        if device is None or torch.device(device).type != "cuda":
            return _C.StorageBase.__new__(cls, *args, **kwargs)
        content = args[0] if args else 0
        make: Any = torch.empty if isinstance(content, int) else torch.tensor
        with PlainTorch():
            return make(content, dtype=torch.uint8, device=device).untyped_storage()

    replace(torch.UntypedStorage, resize_=resize, __new__=staticmethod(new))
    replace(torch.UntypedStorage, _share_cuda_=refused("sending a CUDA tensor to another process"))
