"""Checks what a job needs of one host: libraries, GPU, compiler, limits, NICs and transport."""

import contextlib
import os
import platform
import resource
import shutil
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Final

import torch

from ftruntime.ftar import backends
from ftruntime.ftar.transport import libfabric, ucx
from ftruntime.ftar.transport._other_ucx import other_ucx
from ftruntime.ftar.transport.nixl_wire import ucx_library
from ftruntime.ftar.waiting import first_line
from ftruntime.wire.nccl_settings import nccl_settings

from .findings import Finding

PACKAGES: Final = ("fthsdp", "torch", "triton", "nixl")
MATRIX: Final = 1024
LEAST_FILES: Final = 4096
LEAST_SHARED_BYTES: Final = 1 << 30  # NCCL and data loaders fail in a container's default of 64 MiB
SHARED_MEMORY: Final = Path("/dev/shm")


def versions(device: str) -> Finding:
    """List the versions of the libraries, and warn if FTAR lacks one."""
    found = {"python": platform.python_version()}
    for name in PACKAGES:
        with contextlib.suppress(metadata.PackageNotFoundError):
            found[name] = metadata.version(name)
    if device != "cpu":
        found["CUDA"] = str(torch.version.cuda)
        found["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    text = ", ".join(f"{name} {version}" for name, version in found.items())
    facts = found | {"system": platform.platform()}
    if missing := backends.missing_modules("ftar"):
        return Finding("versions", "warning", f"{text}; {backends.MISSING.format(missing[0])}", facts)
    return Finding("versions", "ok", text, facts)


def gpu(device: str) -> Finding:
    """Describe the GPU, or warn that there is none."""
    if device == "cpu":
        reason = "torch finds no GPU" if torch.version.cuda else "this torch is built without CUDA"
        return Finding("GPU", "warning", f"{reason}, so the other checks run on the CPU")
    if not backends.missing_modules("ftar"):
        backends.platform.check(device)
    properties = torch.cuda.get_device_properties(device)
    flushes = backends.platform.flush(device) is not None
    facts = {
        "name": properties.name,
        "capability": f"{properties.major}.{properties.minor}",
        "count": torch.cuda.device_count(),
        "flushes": flushes,
    }
    flush = "; RDMA writes are flushed" if flushes else ""
    return Finding("GPU", "ok", f"{device} of {facts['count']} is a {properties.name}{flush}", facts)


def every_gpu(device: str) -> Finding:
    """Compare a matrix product on each GPU with the CPU's. Small integers make it exact in any order."""
    devices = [f"cuda:{index}" for index in range(torch.cuda.device_count())] if device != "cpu" else [device]
    factors = torch.randint(-3, 4, (2, MATRIX, MATRIX), generator=torch.Generator().manual_seed(0)).float()
    expected = factors[0] @ factors[1]
    problems = {}
    for one in devices:
        try:
            left, right = factors.to(one)
            if wrong := int(((left @ right).cpu() != expected).sum()):
                problems[one] = f"{wrong} WRONG values"
        except RuntimeError as error:
            problems[one] = first_line(error)
    if problems:
        return Finding("", "failed", "; ".join(f"{one}: {text}" for one, text in problems.items()), problems)
    return Finding("", "ok", f"a matmul is correct on {', '.join(devices)}")


def compiler(device: str) -> Finding:
    from ftruntime.ftar.native.loop import library

    library()
    return Finding("compiler", "ok", "the C++ part of FTAR, fthsdp's all-reduce, is built")


def limits(device: str) -> Finding:
    """Check the size of shared memory, and the hard resource limits. The soft limits do not matter, because a
    rank raises them to the hard ones."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    locked_bytes = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
    shared_bytes = shutil.disk_usage(SHARED_MEMORY).total if SHARED_MEMORY.is_dir() else 0
    facts = {"open_files": files, "locked_bytes": locked_bytes, "shared_memory_bytes": shared_bytes}
    locked = "unlimited" if locked_bytes < 0 else f"{locked_bytes >> 20} MiB"
    text = f"up to {files} open files, locked memory {locked}, {shared_bytes >> 20} MiB in {SHARED_MEMORY}"
    remedies = []
    if 0 <= files < LEAST_FILES:
        remedies.append(f"raise ulimit -n to {LEAST_FILES}")
    if shared_bytes < LEAST_SHARED_BYTES:
        remedies.append(f"give {SHARED_MEMORY} at least {LEAST_SHARED_BYTES >> 20} MiB")
    return Finding("limits", "warning" if remedies else "ok", "; ".join((text, *remedies)), facts)


def transport(device: str) -> Finding:
    """Report which UCX transports would carry the gradients, with the settings that a rank would use."""
    if backends.missing_modules("ftar"):
        return Finding(
            "transport", "skipped", "without FTAR's libraries, a job on GPUs all-reduces with NCCL"
        )
    if libfabric.is_chosen():
        return Finding("transport", "warning", f"{libfabric.UNEXAMINED}; judge it by the ring's speed", {})
    if conflict := backends.ucx_conflict():
        text = f"a job on GPUs sums by nccl, because {conflict}"
        return Finding("transport", "warning", text, {"has_ftar": False})
    found = ucx.transports(ucx_library())
    ports = {
        f"{port.parents[1].name}:{port.name}": [
            _read(port / name) for name in ("state", "rate", "link_layer")
        ]
        for port in sorted(ucx.RDMA_DEVICES.glob("*/ports/*"))
    }
    settings = {name: value for name, value in os.environ.items() if name.startswith(("UCX_", "NCCL_"))}
    facts = {"transports": found, "ports": ports, "settings": {**nccl_settings(), **settings}}
    if device != "cpu" and (reason := ucx.why_no_gpu_direct(found, ucx_library())):
        return Finding("transport", "warning", f"a job all-reduces with NCCL, because {reason}", facts)
    if device != "cpu" and (warning := ucx.warning(found, ucx_library())):
        return Finding("transport", "warning", f"{ucx.describe(found)}; {warning}", facts)
    other = other_ucx()
    is_apart = other is not None and ucx_library().is_absolute() and other.parent != ucx_library().parent
    beside = f"; nixl's UCX is kept apart from {other}" if is_apart else ""
    return Finding("transport", "ok", ucx.describe(found) + beside, facts)


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8").strip()
    except OSError as error:
        return str(error.strerror)


CHECKS: Final[dict[str, Callable[[str], Finding]]] = {
    "versions": versions,
    "GPU": gpu,
    "every GPU": every_gpu,
    "compiler": compiler,
    "limits": limits,
    "transport": transport,
}
