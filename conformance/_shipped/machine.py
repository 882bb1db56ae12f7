"""Finds this host's GPUs, NICs and optional libraries. Each ``lacks_`` function returns what is missing."""

import functools
import os
import shutil
from collections import Counter
from importlib.util import find_spec
from unittest import mock

import torch

from ftruntime.ftar import backends
from ftruntime.ftar.transport import ucx
from ftruntime.ftar.transport.nixl_wire import ucx_library
from ftruntime.protocol.errors import ConfigError


def lacks_module(name: str, package: str) -> str:
    return "" if find_spec(name) else f"{name} (pip install '{package}')"


def lacks_compiler() -> str:
    return "" if os.environ.get("CXX") or shutil.which("c++") else "C++ compiler"


def lacks_ftar() -> str:
    missing = backends.missing_modules("ftar")
    if lacking := f"{missing[-1]} ({backends.INSTALL})" if missing else lacks_compiler():
        return lacking
    from ftruntime.ftar.device.kernels import INTERPRETED

    return "compiled kernels (set TRITON_INTERPRET=0)" if INTERPRETED else ""


def lacks_gpus(count: int = 1) -> str:
    if (found := torch.cuda.device_count()) >= count:
        return ""
    if found:
        return f"set of {count} GPUs"
    return "GPU" if torch.version.cuda else "CUDA build of torch"


@functools.cache
def lacks_rdma(to_gpus: bool = False) -> str:
    """Ask UCX, since a NIC may be down, or be visible in a container that cannot open it."""
    if not any(ucx.RDMA_DEVICES.glob("*")):
        return "RDMA NIC"
    with mock.patch.dict(os.environ):
        try:
            ucx.configure("127.0.0.1")
            if not any(transport.is_rdma for transport in ucx.transports(ucx_library())):
                return "RDMA NIC that UCX can use (see fthsdp doctor)"
        except ConfigError as error:
            return f"working UCX ({error})"
        return "GPUDirect RDMA" if to_gpus and not ucx.reaches_gpus(ucx_library()) else ""


@functools.cache
def hardware() -> dict[str, str]:
    """Return the models of the GPUs, and the names of the NICs."""
    try:
        models = Counter(torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count()))
        gpus = ", ".join(f"{count} x {model}" for model, count in models.items())
    except RuntimeError as error:  # the tests on GPUs fail with it
        gpus = str(error).partition("\n")[0]
    nics = ", ".join(sorted(device.name for device in ucx.RDMA_DEVICES.glob("*")))
    return {"GPUs": gpus or "none", "RDMA NICs": nics or "none"}
