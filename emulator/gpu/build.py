"""Says how the mock's C++ library is built. It imports no torch, so a first compile can begin before that."""

import importlib.util
from pathlib import Path
from typing import Final

from ftruntime.compat.torch_version import torch_version
from ftruntime.system.native import build_library, needs_compiling

SOURCE: Final = Path(__file__).with_name("backend.cpp")


def _flags() -> list[str]:
    spec = importlib.util.find_spec("torch")
    assert spec is not None and spec.origin is not None, "fthsdp depends on torch"
    root = Path(spec.origin).parent
    flags = ["-std=c++20", "-O1", "-DNDEBUG", "-fvisibility-inlines-hidden", f"-I{root / 'include'}"]
    return [*flags, f"-L{root / 'lib'}", "-ltorch_cpu", "-lc10"]


def build_backend() -> Path:
    """Return the library for the installed torch. The first call compiles it. Raises BuildError."""
    return build_library(SOURCE, _flags(), key=torch_version())


def backend_needs_compiling() -> bool:
    return needs_compiling(SOURCE, _flags(), key=torch_version())
