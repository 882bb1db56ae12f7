"""Fits the coefficients in ``emulator/gpu/timing/costs.json``.

    pip download --no-deps aiconfigurator-core==0.12.0
    python -m benchmarks.rehearsal.fit_costs aiconfigurator_core-0.12.0-*.whl

Products, attention and collectives are fitted to the operator timings in that wheel. Benchmarks run in short
bursts, and a GPU that trains lowers its clock. So one more coefficient for each GPU, ``sustained``, is
fitted to the published run that ``published_runs.toml`` marks. The rest are the constants below.
"""

import io
import math
import sys
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import pyarrow.parquet
from msgspec.structs import replace

from benchmarks.rehearsal.published import predicted_seconds, read_runs
from emulator.gpu.models import MODELS
from emulator.gpu.timing.costs import FILE, CostFile, Costs, Rate
from emulator.gpu.timing.work import FAMILY_OF, Work, attention, product

SOURCES = [
    "Products, forward attention and NCCL on one host are fitted to the operator timings of NVIDIA's "
    "aiconfigurator-core 0.12.0 (Apache-2.0). Its memory bandwidths, their share of 0.8 and the latency of "
    "3 us are used as given there.",
    "'sustained' is fitted to the published runs that benchmarks/rehearsal/published_runs.toml marks.",
    "The other figures are assumptions, which benchmarks/rehearsal/fit_costs.py explains.",
]
KERNEL_S = 3e-6
MEMORY_SHARE = 0.8
STRIDED_SHARE = 0.5  # assumed for kernels that cannot use vector loads
BACKWARD_SHARE = 0.85  # of the forward kernel's rate; FlashAttention 2 reaches 63 and 73 % of an A100's peak
CUDNN_OVER_FLASH = 1.7  # on Hopper; huggingface/transformers#48163 measured 1.7 to 2.3
FLEX_SHARE = 0.85  # assumed, of FlashAttention 2
EFFICIENT_SHARE = 0.6  # assumed, of FlashAttention 2, for the kernel that takes a mask
FLOAT32_ATTENTION_SHARE = 1 / 6  # That kernel multiplies float32 as three products in TF32.
TRITON_SHARE = 0.7  # assumed, of a product's rate
ARITHMETIC_SHARE = 0.2  # assumed, of the rate of float32 products, for factorizations and the like
CONVOLUTION_SHARE = 0.5  # assumed, of a product's rate
DEPTHWISE_SHARE = 0.15  # assumed, of the rate of float32 products: tensor cores are of no use to it
PCIE_SHARE, PCIE_HOP_S = 0.35, 1e-5  # assumed for collectives of GPUs that have no NVLink
HOST_BYTES_PER_S = 50e9  # assumed for one rank's share of its host's memory bandwidth
# Two A100 traces in HolisticTraceAnalysis's tests launch a kernel every 20 to 43 us, at the median of each
# thread. The profiler is assumed to double that.
ASSUMED = {"launch_s": 16e-6, "collective_s": 40e-6, "interference": 0.2}
Timings = list[tuple[Work, float]]


@dataclass(frozen=True)
class Gpu:
    """Data-sheet figures of a GPU, and the names of its timings in the wheel."""

    system: str
    vllm: str
    sglang: str
    nccl: str
    memory_bytes_per_s: float
    float32_flops: float
    pcie_bytes_per_s: float
    network_gbps: float
    float64_flops: float


GPUS = {
    "a100": Gpu("a100_sxm", "0.14.0", "0.5.10", "2.27.3", 2.039e12, 19.5e12, 32e9, 200, 19.5e12),
    "h100": Gpu("h100_sxm", "0.24.0", "0.5.14", "2.29.2", 3.35e12, 67e12, 64e9, 400, 67e12),
    "b200": Gpu("b200_sxm", "0.24.0", "0.5.14", "2.29.2", 7.7e12, 75e12, 64e9, 400, 37e12),
    "l40s": Gpu("l40s", "0.24.0", "0.5.14", "2.27.3", 0.864e12, 91.6e12, 32e9, 100, 1.4e12),
}
# These have the chip of another GPU, and memory of this bandwidth.
VARIANTS = {"a100-40gb": ("a100", 1.555e12), "h100-96gb": ("h100", 2.4e12), "h200": ("h100", 4.8e12)}
# These are not fitted. At 700 W, the H200 keeps up at least the rate that its chip has at 500 W.
SUSTAINS_LIKE = {"a100-40gb": "a100", "h200": "h100-96gb", "l40s": "a100"}
# These have no timings, and get the L40S's in proportion to their data sheets: bytes a second, operations a
# second in float32, and an assumed factor for their tensor cores. Power limits those of the L40S and of the
# small cards, but not those of a GeForce, which sum in 32 bits at half their rate.
FROM_DATA_SHEETS = {
    "a10": (0.6e12, 31.2e12, 1.0),
    "l4": (0.3e12, 30.3e12, 0.85),
    "rtx4090": (1.008e12, 82.6e12, 1.5),
    "rtx5090": (1.792e12, 104.8e12, 1.5),
    "t4": (0.32e12, 8.1e12, 0.85),
    "v100": (0.9e12, 15.7e12, 1.2),
    "v100-32gb": (0.9e12, 15.7e12, 1.2),
    "rtx3090": (0.936e12, 35.6e12, 1.5),
    "a6000": (0.768e12, 38.7e12, 1.2),
}
ON_LINKS = {"host_copy", "host_compute", *(kind for kind in FAMILY_OF if FAMILY_OF[kind] == "collectives")}
IN_FLOAT32 = {"product_32", "product_64", "arithmetic", "depthwise"}


def rows(wheel: zipfile.ZipFile, gpu: Gpu, path: str) -> list[dict[str, Any]]:
    content = wheel.read(f"aiconfigurator_core/systems/data/{gpu.system}/{path}_perf.parquet")
    return pyarrow.parquet.read_table(io.BytesIO(content)).to_pylist()


def timings(wheel: zipfile.ZipFile, gpu: Gpu) -> Iterator[tuple[Work, float]]:
    """Yield the timings of the sizes that training uses, in seconds."""
    for row in rows(wheel, gpu, f"gemm/vllm/{gpu.vllm}/gemm"):
        item_bytes = {"bfloat16": 2, "fp8": 1}.get(row["gemm_dtype"])
        smallest = 1024 if item_bytes == 2 else 4096
        if item_bytes and min(row["m"] // 2, row["n"], row["k"]) >= smallest:
            shapes = (row["m"], row["k"]), (row["k"], row["n"])
            # A timing in 8 bits includes the cast of the left matrix, which a program runs by itself.
            cast_bytes = 3 * row["m"] * row["k"] if item_bytes == 1 else 0
            seconds = row["latency"] / 1e3 - cast_bytes / (MEMORY_SHARE * gpu.memory_bytes_per_s)
            yield product("", f"product_{8 * item_bytes}", *shapes, item_bytes), seconds
    for row in rows(wheel, gpu, f"attention/sglang/{gpu.sglang}/context_attention"):
        query = row["batch_size"], row["num_heads"], row["isl"], row["head_dim"]
        plain = row["kv_cache_dtype"] == row["attn_dtype"] == "bfloat16" and not row.get("window_size")
        if plain and row["isl"] >= 512 and row["head_dim"] <= 128 and query[0] * query[1] >= 32:
            yield attention("", "cudnn", query, row["isl"], causal=True), row["latency"] / 1e3
    for row in rows(wheel, gpu, f"comm/nccl/{gpu.nccl}/nccl"):
        if row["nccl_dtype"] == "half" and row["message_size"] >= 1 << 22 and row["num_gpus"] == 8:
            kind = row["op_name"].replace("alltoall", "all_to_all")
            ranks = row["num_gpus"]
            yield (
                Work("", kind, 0, 2 * row["message_size"], ranks=ranks, per_host=ranks),
                row["latency"] / 1e3,
            )


def least_squares(errors: Callable[[np.ndarray], np.ndarray], start: list[float]) -> np.ndarray:
    """Return the positive values near ``start`` that minimise the squared errors, by Gauss and Newton."""
    logs = np.log(start)
    for _ in range(12):
        here = errors(np.exp(logs))
        slopes = [(errors(np.exp(logs + 1e-4 * unit)) - here) / 1e-4 for unit in np.eye(len(logs))]
        logs -= np.linalg.lstsq(np.transpose(slopes), here, rcond=1e-3)[0].clip(-0.5, 0.5)
    return np.exp(logs)


def fit_rate(name: str, measured: Timings, start: Rate, free: list[str]) -> Rate:
    """Fit the ``free`` fields of a rate to the timings of one kind, and print what error remains."""
    kind = measured[0][0].kind
    sample = measured[:: 1 + len(measured) // 1000]

    def errors(values: np.ndarray, among: Timings = sample) -> np.ndarray:
        rate = replace(start, **dict(zip(free, values.tolist(), strict=True)))
        costs = Costs({kind: rate}, sustained=1, network_gbps=1, **ASSUMED)
        return np.log([costs.seconds(work) / seconds for work, seconds in among])

    values = least_squares(errors, [getattr(start, field) for field in free])
    print(f"{name} {kind}: {len(measured)} timings, mean error {abs(errors(values, measured)).mean():.1%}")
    return replace(start, **dict(zip(free, values.tolist(), strict=True)))


def slower(rate: Rate, share: float) -> Rate:
    return replace(rate, flops_per_s=share * rate.flops_per_s, scores_per_s=share * rate.scores_per_s)


def fit_rates(name: str, gpu: Gpu, measured: Timings, hopper_flash: Rate | None) -> dict[str, Rate]:
    memory = Rate(KERNEL_S, MEMORY_SHARE * gpu.memory_bytes_per_s)
    rates = {}
    for kind in dict.fromkeys(work.kind for work, _ in measured):
        if kind.startswith("product"):
            start, free = replace(memory, flops_per_s=5e14), ["latency_s", "flops_per_s"]
        elif kind == "cudnn" and name not in ("a100", "l40s"):
            start, free = (
                Rate(1e-5, memory.bytes_per_s, 5e14, 2e12),
                ["latency_s", "flops_per_s", "scores_per_s"],
            )
        elif kind == "cudnn":  # these timings have one head size
            start, free = Rate(1e-5, memory.bytes_per_s, 2e14), ["latency_s", "flops_per_s"]
        else:
            start, free = Rate(5e-6, 3e11), ["latency_s", "bytes_per_s"]
        rates[kind] = fit_rate(name, [each for each in measured if each[0].kind == kind], start, free)
    if name == "l40s":  # Its host moved 1.4 GB/s in these timings, a twentieth of what PCIe carries.
        over_pcie = Rate(PCIE_HOP_S, PCIE_SHARE * gpu.pcie_bytes_per_s)
        rates |= {kind: over_pcie for kind in rates if FAMILY_OF[kind] == "collectives"}
    # The timings are of FlashAttention 2 on the A100, and of kernels as fast as cuDNN's on later GPUs.
    # FlashAttention 2 uses none of Blackwell's new instructions, so it keeps Hopper's rate there.
    flash = rates["cudnn"] if name in ("a100", "l40s") else slower(rates["cudnn"], 1 / CUDNN_OVER_FLASH)
    rates["flash"] = hopper_flash if name == "b200" and hopper_flash else flash
    rates["flex"] = slower(rates["flash"], FLEX_SHARE)
    rates["efficient"] = slower(rates["flash"], EFFICIENT_SHARE)
    rates["attention_32"] = slower(rates["flash"], FLOAT32_ATTENTION_SHARE)
    forward = ("flash", "cudnn", "flex", "efficient", "attention_32")
    rates |= {f"{kind}_backward": slower(rates[kind], BACKWARD_SHARE) for kind in forward}
    product_32 = replace(rates["product_16"], flops_per_s=0.8 * gpu.float32_flops)
    return rates | {
        "product_8": rates.get("product_8", rates["product_16"]),
        "product_tf32": slower(rates["product_16"], 0.5),
        "product_32": product_32,
        "product_64": replace(product_32, flops_per_s=0.8 * gpu.float64_flops),
        "arithmetic": slower(product_32, ARITHMETIC_SHARE),
        "convolution": slower(rates["product_16"], CONVOLUTION_SHARE),
        "convolution_32": slower(rates["product_16"], CONVOLUTION_SHARE / 2),
        "depthwise": slower(product_32, DEPTHWISE_SHARE),
        "memory": memory,
        "triton": replace(memory, flops_per_s=TRITON_SHARE * rates["product_16"].flops_per_s),
        "host_compute": Rate(1e-5, HOST_BYTES_PER_S),
        "strided": Rate(KERNEL_S, STRIDED_SHARE * gpu.memory_bytes_per_s),
        "host_copy": Rate(1e-5, MEMORY_SHARE * gpu.pcie_bytes_per_s),
        "broadcast": rates["all_gather"],
        "send": rates["all_to_all"],
    }


def with_bandwidth(costs: Costs, share: float) -> Costs:
    rates = {
        kind: rate if kind in ON_LINKS else replace(rate, bytes_per_s=share * rate.bytes_per_s)
        for kind, rate in costs.rates.items()
    }
    return replace(costs, rates=rates, peak=replace(costs.peak, bytes_per_s=share * costs.peak.bytes_per_s))


def from_data_sheet(name: str, l40s: Costs) -> Costs:
    bytes_per_s, float32_flops, factor = FROM_DATA_SHEETS[name]
    costs = with_bandwidth(l40s, bytes_per_s / GPUS["l40s"].memory_bytes_per_s)
    tensor_share = factor * MODELS[name].peak_flops / MODELS["l40s"].peak_flops
    float32_share = float32_flops / GPUS["l40s"].float32_flops
    rates = {
        k: slower(rate, float32_share if k in IN_FLOAT32 else tensor_share) for k, rate in costs.rates.items()
    }
    peak = replace(costs.peak, flops_per_s=MODELS[name].peak_flops)
    return replace(costs, rates=rates, peak=peak, timed=False)


def fit_sustained(name: str, costs: Costs) -> float:
    runs = [run for run in read_runs() if run.fitted == "sustained" and run.gpu == name]

    def errors(values: np.ndarray) -> np.ndarray:
        tried = replace(costs, sustained=float(values[0]))
        return np.log([predicted_seconds(run, tried) / run.step_seconds for run in runs])

    return min(1.0, float(least_squares(errors, [0.9])[0])) if runs else 1.0


def rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: rounded(item) for key, item in value.items() if item != math.inf}
    return float(f"{value:.3g}") if isinstance(value, float) else value


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    wheel = zipfile.ZipFile(sys.argv[1])
    gpus: dict[str, Costs] = {}
    for name, gpu in GPUS.items():
        hopper_flash = gpus["h100"].rates["flash"] if "h100" in gpus else None
        rates = fit_rates(name, gpu, list(timings(wheel, gpu)), hopper_flash)
        peak = Rate(0, gpu.memory_bytes_per_s, MODELS[name].peak_flops)
        checked = any(run.gpu == name for run in read_runs())
        gpus[name] = Costs(rates, 1, network_gbps=gpu.network_gbps, peak=peak, checked=checked, **ASSUMED)
    for name, (like, bytes_per_s) in VARIANTS.items():
        gpus[name] = with_bandwidth(gpus[like], bytes_per_s / GPUS[like].memory_bytes_per_s)
    sustained = {name: fit_sustained(name, gpus[name]) for name in gpus if name not in SUSTAINS_LIKE}
    print(f"sustained: {rounded(sustained)}")
    gpus = {name: replace(gpus[name], sustained=sustained[SUSTAINS_LIKE.get(name, name)]) for name in gpus}
    gpus |= {name: from_data_sheet(name, gpus["l40s"]) for name in FROM_DATA_SHEETS}
    content = rounded(msgspec.to_builtins(CostFile(SOURCES, gpus)))
    FILE.write_bytes(msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n")


if __name__ == "__main__":
    main()
