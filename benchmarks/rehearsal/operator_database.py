"""Writes ``emulator/gpu/missing_dtypes.json`` from torch's operator database, which torch tests on GPUs.

pip install expecttest && python benchmarks/rehearsal/operator_database.py
"""

from __future__ import annotations

import json
from collections import defaultdict
from importlib import import_module
from typing import Any

import torch

from emulator.gpu import install, refusals

DTYPES = "bool uint8 int8 int16 int32 int64 float16 bfloat16 float32 float64 complex64 complex128".split()
# Their kernels take more types than the database tests, as ``mask.bernoulli_(0.5)`` does.
TESTED_IN_PART = {"bernoulli", "hardtanh", "nan_to_num"}


def missing_dtypes(database: list[Any]) -> dict[str, str]:
    """Return the types that no variant of an operator supports on CUDA, for operators with own kernels."""
    supported = defaultdict[str, set[torch.dtype]](set)
    for entry in database:
        supported[entry.aten_name or entry.name] |= set(entry.supported_dtypes("cuda"))
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    names = (name for name in torch._C._dispatch_get_all_op_names() if has_kernel(name, "CPU"))
    native = {name.removeprefix("aten::").partition(".")[0] for name in names}
    missing = {
        name: " ".join(dtype for dtype in DTYPES if getattr(torch, dtype) not in supported[name])
        for name in sorted((native & supported.keys()) - TESTED_IN_PART)
    }
    return {name: dtypes for name, dtypes in missing.items() if 0 < len(dtypes.split()) < len(DTYPES)}


def main() -> None:
    install("h100")  # first, because the database asks the GPU for its capability
    database = import_module("torch.testing._internal.common_methods_invocations").op_db
    source = f"OpInfo.supported_dtypes('cuda') of PyTorch {torch.__version__} (BSD-3-Clause)"
    content = {"source": source, "missing": missing_dtypes(database)}
    refusals.MISSING_DTYPES_FILE.write_text(json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    main()
