"""Compares mock GPUs with torch's operator database (``OpInfo``), which torch tests on real GPUs.

    python -m benchmarks.rehearsal.operator_database --write   # renews emulator/gpu/missing_dtypes.json
    python -m benchmarks.rehearsal.operator_database RESULTS.json [OPERATOR ...]

The comparison treats every floating-point tensor as too large to compute. It lists the calls that the
database expects CUDA to refuse and the mock accepts, and the valid calls that fail on the mock. Without
names, it compares the operators that ``RESULTS.json`` lacks. It needs ``pip install expecttest``.
"""

import contextlib
import itertools
import json
import sys
import traceback
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from emulator.gpu import install, refusals

DTYPES = "bool uint8 int8 int16 int32 int64 float16 bfloat16 float32 float64 complex64 complex128".split()
# Their kernels take more types than the database tests, as ``mask.bernoulli_(0.5)`` does.
TESTED_IN_PART = {"bernoulli", "hardtanh", "nan_to_num"}
SAMPLES = 3  # for each operator and type
OUT_OF_SCOPE = ("jiterator", "sparse", "to_sparse")  # these need CUDA's compiler, or sparse tensors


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


def compare(entry: Any) -> list[tuple[str, str]]:
    """Run the invalid and the valid calls of one operator, and return the outcome and a detail of each."""
    outcomes = []
    # torch turns its own test off where the database is wrong about the errors.
    trusted = entry.error_inputs_func and not any(
        getattr(each, "test_name", "") == "test_errors" and each.device_type in (None, "cuda")
        for each in entry.decorators
    )
    for wrong in until_failure(lambda: entry.error_inputs_func(entry, "cuda") if trusted else ()):
        error = error_of(entry, wrong.sample_input)
        if error is None:
            outcomes.append(("invalid, accepted", str(wrong.error_regex)))
        elif isinstance(error, wrong.error_type):
            outcomes.append(("invalid, refused", ""))
        else:
            outcomes.append(("invalid, another kind of error", f"{wrong.error_type.__name__}, not {error!r}"))
    supported = entry.supported_dtypes("cuda")
    floating = [dtype for dtype in (torch.bfloat16, torch.float32, torch.complex64) if dtype in supported]
    for dtype in floating[:1] + [torch.int64] * (torch.int64 in supported):
        samples = partial(entry.sample_inputs_func, entry, "cuda", dtype, False)
        for sample in itertools.islice(until_failure(samples), SAMPLES):
            if (error := error_of(entry, sample)) is None:
                outcomes.append(("valid, accepted", ""))
                continue
            by_rule = traceback.extract_tb(error.__traceback__)[-1].filename == refusals.__file__
            outcomes.append(("valid, refused by a rule" if by_rule else "valid, failed", f"{dtype}: {error}"))
    return outcomes


def drop_floating_values(machine: Any) -> None:
    accesses = machine.accesses

    def without_values(*arguments: Any) -> Any:
        for each in (found := accesses(*arguments)):
            if each.block is not None and each.tensor.is_cuda and each.tensor.is_floating_point():
                each.block.has_values = False
        return found

    machine.accesses = without_values


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    warnings.simplefilter("ignore")
    torch.manual_seed(0)
    machine = install("h100")  # first, because the database asks the GPU for its capability
    database = import_module("torch.testing._internal.common_methods_invocations").op_db
    if sys.argv[1] == "--write":
        source = f"OpInfo.supported_dtypes('cuda') of PyTorch {torch.__version__} (BSD-3-Clause)"
        content = {"source": source, "missing": missing_dtypes(database)}
        refusals.MISSING_DTYPES_FILE.write_text(json.dumps(content, indent=1) + "\n")
        return
    machine.recorder.active = False
    drop_floating_values(machine)
    file = Path(sys.argv[1])
    results = json.loads(file.read_bytes()) if file.exists() else {}
    for entry in database:
        wanted = entry.name in sys.argv[2:] if sys.argv[2:] else entry.full_name not in results
        if wanted and not entry.name.startswith(OUT_OF_SCOPE):
            results[entry.full_name] = compare(entry)
            file.write_text(json.dumps(results))
    for name, outcomes in results.items():
        for outcome, detail in dict.fromkeys(map(tuple, outcomes)):
            if outcome not in ("valid, accepted", "invalid, refused"):
                print(f"{outcome}: {name}: {detail[:110]!r}")
    print(len(results), "operators:", dict(Counter(each[0] for found in results.values() for each in found)))


if __name__ == "__main__":
    main()
