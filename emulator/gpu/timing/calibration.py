"""Calibrates the kernel cost model with a trace that ``torch.profiler`` has recorded on a real GPU.

The shapes in the trace give the work of each matmul, attention, elementwise kernel and collective. Each
*family* of work, such as all matmuls, gets one factor: its measured time divided by its predicted time.
"""

import gzip
import math
import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_TRACE_MIB
from ftruntime.system.files import decoded, read_input

from ..models import Model
from .costs import Costs
from .work import FAMILY_OF, PRODUCT_KINDS, Work, attention, product

RECORD_IT = (
    "record a step with torch.profiler.profile(record_shapes=True), and give export_chrome_trace's file"
)
PRODUCTS = re.compile(r"aten::(add|b|badd)?mm$")
ATTENTION = re.compile(r"aten::_scaled_dot_product_(flash|cudnn)_attention(_backward)?$")
ELEMENTWISE = re.compile(r"aten::(add|sub|mul|div|silu|gelu|relu|sqrt|(silu|gelu)_backward)_?$")
FUSED = re.compile(r"triton_(poi|red|per)_")
TF32_KERNELS = re.compile(r"tf32|tensorop")
COLLECTIVES = {"allreduce": "all_reduce", "allgather": "all_gather", "reducescatter": "reduce_scatter"}
ITEM_BYTES = {
    "bfloat16": 2,
    "half": 2,
    "float": 4,
    "double": 8,
    "int": 4,
    "long": 8,
    "long int": 8,
    "byte": 1,
}
MIN_PREDICTED_S = 1e-3  # a family with less work in the trace keeps its costs
PLAUSIBLE = 20  # no GPU differs from its model by a larger factor


class _Event(msgspec.Struct):
    name: str = ""
    cat: str = ""
    tid: int | str = 0
    ts: float = 0
    dur: float = 0
    args: dict[str, Any] = {}


class _Trace(msgspec.Struct, rename="camel"):
    trace_events: list[_Event]
    device_properties: list[dict[str, Any]] = []


def calibrated(costs: Costs, file: Path, model: Model, gpus_per_host: int) -> Costs:
    """Return the cost model ``costs``, scaled to match the profiler trace ``file`` for each family of kernels
    (such as matmuls) in the trace. Raises ConfigError and OSError."""
    trace = _read(file)
    for device in trace.device_properties[:1]:
        if device.get("computeMajor", model.capability[0]) != model.capability[0]:
            raise ConfigError(f"{file} is from a {device.get('name')}, not a {model.name}: change --mock-gpu")
    try:
        timed = [*_kernels(trace.trace_events), *_collectives(trace.trace_events, gpus_per_host)]
    except (LookupError, TypeError, ValueError) as error:
        raise ConfigError(f"{file} has shapes that cannot be read ({error!r}): {RECORD_IT}") from None
    durations = defaultdict[Work, list[float]](list)
    for work, seconds in timed:
        durations[work].append(seconds)
    measured = defaultdict[str, float](float)
    predicted = defaultdict[str, float](float)
    for work, each_s in durations.items():  # the median leaves out waits for a late rank
        measured[FAMILY_OF[work.kind]] += median(each_s) * len(each_s)
        predicted[FAMILY_OF[work.kind]] += costs.seconds(work) * len(each_s)
    factors = {
        key: measured[key] / seconds for key, seconds in predicted.items() if seconds > MIN_PREDICTED_S
    }
    if not factors:
        raise ConfigError(f"{file} has too few GPU kernels with shapes: {RECORD_IT}")
    for family, factor in factors.items():
        if not 1 / PLAUSIBLE < factor < PLAUSIBLE:
            raise ConfigError(
                f"{file}: {family} took {factor:.3g} times the predicted time: record a later step"
            )
    return costs.scaled(factors)


def _read(file: Path) -> _Trace:
    try:
        content = read_input(file, "a profiler trace", MOST_TRACE_MIB, {b"\x1f\x8b": gzip.open})
        return msgspec.json.decode(decoded(content), type=_Trace)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfigError(f"{file} is no profiler trace ({error}): {RECORD_IT}") from None


def _kernels(events: list[_Event]) -> Iterator[tuple[Work, float]]:
    """Yield the ``Work`` and measured kernel seconds of each traced operator that the cost model covers."""
    operators = defaultdict[int | str, list[_Event]](list)  # by thread
    for event in sorted(events, key=lambda event: event.ts):
        known = any(pattern.match(event.name) for pattern in (PRODUCTS, ATTENTION, ELEMENTWISE, FUSED))
        if event.cat == "cpu_op" and known and event.args.get("Input Dims"):
            earlier = operators[event.tid]
            if not earlier or earlier[-1].ts + earlier[-1].dur <= event.ts:
                earlier.append(event)
    launches = {e.args.get("correlation"): e for e in events if e.cat in ("cuda_runtime", "cuda_driver")}
    kernels = defaultdict[tuple[int | str, int], list[_Event]](list)
    for event in events:
        if event.cat == "kernel" and (launch := launches.get(event.args.get("correlation"))):
            on_thread = operators[launch.tid]
            index = bisect_right(on_thread, launch.ts, key=lambda operator: operator.ts) - 1
            if index >= 0 and launch.ts <= on_thread[index].ts + on_thread[index].dur:
                kernels[launch.tid, index].append(event)
    for (thread, index), launched in kernels.items():
        if work := _work(operators[thread][index], " ".join(kernel.name for kernel in launched)):
            yield work, sum(kernel.dur for kernel in launched) / 1e6


def _work(operator: _Event, kernel_names: str) -> Work | None:
    name = operator.name
    given = zip(operator.args["Input Dims"], operator.args["Input type"], strict=True)
    tensors = [(shape, size) for shape, dtype in given if shape and (size := _item_bytes(dtype))]
    if not tensors:
        return None
    if PRODUCTS.match(name):
        (left, item_bytes), (right, _) = tensors[-2:]
        tf32 = item_bytes == 4 and TF32_KERNELS.search(kernel_names)
        return product(name, "product_tf32" if tf32 else PRODUCT_KINDS[item_bytes], left, right, item_bytes)
    if found := ATTENTION.match(name):
        query, key = (shape for shape, _ in (tensors[1:3] if found[2] else tensors[:2]))
        flags = [value for value in operator.args.get("Concrete Inputs", ()) if value in ("True", "False")]
        causal_at = 1 if found[0].endswith("cudnn_attention") else 0  # it follows compute_log_sumexp there
        if len(flags) <= causal_at:
            return None
        return attention(name, found[1] + (found[2] or ""), query, key[2], flags[causal_at] == "True")
    sizes = [math.prod(shape) * item_bytes for shape, item_bytes in tensors]
    if FUSED.match(name):  # its arguments include its results
        return Work(name, "memory", bytes=sum(sizes))
    return Work(name, "memory" if "vectorized" in kernel_names else "strided", bytes=sum(sizes) + max(sizes))


def _collectives(events: list[_Event], gpus_per_host: int) -> Iterator[tuple[Work, float]]:
    for event in events:
        args = event.args
        if event.cat != "kernel" or args.get("Group size", 1) < 2:
            continue
        name = args.get("Collective name", "").replace("_", "")
        kind = next((kind for start, kind in COLLECTIVES.items() if name.startswith(start)), None)
        if kind and (item_bytes := _item_bytes(args["dtype"])):
            size = max(args["In msg nelems"], args["Out msg nelems"]) * item_bytes
            listed = re.findall(r"\d+", args.get("Process Group Ranks", "")) or range(args["Group size"])
            per_host = max(Counter(int(rank) // gpus_per_host for rank in listed).values())
            yield Work(kind, kind, bytes=size, ranks=args["Group size"], per_host=per_host), event.dur / 1e6


def _item_bytes(dtype: str) -> int | None:
    return ITEM_BYTES.get(dtype.lower().removeprefix("c10::"))
