"""The GPUs that can be mocked, and the text that names them: ``h100:8``."""

import os
import uuid
from itertools import takewhile
from typing import NamedTuple

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import is_whole_number

MIB, GIB = 1 << 20, 1 << 30
MAX_DEVICES = 128  # as in backend.cpp; the number of a stream is its id times this, plus its device
VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
COMPUTE_BYTES = MIB  # the largest floating-point allocation that has values, by default
# As NVIDIA's aiconfigurator allows for them on a host of eight GPUs.
CONTEXT_BYTES = 551 * MIB
COMMUNICATOR_BYTES = 392 * MIB
EXPERT_SKEW = 1.25  # the busiest eighth of the experts gets this multiple of its even share, by default


class Model(NamedTuple):
    """Describes a GPU model roughly. ``peak_flops`` is for dense 16-bit products that sum in 32 bits.
    ``host_gib`` is the host memory that servers or workstations usually have for each such GPU."""

    name: str
    memory_bytes: int
    capability: tuple[int, int]
    multiprocessors: int
    peak_flops: float
    clock_mhz: int = 1980
    memory_bus_bits: int = 5120
    host_gib: int = 64

    @property
    def before_ampere(self) -> bool:
        """Whether it lacks bfloat16, TF32 and FlashAttention."""
        return self.capability < (8, 0)


MODELS = {
    "a100-40gb": Model("NVIDIA A100-SXM4-40GB", 39 * GIB, (8, 0), 108, 312e12, 1410, 5120, 128),
    "a100": Model("NVIDIA A100-SXM4-80GB", 79 * GIB, (8, 0), 108, 312e12, 1410, 5120, 256),
    "h100": Model("NVIDIA H100 80GB HBM3", 79 * GIB, (9, 0), 132, 989e12, 1980, 5120, 256),
    "h100-96gb": Model("NVIDIA H100", 95 * GIB, (9, 0), 132, 989e12, 1980, 6144, 256),  # HBM2e, and 500 W
    "h200": Model("NVIDIA H200", 139 * GIB, (9, 0), 132, 989e12, 1980, 6144, 256),
    "b200": Model("NVIDIA B200", 178 * GIB, (10, 0), 148, 2250e12, 1965, 7680, 256),
    "a10": Model("NVIDIA A10", 22 * GIB, (8, 6), 72, 125e12, 1695, 384, 96),
    "l4": Model("NVIDIA L4", 22 * GIB, (8, 9), 58, 121e12, 2040, 192, 96),
    "l40s": Model("NVIDIA L40S", 44 * GIB, (8, 9), 142, 362e12, 2520, 384, 192),
    "rtx4090": Model("NVIDIA GeForce RTX 4090", 47 * GIB // 2, (8, 9), 128, 165e12, 2520, 384),
    "rtx5090": Model("NVIDIA GeForce RTX 5090", 31 * GIB, (12, 0), 170, 210e12, 2407, 512),
    "t4": Model("Tesla T4", 14_912 * MIB, (7, 5), 40, 65e12, 1590, 256),
    "v100": Model("Tesla V100-SXM2-16GB", 63 * GIB // 4, (7, 0), 80, 125e12, 1530, 4096),
    "v100-32gb": Model("Tesla V100-SXM2-32GB", 63 * GIB // 2, (7, 0), 80, 125e12, 1530, 4096),
    "rtx3090": Model("NVIDIA GeForce RTX 3090", 47 * GIB // 2, (8, 6), 82, 71e12, 1695, 384),
    "a6000": Model("NVIDIA RTX A6000", 47 * GIB, (8, 6), 84, 155e12, 1800, 384, 128),
}


def allowance_bytes(communicators: int) -> int:
    """Return the memory that the CUDA context and NCCL take from a GPU."""
    return CONTEXT_BYTES + communicators * COMMUNICATOR_BYTES


def usual_host_bytes(model: Model, gpus: int) -> int:
    """Return the memory that a host with so many ``gpus`` of ``model`` usually has."""
    return model.host_gib * GIB * gpus


def model_name(text: str) -> str:
    """Return the key in ``MODELS`` of ``MODEL`` or ``MODEL:COUNT``."""
    return text.lower().partition(":")[0]


def parse_gpus(text: str) -> tuple[Model, int]:
    """Parse ``MODEL`` or ``MODEL:COUNT`` into the model and the GPUs of a host. Raises ConfigError."""
    name, colon, count = text.lower().partition(":")
    if name not in MODELS:
        raise ConfigError(f"there is no mock GPU {name!r}: choose one of {', '.join(MODELS)}")
    if colon and not (is_whole_number(count) and 0 < int(count) < MAX_DEVICES):
        raise ConfigError(f"{text!r}: a host has 1 to {MAX_DEVICES - 1} GPUs, as in {name}:8")
    return MODELS[name], int(count or 1)


def gpu_uuid(gpu: int) -> str:
    return f"GPU-{uuid.UUID(int=gpu)}"


def visible_gpus(count: int) -> list[int]:
    """Return those of ``count`` GPUs that ``CUDA_VISIBLE_DEVICES`` lists before its first invalid entry."""
    if (listed := os.environ.get(VISIBLE_DEVICES)) is None:
        return list(range(count))
    known = {name: gpu for gpu in range(count) for name in (str(gpu), gpu_uuid(gpu))}
    names = takewhile(known.__contains__, map(str.strip, listed.split(",")))
    return [known[name] for name in names]


def format_bytes(size: int) -> str:
    if 0 < size < MIB / 100:
        return f"{size:,} bytes"
    return f"{size / GIB:.2f} GiB" if size >= GIB else f"{size / MIB:.2f} MiB"
