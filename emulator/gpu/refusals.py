"""The checks that CUDA's kernels make and torch's meta kernels do not.

The types that an operator lacks on CUDA come from torch's operator database, through
``benchmarks/rehearsal/operator_database.py``. The other rules follow the checks in ATen's CUDA kernels.
"""

import json
import math
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .calls import Call, leaves, tensors_in
from .models import Model

MISSING_DTYPES_FILE = Path(__file__).with_name("missing_dtypes.json")
# For each group of arguments, the operators that need them in one type.
_ONE_DTYPE = {
    "self mat2": "mm bmm",
    "self mat1 mat2": "addmm _addmm_activation",
    "self batch1 batch2": "addbmm baddbmm",
    "self mat vec": "mv addmv",
    "self tensor other": "dot vdot linalg_cross",
    "input weight bias": "convolution native_layer_norm native_group_norm",
    "self weight": "nll_loss_forward nll_loss2d_forward _prelu_kernel",
    "self target": "binary_cross_entropy huber_loss_backward",
    "self values": "_index_put_impl",
    "self source": "index_add index_copy index_reduce masked_scatter put",
    "self src": "scatter scatter_add scatter_reduce",
    "self end": "lerp",
    "input grid": "grid_sampler_2d grid_sampler_3d",
    "x1 x2": "_cdist_forward",
    "real imag": "complex",
}
ONE_DTYPE = {name: group.split() for group, names in _ONE_DTYPE.items() for name in names.split()}
ALONG_DIM = set("gather scatter scatter_add scatter_reduce index_select index_add index_copy".split())
# Their results must not overlap themselves or their inputs, except the one that they update.
UPDATE_SELF = set(
    "scatter scatter_add scatter_reduce index_add index_copy index_fill index_reduce put".split()
)
NEED_OWN_MEMORY = UPDATE_SELF | set("gather index_select take cat kthvalue masked_select".split())
MAX_DIMS = 25  # of the kernels that index a tensor themselves
MAX_CATEGORIES = 1 << 24
CHECKED_FLOATS = (torch.float16, torch.bfloat16, torch.float32)
WRITE_A_NUMBER = ("fill_", "masked_fill_", "index_fill_", "scatter", "scatter_")
CHECK_A_NUMBER = (*WRITE_A_NUMBER, "uniform_", "random_", "bernoulli_", "native_dropout")
FLOAT8 = (torch.float8_e4m3fn, torch.float8_e5m2)
NCCL_LACKS = (torch.int16, torch.uint16)


class DeviceAssert(torch.AcceleratorError, IndexError):
    """An index is out of range. A GPU ends the kernel with a device-side assert."""


class IndexRange(NamedTuple):
    """Holds the valid range of ``indices``: each must be in [``low``, ``high``) or equal ``ignored``."""

    indices: Tensor
    low: int
    high: int
    ignored: int | None = None


def check_arguments(op: Any, named: dict[str, Any], result: Any) -> None:
    """Raise RuntimeError if CUDA refuses the call for its types or strides. Values play no part.

    ``named`` are the arguments by name, and ``result`` is what the meta kernel has returned.
    """
    name = op._opname.removesuffix("_")
    _check_one_dtype(name, named)
    dtypes = {tensor.dtype for tensor in tensors_in(*named.values())}
    first = leaves(result)[0]
    if len(dtypes) == 1 and isinstance(first, Tensor) and first.numel() and first.dtype in dtypes:
        if (dtype := _short(first.dtype)) in _missing_dtypes().get(name, "").split():
            raise RuntimeError(f"\"{name}\" not implemented for '{dtype}' on CUDA")
    if name.startswith("nll_loss") and named["target"].dtype not in (torch.int64, torch.uint8):
        raise RuntimeError(f"{name}: expected a target of type int64, but found {named['target'].dtype}")
    if name in ("masked_fill", "masked_scatter") and named["mask"].dtype != torch.bool:
        raise RuntimeError(f"{name} only supports boolean masks, but got {named['mask'].dtype}")
    if check := _RULES.get(name):
        check(named)
    each_once = torch.Tag.pointwise in op.tags or name in NEED_OWN_MEMORY or name == "bernoulli"
    if each_once and op._schema.is_mutable and name not in ("fill", "masked_fill", "index_fill"):
        check_writable(named.get("out", named.get("values", named.get("self"))))


def check_capability(name: str, model: Model) -> None:
    """Raise RuntimeError if the GPU lacks the tensor cores that an operator needs."""
    if model.capability < (8, 9) and name.startswith(("_scaled_mm", "_scaled_grouped_mm")):
        raise RuntimeError(f"torch.{name} needs compute capability 8.9 or more, which the {model.name} lacks")


def check_types_on_cpu(op: Any, kernel: Callable[..., Any], call: Call) -> None:
    """Raise the error that CUDA would give for unsupported dtypes, by trying the call on tiny CPU tensors.

    This works because CPU kernels accept the same integer dtypes as CUDA's. An operator that is not pointwise
    may also fail because of the tiny shapes. So its error is raised only if the same call works in float32.
    """
    tensors = tensors_in(*call.args, *call.kwargs.values())
    pointwise = torch.Tag.pointwise in op.tags
    computes = pointwise or torch.Tag.reduction in op.tags
    integers = any(not (t.is_floating_point() or t.is_complex()) for t in tensors)
    narrow = any(t.dtype in FLOAT8 for t in tensors) and computes
    unary = len(tensors) == 1 and any(first is tensors[0] for first in call.args[:1])
    if not (integers or narrow or "linalg" in op._opname) or not (pointwise or unary):
        return
    error = _error_of(kernel, call.on("cpu", _tiny))
    if error and (pointwise or not _error_of(kernel, call.on("cpu", lambda tensor: _tiny(tensor).float()))):
        raise error


def _error_of(kernel: Callable[..., Any], call: Call) -> Exception | None:
    try:
        call.apply(kernel)
    except (RuntimeError, IndexError, ValueError) as error:
        return error
    return None


def _tiny(tensor: Tensor) -> Tensor:
    return torch.ones([min(size, 2) for size in tensor.shape], dtype=tensor.dtype, device="cpu")


def _require(holds: object, message: str, kind: type[Exception] = RuntimeError) -> None:
    if not holds:
        raise kind(message)


def _convolution(named: dict[str, Any]) -> None:
    steps = {key: named[key] for key in ("stride", "dilation", "padding")}
    valid = min(steps["stride"] + steps["dilation"], default=1) > 0 and min(steps["padding"], default=0) >= 0
    _require(valid, f"convolution: stride and dilation must be positive, and padding not negative: {steps}")
    shape = named["weight"].shape
    groups = named["groups"]
    given = f"Given groups={groups} and a weight of size {list(shape)}, expected"
    _require(groups > 0 and len(shape) > 2 and not shape[0] % groups, f"{given} it to be divisible by groups")
    taken, made = (shape[0], shape[1] * groups) if named["transposed"] else (shape[1] * groups, shape[0])
    found = list(named["input"].shape)
    _require(found[1:2] == [taken], f"{given} input{found} to have {taken} channels")
    _require(named["bias"] is None or named["bias"].shape == (made,), f"{given} a bias of {made} elements")


def _grouped_mm(named: dict[str, Any]) -> None:
    _require(named.get("bias") is None, "_grouped_mm takes no bias: add it to the result")
    dtypes = {named["self"].dtype, named["mat2"].dtype, named.get("out_dtype")} - {None}
    valid = dtypes in ({torch.bfloat16}, {torch.float16}, {torch.float32})
    _require(valid, f"_grouped_mm needs one floating-point dtype of 16 or 32 bits, but got {dtypes}")


def _batch_norm(named: dict[str, Any]) -> None:
    dtype = named["input"].dtype
    allowed = (dtype, torch.float32) if dtype.itemsize == 2 else (dtype,)
    if (weight := named["weight"]) is not None:
        _require(weight.dtype in allowed, f"Expected weight to have type {dtype} but got {weight.dtype}")


def _dim_in_range(named: dict[str, Any]) -> None:
    count = max(1, named["self"].ndim)
    dim = named.get("dim", -1)
    expected = f"expected to be in range of [{-count}, {count - 1}], but got {dim}"
    _require(-count <= dim < count, f"Dimension out of range ({expected})", IndexError)


def _index_select(named: dict[str, Any]) -> None:
    index = named["index"]
    _require(index.ndim < 2, "index_select(): Index is supposed to be a vector", IndexError)
    _require(index.dtype in (torch.int32, torch.int64), "index_select(): Expected dtype int32 or int64")


def _index_put(named: dict[str, Any]) -> None:
    indices = named["indices"]
    check_masks(named["self"], indices)
    if all(index is None or index.dtype in (torch.int32, torch.int64) for index in indices):
        on_meta = Call((named["self"], indices), {}).on("meta", lambda t: torch.empty_like(t, device="meta"))
        wanted = list(on_meta.apply(torch.ops.aten.index.Tensor).shape)
        given = list(named["values"].shape)
        fits = all(size in (1, other) for size, other in zip(given[::-1], wanted[::-1], strict=False))
        _require(fits, f"shape mismatch: a value of shape {given} cannot be broadcast to {wanted}")


def _multinomial(named: dict[str, Any]) -> None:
    shape = named["self"].shape
    count = named["num_samples"]
    _require(len(shape) in (1, 2) and count > 0, "multinomial needs 1 or 2 dimensions, and n_sample > 0")
    _require(named.get("replacement") or count <= shape[-1], f"cannot sample {count} without replacement")
    _require(shape[-1] <= MAX_CATEGORIES, f"number of categories cannot exceed 2^24, but is {shape[-1]}")
    _outs_have_type(named, torch.int64, "out")


def _outs_have_type(named: dict[str, Any], dtype: torch.dtype, *names: str) -> None:
    for out in (named[name] for name in names if name in named):
        _require(
            out.dtype == dtype, f"Expected out tensor to have dtype {dtype}, but got {out.dtype} instead"
        )


def _selects_along_dim(named: dict[str, Any]) -> None:
    _dim_in_range(named)
    if "dim" in named or "k" in named:
        _require(named["self"].ndim < MAX_DIMS, f"CUDA Tensors cannot have more than {MAX_DIMS} dimensions")


def _cat(named: dict[str, Any]) -> None:
    counts = sorted({tensor.ndim for tensor in named["tensors"] if tensor.shape != (0,)})
    _require(0 not in counts, "zero-dimensional tensor cannot be concatenated")
    _require(len(counts) < 2, f"Tensors must have same number of dimensions: got {counts}")


def _bucketize(named: dict[str, Any]) -> None:
    found = named["boundaries"].ndim
    _require(found == 1, f"boundaries tensor must be 1 dimension, but got dim({found})")


def _scaled_mm(named: dict[str, Any]) -> None:
    both = named["self"].dtype == named["mat2"].dtype == torch.float8_e5m2
    _require(not both, "Multiplication of two Float8_e5m2 matrices is not supported", ValueError)


def _complex(named: dict[str, Any]) -> None:
    if (out := named.get("out")) is not None:
        fits = out.is_complex() and out.dtype.to_real() == named["real"].dtype
        _require(fits, f"complex: out has the type {out.dtype}, but the parts have {named['real'].dtype}")


def _fills_floats(named: dict[str, Any]) -> None:
    dtype = named["self"].dtype
    _require(dtype.is_floating_point or dtype.is_complex, f"uniform_ not implemented for '{_short(dtype)}'")


_RULES: dict[str, Callable[[dict[str, Any]], None]] = {
    "convolution": _convolution,
    "native_batch_norm": _batch_norm,
    "index_select": _index_select,
    "_index_put_impl": _index_put,
    "multinomial": _multinomial,
    "complex": _complex,
    "uniform": _fills_floats,
    "cat": _cat,
    "bucketize": _bucketize,
    "_scaled_mm": _scaled_mm,
    "_grouped_mm": _grouped_mm,
    "aminmax": lambda named: _outs_have_type(named, named["self"].dtype, "min", "max"),
    **dict.fromkeys(("median", "nanmedian", "kthvalue", "mode", "topk"), _selects_along_dim),
    **dict.fromkeys(("_softmax", "_log_softmax", "sort"), _dim_in_range),
}


def check_masks(source: Tensor, indices: list[Tensor | None]) -> None:
    """Raise IndexError if a mask among the indices has another shape than the dimensions that it covers."""
    dim = 0
    for index in indices:
        is_mask = index is not None and index.dtype == torch.bool
        if index is not None and is_mask and index.shape != source.shape[dim : dim + index.ndim]:
            found = f"{list(index.shape)} does not match the shape of the indexed tensor {list(source.shape)}"
            raise IndexError(f"The shape of the mask {found} at index {dim}")
        dim += index.ndim if index is not None and is_mask else 1


def check_numbers(name: str, named: dict[str, Any]) -> None:
    """Raise RuntimeError if a scalar argument is invalid for the CUDA kernel, such as -1e9 for float16."""
    if name in WRITE_A_NUMBER and isinstance(value := named.get("value"), int | float | complex):
        if _overflows(value, dtype := named["self"].dtype):
            raise RuntimeError(f"value cannot be converted to type {_short(dtype)} without overflow: {value}")
    elif name == "uniform_" and (low := named.get("from", 0)) > (high := named.get("to", 1)):
        raise RuntimeError(f"uniform_ expects to return a [from, to) range, but found from={low} > to={high}")
    elif name == "random_" and named.get("to") is not None and (low := named.get("from", 0)) >= named["to"]:
        raise RuntimeError(f"random_ expects 'from' to be less than 'to', but got {low} and {named['to']}")
    elif name in ("bernoulli_", "native_dropout") and isinstance(share := named.get("p"), float):
        _require(0 <= share <= 1, f"{name} expects p to be in [0, 1], but got p={share}")


def _overflows(value: complex, dtype: torch.dtype) -> bool:
    if dtype.is_complex or dtype == torch.bool:
        return False
    if dtype.is_floating_point:
        return bool(value.imag) or (
            dtype in CHECKED_FLOATS and torch.finfo(dtype).max < abs(value) < math.inf
        )
    limits = torch.iinfo(dtype)  # a negative number wraps around in an unsigned type
    return bool(value.imag) or not (limits.min or -limits.max) <= value.real <= limits.max


def check_overlap(target: Tensor, source: Tensor, same_is_safe: bool = True) -> None:
    """Raise RuntimeError if a kernel would overwrite elements of ``source`` that it has yet to read."""
    ahead, written, read = target.data_ptr() - source.data_ptr(), target.nbytes, source.nbytes
    if not (-written < ahead < read and written and read):
        return
    same = same_is_safe and not ahead and written == read and target.stride() == source.stride()
    if not same and _is_dense(target) and _is_dense(source):
        raise RuntimeError(
            "unsupported operation: some elements of the input tensor and the written-to tensor refer to a "
            "single memory location: clone() the tensor first"
        )


def check_writable(target: Tensor | None) -> None:
    """Raise RuntimeError if elements of ``target`` share memory, as those of an expanded tensor do."""
    if target is not None and target.numel():
        if any(size > 1 and not stride for size, stride in zip(target.shape, target.stride(), strict=True)):
            raise RuntimeError(
                "unsupported operation: more than one element of the written-to tensor refers to a single "
                "memory location: clone() the tensor first"
            )


def _check_one_dtype(name: str, named: dict[str, Any]) -> None:
    given = {key: named[key] for key in ONE_DTYPE.get(name, ()) if isinstance(named.get(key), Tensor)}
    if "out_dtype" in named and len(given) > 2:  # the summand may have the result's type
        del given["self"]
    if len({tensor.dtype for tensor in given.values()}) > 1:
        found = ", ".join(f"{key}: {_short(tensor.dtype)}" for key, tensor in given.items())
        raise RuntimeError(f"{name}: expected {' and '.join(given)} to have the same dtype, but got {found}")


@cache
def _missing_dtypes() -> dict[str, str]:
    missing: dict[str, str] = json.loads(MISSING_DTYPES_FILE.read_bytes())["missing"]
    return missing


def _short(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def index_ranges(op: Any, named: dict[str, Any]) -> Iterator[IndexRange]:
    """Yield each argument of the call that holds indices, with the range that the kernel asserts."""
    name = op._opname.removesuffix("_")
    source: Any = named.get("self")
    if name in ALONG_DIM or name in ("index_fill", "index_reduce"):
        size = source.size(named["dim"]) if source.ndim else 1
        yield IndexRange(named["index"], -size if name == "index_fill" else 0, size)
    elif name in ("nll_loss_forward", "nll_loss2d_forward"):
        yield IndexRange(named["target"], 0, source.size(min(1, source.ndim - 1)), named["ignore_index"])
    elif name == "multi_margin_loss":
        yield IndexRange(named["target"], 0, source.size(-1) if source.ndim else 1)
    elif name in ("max_unpool2d", "max_unpool3d"):
        yield IndexRange(named["indices"], 0, math.prod(named["output_size"]))
    elif name in ("take", "put"):
        yield IndexRange(named["index"], -source.numel(), source.numel())
    elif name in ("_embedding_bag", "_embedding_bag_forward_only"):
        yield IndexRange(named["indices"], 0, len(named["weight"]))
    elif name in ("index", "_index_put_impl"):
        dim = 0
        indices = named["indices"]
        selects_nothing = any(index is not None and not index.numel() for index in indices)
        for index in () if selects_nothing else indices:
            is_mask = index is not None and index.dtype in (torch.bool, torch.uint8)
            if index is not None and not is_mask and dim < source.ndim:
                yield IndexRange(index, -source.size(dim), source.size(dim))
            dim += index.ndim if is_mask else 1


def check_indices(name: str, allowed: IndexRange, place: str) -> None:
    """Raise DeviceAssert if an index is out of range. The indices are a CPU tensor."""
    indices = allowed.indices.long()
    wrong = indices[(indices < allowed.low) | (indices >= allowed.high)]
    if allowed.ignored is not None:
        wrong = wrong[wrong != allowed.ignored]
    if len(wrong):
        raise DeviceAssert(
            f"CUDA error: device-side assert triggered: index {int(wrong[0])} is out of range for a size of "
            f"{allowed.high}, in {name} at {place}"
        )


def check_for_nccl(call: str, tensors: list[Tensor]) -> None:
    """Raise what ``ProcessGroupNCCL`` raises for a collective that it cannot run."""
    if call.endswith(("BAND)", "BOR)", "BXOR)")):
        raise ValueError(f"Cannot use a bitwise ReduceOp with NCCL: {call}")
    for tensor in tensors:
        if tensor.dtype in NCCL_LACKS:
            raise TypeError(f"Input tensor data type is not supported for NCCL process group: {tensor.dtype}")
        if call.startswith(("all_reduce", "broadcast")) and not _is_dense(tensor):
            raise ValueError(f"Tensors must be contiguous: {call} got the strides {tensor.stride()}")


def _is_dense(tensor: Tensor) -> bool:
    return tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True)).is_contiguous()
