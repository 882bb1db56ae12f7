"""Finds out whether a GPU is broken (docs/cluster.md).

A rank asks CUDA for the error code of its context. A rank that hangs or aborts cannot, so the process that
started it listens to NVML. The text of the rank's errors is the fallback for both.
"""

import contextlib
import ctypes
import functools
import importlib
import math
import os
import queue
import re
import threading
import time
from typing import Any, Final, NamedTuple

from ..system.threads import RankThread

# The texts are those of cudaGetErrorString, with which tests/cuda compares them.
HARDWARE_ERRORS: Final = {
    214: "uncorrectable ECC error encountered",
    220: "uncorrectable NVLink error detected during the execution",
}
# A script or a dying peer can cause these too, so they would exclude host after host.
AMBIGUOUS_ERRORS: Final = {
    46: "CUDA-capable device(s) is/are busy or unavailable",
    101: "invalid device ordinal",
    226: "Invalid access of peer GPU memory over nvlink or a hardware error",
    719: "unspecified launch failure",
}
HARDWARE_TEXT: Final = re.compile(r"uncorrectable (ECC|NVLink) error\b|GPU is lost")  # the last is NVML's
GPU_ERROR_TEXT: Final = re.compile(
    "|".join(
        [HARDWARE_TEXT.pattern, *map(re.escape, AMBIGUOUS_ERRORS.values()), "CUDA( error:)? unknown error"]
    )
)
# After one of these, every call in the context fails.
STICKY_ERRORS: Final = frozenset({*HARDWARE_ERRORS, 226, 700, 702, 710, *range(714, 720), 721, 911, 999})
# NVIDIA's catalogue asks for a reset after these. After Xid 94 it only asks for a restart of the process.
NVLINK_XIDS: Final = (74, *range(144, 151))
HARDWARE_XIDS: Final = {
    **dict.fromkeys((48, 95, 140), "uncorrectable ECC error"),
    **dict.fromkeys((62, 119, 120), "the GPU's system processor has failed"),
    **dict.fromkeys((46, 109, 158), "the GPU has timed out"),
    **dict.fromkeys((110, 143, 156), "the GPU needs a reset"),
    **dict.fromkeys((136, 155, *NVLINK_XIDS), "NVLink error"),
    64: "faulty memory could not be remapped",
    79: "the GPU has fallen off the bus",
}
# Some errors under NVLINK_XIDS are harmless, and NVML does not say which. So they count only this long.
HARMLESS_AFTER_S: Final = 900.0
ANSWER_S: Final = 1.0
BLOCKED_S: Final = 0.5
EVENT_WAIT_MS: Final = 1000
# Values of cuda.h.
STREAM_PER_THREAD: Final = 2
CAPTURE_MODE_RELAXED: Final = 2

_asking = threading.Lock()  # so that threads do not pile up in a blocked driver


class GpuFault(NamedTuple):
    """An error that has made a GPU's memory unusable. ``is_hardware`` says that no script can cause it."""

    message: str
    is_hardware: bool


def gpu_fault() -> GpuFault | None:
    """Return the sticky CUDA error of this process. Return None if it has none, if it uses no GPU, or if the
    driver does not answer within ``ANSWER_S``. Any thread may call it."""
    cuda = _loaded_driver()
    code = _ask(cuda, ANSWER_S) if cuda else 0
    return GpuFault(error_text(cuda, code), code in HARDWARE_ERRORS) if code else None


def is_driver_blocked() -> bool:
    """Return whether a CUDA call would block now, as it does while a kernel's loading waits for the GPU."""
    cuda = _loaded_driver()
    return cuda is not None and (_asking.locked() or _ask(cuda, BLOCKED_S) is None)


def error_text(cuda: Any, code: int) -> str:
    text = ctypes.c_char_p()
    cuda.cuGetErrorString(code, ctypes.byref(text))
    return f"CUDA error {code}: {(text.value or b'').decode()}"


def _loaded_driver() -> Any:
    try:
        return ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except OSError:
        return None


def _ask(cuda: Any, limit_s: float) -> int | None:
    """Return the code of the sticky error or 0; or None if the driver does not answer in time."""
    answers: queue.SimpleQueue[int] = queue.SimpleQueue()

    def ask() -> None:
        if _asking.acquire(timeout=limit_s):
            try:
                answers.put(_sticky_error(cuda))
            finally:
                _asking.release()

    try:
        RankThread(target=ask, name="ft-gpu-health", daemon=True).start()
        return answers.get(timeout=limit_s)
    except RuntimeError, queue.Empty:  # no thread starts while the interpreter exits
        return None


def _sticky_error(cuda: Any) -> int:
    """Query a stream in each context that exists. That neither waits for kernels nor creates a context."""
    count, device, flags, active = (ctypes.c_int() for _ in range(4))
    context = ctypes.c_void_p()
    # Otherwise the query would spoil a CUDA graph that another thread records.
    cuda.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(CAPTURE_MODE_RELAXED)))
    cuda.cuDeviceGetCount(ctypes.byref(count))
    for index in range(count.value):
        cuda.cuDeviceGet(ctypes.byref(device), index)
        code: int = cuda.cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active))
        if active.value and not code:
            code = (
                cuda.cuDevicePrimaryCtxRetain(ctypes.byref(context), device)
                or cuda.cuCtxSetCurrent(context)
                or cuda.cuStreamQuery(ctypes.c_void_p(STREAM_PER_THREAD))
            )
        if code in STICKY_ERRORS:
            return code
    return 0


class XidWatch:
    """Listens for hardware errors of the GPU of ``local_rank`` for as long as the process ``pid`` exists.

    ``fault`` describes one, or is "". NVML can hang when a GPU does, so only a thread calls it.
    """

    def __init__(self, local_rank: int, pid: int) -> None:
        self.fault = ""
        if (nvml := _nvml()) is not None:
            threading.Thread(target=self._listen, args=(nvml, local_rank, pid), daemon=True).start()

    def _listen(self, nvml: Any, local_rank: int, pid: int) -> None:
        with contextlib.suppress(nvml.NVMLError), contextlib.ExitStack() as stack:
            nvml.nvmlInit()
            stack.callback(nvml.nvmlShutdown)  # a GPU cannot be reset while NVML has it open
            events = nvml.nvmlEventSetCreate()
            stack.callback(nvml.nvmlEventSetFree, events)
            every = ",".join(map(str, range(nvml.nvmlDeviceGetCount())))
            visible = os.environ.get("CUDA_VISIBLE_DEVICES", every).split(",")
            name = visible[local_rank % len(visible)].strip()
            try:
                if name.isdecimal():
                    gpu = nvml.nvmlDeviceGetHandleByIndex(int(name))
                else:
                    gpu = nvml.nvmlDeviceGetHandleByUUID(name)
                nvml.nvmlDeviceRegisterEvents(gpu, nvml.nvmlEventTypeXidCriticalError, events)
                expires_s = 0.0
                while expires_s < math.inf and os.path.exists(f"/proc/{pid}"):
                    if time.monotonic() > expires_s:
                        self.fault = ""
                    with contextlib.suppress(nvml.NVMLError_Timeout):
                        if (xid := nvml.nvmlEventSetWait(events, EVENT_WAIT_MS).eventData) in HARDWARE_XIDS:
                            self.fault = f"NVML reports Xid {xid} for GPU {name}: {HARDWARE_XIDS[xid]}"
                            lasts_s = HARMLESS_AFTER_S if xid in NVLINK_XIDS else math.inf
                            expires_s = time.monotonic() + lasts_s
            except nvml.NVMLError_GpuIsLost:
                self.fault = f"NVML reports that GPU {name} is lost"


@functools.cache
def _nvml() -> Any:
    """Return NVIDIA's binding of NVML, or None on a host without NVML."""
    try:
        ctypes.CDLL("libnvidia-ml.so.1")
        return importlib.import_module("pynvml")
    except OSError, ImportError:
        return None
