"""Compares mock GPUs with torch's operator database (``OpInfo``), which torch tests on real GPUs.

    python benchmarks/rehearsal/operator_database.py --write   # renews emulator/gpu/missing_dtypes.json
    python benchmarks/rehearsal/operator_database.py [NAME...]

The comparison treats every floating-point tensor as too large to compute. It counts the calls that the
database expects CUDA to refuse and the mock accepts, and the valid calls that the mock's rules refuse.
It needs ``pip install expecttest``.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import traceback
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import torch

from emulator.gpu import install, refusals

DTYPES = "bool uint8 int8 int16 int32 int64 float16 bfloat16 float32 float64 complex64 complex128".split()
# Their kernels take more types than the database tests, as ``mask.bernoulli_(0.5)`` does.
TESTED_IN_PART = {"bernoulli", "hardtanh", "nan_to_num"}
SAMPLES = 6  # for each operator and type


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


def until_failure(samples: Any) -> Iterator[Any]:
    """Yield samples until making one fails, as it does where it needs the values of a skipped operation."""
    with contextlib.suppress(Exception):
        yield from samples()


def error_of(entry: Any, sample: Any) -> Exception | None:
    try:
        entry(sample.input, *sample.args, **sample.kwargs)
    except Exception as error:
        return error
    return None


def compare(entry: Any, counts: Counter[str]) -> None:
    """Run the invalid and the valid calls of one operator, and print each that ends wrongly."""
    if entry.error_inputs_func is not None:
        for wrong in until_failure(lambda: entry.error_inputs("cuda")):
            counts["invalid calls"] += 1
            if error_of(entry, wrong.sample_input) is None:
                counts["invalid calls accepted"] += 1
                print(f"accepted: {entry.name}: {str(wrong.error_regex)[:90]}", flush=True)
    for dtype in {torch.float32, torch.int64} & set(entry.supported_dtypes("cuda")):
        samples = until_failure(lambda dtype=dtype: entry.sample_inputs("cuda", dtype))
        for sample in itertools.islice(samples, SAMPLES):
            counts["valid calls"] += 1
            if error := error_of(entry, sample):
                frames = traceback.extract_tb(error.__traceback__)
                by_rule = frames[-1].filename == refusals.__file__
                counts["valid calls refused by a rule" if by_rule else "valid calls failed otherwise"] += 1
                kind = "refused" if by_rule else "failed"
                print(f"{kind}: {entry.name} {dtype}: {str(error)[:90]!r}", flush=True)


def main() -> None:
    """Write the table of missing types, or compare the named operators, or all."""
    warnings.simplefilter("ignore")
    machine = install("h100")  # first, because the database asks the GPU for its capability
    database = import_module("torch.testing._internal.common_methods_invocations").op_db
    if "--write" in sys.argv:
        source = f"OpInfo.supported_dtypes('cuda') of PyTorch {torch.__version__} (BSD-3-Clause)"
        content = {"source": source, "missing": missing_dtypes(database)}
        refusals.MISSING_DTYPES_FILE.write_text(json.dumps(content, indent=1) + "\n")
        return
    machine.compute_bytes = 4096
    counts = Counter[str]()
    access = machine.access

    def without_values(tensor: torch.Tensor, writes: bool = False) -> Any:
        found = access(tensor, writes)
        if found.block is not None and tensor.is_cuda and tensor.is_floating_point():
            found.block.has_values = False
        return found

    machine.access = without_values  # type: ignore[method-assign]
    for entry in database:
        if not sys.argv[1:] or entry.name in sys.argv[1:]:
            compare(entry, counts)
    for name, count in sorted(counts.items()):
        print(f"{name}: {count:,}")


if __name__ == "__main__":
    main()
