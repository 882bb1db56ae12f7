"""Builds the stand-in for NVIDIA's libraries (``stand_in.h``)."""

import os
import subprocess
from pathlib import Path

from ftruntime.ftar.device import flags

HERE = Path(__file__).parent
WORDS = ("TAIL", "ABORT", "PULSE", "DEADLINE", "EXPIRED", "HEADS", "LINE", "FIELDS", "UNIT")


def build(folder):
    """Compile it into ``folder``, and return the variables under which a process uses it."""
    compiler = ["cc", "-O1", "-shared", "-fPIC", *(f"-D{name}={getattr(flags, name)}" for name in WORDS)]
    nvml = {HERE / "nvml.c"}
    for name, sources in {"libcuda.so.1": {*HERE.glob("*.c")} - nvml, "libnvidia-ml.so.1": nvml}.items():
        subprocess.run([*compiler, f"-Wl,-soname,{name}", "-o", folder / name, *sources], check=True)
    return {
        "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7",
        "DISABLE_ADDMM_CUDA_LT": "1",  # it has no cuBLASLt
        "LD_PRELOAD": str(folder / "libcuda.so.1"),
        "LD_LIBRARY_PATH": str(folder),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE.parents[1]), os.environ.get("PYTHONPATH")])),
        "TRITON_LIBCUDA_PATH": str(folder),
        "TRITON_CACHE_DIR": os.environ.get("TRITON_CACHE_DIR", str(folder / "triton")),
        "TRITON_INTERPRET": "0",
        "UCX_MEM_CUDA_HOOK_MODE": "none",
        "UCX_MEMTYPE_CACHE": "n",
    }
