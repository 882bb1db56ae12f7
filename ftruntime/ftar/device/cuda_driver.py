"""Calls the CUDA driver for what torch does not offer, and refuses systems on which FTAR cannot run."""

import ctypes
import functools
import os
import weakref
from typing import Any, Final, NamedTuple

from ftruntime.ftar.transport.ucx import RDMA_DEVICES
from ftruntime.health.gpu_health import CAPTURE_MODE_RELAXED, STREAM_PER_THREAD, error_text
from ftruntime.protocol.errors import ConfigError

# Values of cuda.h.
CAPABILITY_MAJOR: Final = 75
USES_HOST_PAGE_TABLES: Final = 100
RDMA_FLUSH_OPTIONS: Final = 117
FLUSH_FROM_HOST: Final = 1
RDMA_WRITES_ORDERING: Final = 118
OWNER: Final = 100  # a scope of ordering and of a flush
ALL_DEVICES: Final = 200
REGISTER_PORTABLE: Final = 1
NOT_READY: Final = 600

REMEDY: Final = "set FTHSDP_SUMS=nccl"


@functools.cache
def driver() -> Any:
    """Return the loaded libcuda, or None if it is not installed."""
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def ignore_graph_captures() -> None:
    """Let this thread query events while another one records a CUDA graph: by default both would fail."""
    if driver() is not None:
        driver().cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(CAPTURE_MODE_RELAXED)))


def active_context() -> int:
    """Return the primary CUDA context of a GPU that this process uses, or 0 if it uses none."""
    count, device, flags, active = (ctypes.c_int() for _ in range(4))
    context = ctypes.c_void_p()
    if driver() is None or driver().cuDeviceGetCount(ctypes.byref(count)):
        return 0
    for index in range(count.value):
        driver().cuDeviceGet(ctypes.byref(device), index)
        driver().cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active))
        if active.value:
            driver().cuDevicePrimaryCtxRetain(ctypes.byref(context), device)
            break
    return context.value or 0


def gpu_uuid(index: int) -> str:
    """Return the UUID of GPU ``index``, or of its MIG instance; "" if NVIDIA's driver does not tell it."""
    device = ctypes.c_int()
    uuid = ctypes.create_string_buffer(16)
    if not active_context() or driver().cuDeviceGet(ctypes.byref(device), index):
        return ""
    return "" if driver().cuDeviceGetUuid_v2(uuid, device) else uuid.raw.hex()


# torch keeps the interpreter's lock while it queries or records an event. If CUDA blocked such a call, all
# threads of the rank would stop, and its heartbeats with them. ctypes releases the lock.


def has_passed(event: Any) -> bool:
    """Return ``event.query()``, without holding the interpreter's lock. Raises RuntimeError."""
    if (handle := _handle_of(event)) is None:
        return bool(event.query())
    return _is_done(driver().cuEventQuery(handle))


def record(event: Any, stream: Any) -> None:
    """Do ``event.record(stream)``, from the second time on without holding the interpreter's lock."""
    if (handle := _handle_of(event)) is None:
        event.record(stream)
    else:
        _is_done(driver().cuEventRecord(handle, ctypes.c_void_p(stream.cuda_stream)))


def await_driver() -> None:
    """Wait while CUDA blocks calls. A background thread calls it before a function of torch that keeps the
    interpreter's lock."""
    if _uses_driver():
        ignore_graph_captures()
        driver().cuStreamQuery(ctypes.c_void_p(STREAM_PER_THREAD))


def _handle_of(event: Any) -> ctypes.c_void_p | None:
    handle = getattr(event, "cuda_event" if hasattr(event, "cuda_event") else "event_id", 0)
    return ctypes.c_void_p(handle) if handle and _uses_driver() else None


@functools.cache
def _uses_driver() -> bool:
    """Whether the accelerator that is in use is NVIDIA's, and not another maker's or a mock GPU."""
    return bool(active_context())


def _is_done(status: int) -> bool:
    if status not in (0, NOT_READY):
        raise RuntimeError(error_text(driver(), status))
    return status == 0


def pin(array: Any, context: int) -> Any:
    """Pin ``array``, a view of mapped pages, until it is garbage-collected, and return it. Raises MemoryError
    if CUDA refuses."""
    address = ctypes.c_void_p(array.ctypes.data)
    size = ctypes.c_size_t(array.nbytes)
    if status := _in_context(context, "cuMemHostRegister_v2", address, size, REGISTER_PORTABLE):
        raise MemoryError(f"{array.nbytes} bytes of pinned memory: CUDA error {status}")
    weakref.finalize(array, _unpin, context, address, array.base, os.getpid()).atexit = False
    return array


def _unpin(context: int, address: ctypes.c_void_p, pages: object, pid: int) -> None:
    """Unregister pinned memory. The argument ``pages`` only keeps the memory mapped until this has run."""
    if pid == os.getpid():
        _in_context(context, "cuMemHostUnregister", address)


def _in_context(context: int, function: str, *arguments: object) -> int:
    driver().cuCtxPushCurrent_v2(ctypes.c_void_p(context))
    try:
        return int(getattr(driver(), function)(*arguments))
    finally:
        driver().cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))


def require_supported(index: int) -> None:
    """Raise ConfigError if FTAR's kernel would hang on GPU ``index``, or could read stale data there."""
    if (blocking := os.environ.get("CUDA_LAUNCH_BLOCKING", "")) not in ("", "0"):
        reason = "FTAR's kernel waits for the host, so its launch would not return"
        raise ConfigError(f"CUDA_LAUNCH_BLOCKING={blocking}: {reason}; unset it, or {REMEDY}")
    if driver() is None:
        raise ConfigError(f"FTAR's kernel needs NVIDIA's driver, and libcuda.so.1 is not here: {REMEDY}")
    remote_write_flush(index)


class Flush(NamedTuple):
    """Makes the RDMA writes that have reached this host visible to a kernel that is already running.

    ``function`` is a C function with the signature of ``cuFlushGPUDirectRDMAWrites``. Unlike most calls of
    the driver it does not wait for kernels, so the thread that feeds a kernel may call it.
    """

    function: Any
    scope: int

    def __call__(self) -> int:
        """Flush RDMA writes in the calling thread's CUDA context, and return the CUDA status code."""
        return int(self.function(0, self.scope))

    @property
    def address(self) -> int:
        return ctypes.cast(self.function, ctypes.c_void_p).value or 0


def remote_write_flush(index: int) -> Flush | None:
    """Return the flush that GPU ``index`` needs after RDMA writes, or None if it needs none. Raises
    ConfigError if a flush is needed but the CUDA driver does not offer it.
    """
    if not any(RDMA_DEVICES.glob("*")):
        return None
    ordering = _attribute(index, RDMA_WRITES_ORDERING)
    # NCCL flushes on GPUs before Hopper, and where flags and data reach a cache-coherent GPU by different
    # links. The driver skips a flush whose scope the GPU claims to order itself, so these get the wider one.
    distrusted = _attribute(index, CAPABILITY_MAJOR) < 9 or _attribute(index, USES_HOST_PAGE_TABLES)
    scope = ALL_DEVICES if distrusted else OWNER
    if ordering >= scope:
        return None
    if not _attribute(index, RDMA_FLUSH_OPTIONS) & FLUSH_FROM_HOST:
        raise ConfigError(f"GPU {index} needs a flush after RDMA writes, which its driver lacks: {REMEDY}")
    return Flush(driver().cuFlushGPUDirectRDMAWrites, scope)


def _attribute(index: int, attribute: int) -> int:
    device = ctypes.c_int()
    value = ctypes.c_int()
    status = (
        driver().cuInit(0)
        or driver().cuDeviceGet(ctypes.byref(device), index)
        or driver().cuDeviceGetAttribute(ctypes.byref(value), attribute, device)
    )
    if status:
        raise ConfigError(f"CUDA error {status} for attribute {attribute} of GPU {index}: {REMEDY}")
    return value.value
