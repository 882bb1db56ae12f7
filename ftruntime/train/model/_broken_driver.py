"""Tells a host whose CUDA cannot start from one without GPUs. To torch, both have none available."""

import os
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import torch

from ftruntime.ftar.device.cuda_driver import driver
from ftruntime.ftar.waiting import first_line

DEVICES: Final = Path("/dev")
PCI_DEVICES: Final = Path("/sys/bus/pci/devices")
NVIDIA_GPU: Final = "pci:v000010DE*bc03*"  # the module alias of this vendor's display controllers


def require_working_driver() -> None:
    """Raise RuntimeError with CUDA's error if this process has GPUs that it cannot use.

    It is no ConfigError, because the launcher must try again on another host.
    """
    if not torch.backends.cuda.is_built() or not _has_gpus() or torch.cuda.is_available():
        return
    try:
        torch.cuda.init()
    except RuntimeError as error:
        raise RuntimeError(
            f"the GPUs of this host cannot be initialised: {first_line(error)}; repair its driver, or set "
            "CUDA_VISIBLE_DEVICES= to train on its CPU"
        ) from None


def _has_gpus() -> bool:
    """Whether the host has a GPU that neither the user nor a scheduler has hidden."""
    if torch.cuda.device_count():  # it asks NVML, which may be missing or broken as well
        return True
    if os.environ.get("NVIDIA_VISIBLE_DEVICES") in ("", "none", "void"):  # a privileged container sees all
        return False
    count = sum(map(_is_granted, DEVICES.glob("nvidia[0-9]*"))) or _count_without_kernel_module()
    first = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0].strip()
    if first.isdecimal():
        return int(first) < count
    return count > 0 and first.startswith(("GPU-", "MIG-"))


def _is_granted(device: Path) -> bool:
    """Whether this process may use ``device``. Slurm leaves the GPUs of other jobs visible, but locked."""
    try:
        os.close(os.open(device, os.O_RDONLY))
    except OSError as error:
        return not isinstance(error, PermissionError | FileNotFoundError)
    return True


def _count_without_kernel_module() -> int:
    """Count the GPUs whose driver is installed but not loaded, as after an update of the kernel."""
    if driver() is None:
        return 0
    unbound = (one for one in PCI_DEVICES.glob("*/modalias") if not one.with_name("driver").exists())
    return sum(fnmatchcase(alias.read_text(), NVIDIA_GPU) for alias in unbound)
