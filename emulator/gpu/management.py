"""``nvidia-smi`` and NVML for mock GPUs. Both learn the GPUs from one environment variable."""

import argparse
import ctypes
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from ftruntime.system.native import build_library

from .models import MIB, Model, gpu_uuid

VARIABLE = "MOCK_NVML_GPUS"
NVML = "libnvidia-ml.so.1"
DRIVER_VERSION = "580.00"
_USED_BYTES = ctypes.CFUNCTYPE(ctypes.c_ulonglong, ctypes.c_uint)
_callbacks: list[object] = []


def build_nvml() -> Path:
    """Return the library that stands for NVML. The first call compiles it. Raises BuildError."""
    return build_library(Path(__file__).with_name("nvml.cpp"), [f"-Wl,-soname,{NVML}"])


def load_nvml(model: Model, count: int, used_bytes: Callable[[int], int]) -> None:
    """Load the mock NVML library in place of the real one. An environment variable tells it the GPUs."""
    fields = count, model.memory_bytes, *model.capability, DRIVER_VERSION, model.name
    os.environ[VARIABLE] = " ".join(map(str, fields))
    _callbacks.append(_USED_BYTES(used_bytes))
    ctypes.CDLL(str(build_nvml())).mock_set_used_bytes(_callbacks[-1])


def _gpus() -> list[dict[str, str]]:
    """Return the fields of ``--query-gpu`` for each GPU. The GPUs look idle."""
    count, memory_bytes, major, minor, driver, name = os.environ[VARIABLE].split(maxsplit=5)
    memory = f"{int(memory_bytes) // MIB} MiB"
    shared = {
        "name": name,
        "count": count,
        "driver_version": driver,
        "compute_cap": f"{major}.{minor}",
        "memory.total": memory,
        "memory.free": memory,
        "memory.used": "0 MiB",
        "utilization.gpu": "0 %",
        "utilization.memory": "0 %",
    }
    return [
        {"index": str(gpu), "uuid": gpu_uuid(gpu), "pci.bus_id": f"00000000:{gpu:02X}:00.0", **shared}
        for gpu in range(int(count))
    ]


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(2, f"nvidia-smi of mock GPUs: {message}; it takes -L, -i, --query-gpu and --format\n")


def nvidia_smi(arguments: Sequence[str]) -> list[str]:
    """Return the lines that ``nvidia-smi`` prints. Exits with status 2 for options that the mock lacks."""
    parser = _Parser("nvidia-smi")
    parser.add_argument("-L", "--list-gpus", action="store_true")
    parser.add_argument("-i", "--id")
    parser.add_argument("--query-gpu")
    parser.add_argument("--format", default="csv")
    options = parser.parse_args(arguments)
    chosen = set(options.id.split(",")) if options.id else None
    gpus = [gpu for gpu in _gpus() if chosen is None or chosen & {gpu["index"], gpu["uuid"]}]
    if not gpus:
        parser.error(f"there is no GPU {options.id}")
    if options.list_gpus:
        return [f"GPU {gpu['index']}: {gpu['name']} (UUID: {gpu['uuid']})" for gpu in gpus]
    if options.query_gpu is None:
        rows = (f"{gpu['index']:>3}  {gpu['name']}  0 MiB / {gpu['memory.total']}" for gpu in gpus)
        return [f"NVIDIA-SMI (mocked by fthsdp)  Driver Version: {DRIVER_VERSION}  CUDA Version: 13.0", *rows]
    fields = [field.strip().removeprefix("gpu_") for field in options.query_gpu.split(",")]
    lines = [", ".join(gpu.get(field, "[N/A]") for field in fields) for gpu in gpus]
    if "nounits" in options.format:
        lines = [line.replace(" MiB", "").replace(" %", "") for line in lines]
    return lines if "noheader" in options.format else [", ".join(fields), *lines]


if __name__ == "__main__":
    print(*nvidia_smi(sys.argv[1:]), sep="\n")
