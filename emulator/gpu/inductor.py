"""A back end of ``torch.compile`` that gives a compiled graph the memory that it has on a GPU.

Inductor fuses the graph and plans its buffers as usual. Its calls of torch's operators run on the mock, and
the Triton kernels that it generates are skipped.
"""

import math
import re
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from typing import Any

import torch
from filelock import FileLock, Timeout
from torch import Tensor
from torch.fx import GraphModule

from ftruntime.compat.traced_sizes import traced_size

from .block_masks import visited_share
from .calls import tensors_in
from .compiled_indices import check_lookups, count_tokens, lookups
from .compiled_integers import Prelude
from .cuda_module import replace
from .flash_kernels import skip_attention
from .machine import INTEGER_FACTOR, Machine, PlainTorch
from .origins import in_backward
from .placeholders import is_inexact
from .timing.work import Work
from .triton_kernels import skip_kernel
from .workloads import distinct_bytes, guessed_product_flops

PART = "torch.compile"
WAIT_S = 120.0  # for another process that compiles the same graph; a fault may have stopped it
FLEX_SIZES = re.compile(r"^ +(ZQ|HQ|Q_LEN|KV_LEN|QK_HEAD_DIM)(?: ?: tl.constexpr)? = (\w+)$", re.MULTILINE)
LOOP_SIZE = re.compile(r"([xyz]|r\d_)numel$")
LOAD_OR_STORE = re.compile(r"tl\.(?:load|store|atomic_\w+)\(((?:in|out|in_out)_ptr\d+) \+")
FLEX_WRITES = {
    "flex": re.compile(r"out_ptr|arg_(LSE|MAX)"),
    "flex_backward": re.compile(r"out_ptr|arg_D[QV]"),
}
# These would time kernels on the GPU, or compile them.
SETTINGS = {
    "compile_threads": 1,
    "shape_padding": False,
    "graph_partition": False,  # only CUDA graphs need it, and it is slow
    "max_autotune": False,
    "max_autotune_gemm": False,
    "benchmark_fusion": False,
    "triton.cudagraphs": False,
    "triton.autotune_at_compile_time": False,
    "bundle_triton_into_fx_graph_cache": False,
}


def compile_graph(machine: Machine, graph: GraphModule, inputs: list[Any]) -> Callable[..., Any]:
    """Return a function that runs ``graph``: compiled by Inductor, or eager if its values are needed."""
    tensors = [tensor for tensor in _tensors(graph) if tensor.is_cuda]
    if all(_has_values(machine, tensor) for tensor in tensors):
        machine.substitute(PART, "graphs of small tensors ran eagerly, to compute their values")
        return graph.forward
    prelude = Prelude(graph, partial(_has_values, machine))
    if not prelude.has_all_returned:
        machine.substitute(PART, "graphs that return integers ran eagerly, with eager mode's memory")
        return graph.forward
    try:
        _patch_inductor(machine)
        with machine.recorder.unrecorded():  # only the rank that misses the cache runs the compiler's kernels
            if prelude.results:
                compiled = _with_prelude(machine, prelude, inputs)
            else:
                compiled = _compile(machine, graph, inputs)
    except torch._dynamo.exc.RestartAnalysis:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
        machine.substitute(PART, f"a graph ran eagerly, with eager mode's memory, after {reason}")
        return graph.forward
    machine.substitute(PART, "Inductor planned the buffers, and its kernels were skipped")
    return _watching_indices(machine, graph, compiled)


def _compile(machine: Machine, graph: GraphModule, inputs: list[Any]) -> Callable[..., Any]:
    """Compile ``graph``. If another process has begun to, wait until torch finds its result in the cache."""
    compile_fx = import_module("torch._inductor.compile_fx").compile_fx
    compile_: Callable[[], Callable[..., Any]] = partial(compile_fx, graph, inputs, config_patches=SETTINGS)
    if folder := machine.compile_folder:
        begun = folder / f"graph-{zlib.crc32(graph.code.encode())}-of-gpu-{torch.cuda.current_device()}"
        with suppress(Timeout), FileLock(f"{begun}.lock", timeout=WAIT_S):
            if not begun.exists():  # the others do not take turns, since torch cannot cache every graph
                begun.touch()
                return compile_()
    return compile_()


def _with_prelude(machine: Machine, prelude: Prelude, inputs: list[Any]) -> Callable[..., Any]:
    compute = prelude.function()
    remainder, examples = prelude.remainder()
    compiled = _compile(machine, remainder, [*inputs, *examples])

    def run(*args: Any) -> Any:
        with machine.recorder.as_one_kernel("integers"):
            integers = compute(*args)
        return compiled(*args, *integers)

    return run


def _watching_indices(
    machine: Machine, graph: GraphModule, compiled: Callable[..., Any]
) -> Callable[..., Any]:
    """Wrap ``compiled`` to count tokens and check indices, which Inductor's skipped kernels cannot do."""
    found = list(lookups(graph))
    placeholders = graph.graph.find_nodes(op="placeholder")

    def run(*args: Any) -> Any:
        if not in_backward():
            count_tokens(machine, found)
            check_lookups(machine, found, dict(zip(placeholders, args, strict=True)))
        return compiled(*args)

    return run if found else compiled


def _tensors(graph: GraphModule) -> list[Tensor]:
    nodes = (node for part in graph.modules() if isinstance(part, GraphModule) for node in part.graph.nodes)
    return tensors_in([node.meta.get("example_value") for node in nodes])


def _has_values(machine: Machine, tensor: Tensor) -> bool:
    limit_bytes = machine.compute_bytes * (1 if is_inexact(tensor) else INTEGER_FACTOR)
    return traced_size(tensor.numel()) * tensor.itemsize <= limit_bytes


class _SkippedKernel:
    """Replaces a Triton kernel that Inductor generated, and infers its outputs from the parameter names."""

    def __init__(self, machine: Machine, name: str, source: str) -> None:
        self._machine = machine
        self._name = name
        self._multiplies = "tl.dot" in source  # as a kernel of the program's own may
        self._uses = Counter(LOAD_OR_STORE.findall(source))
        signature = re.search(r"^def \w+\((.*)\):", source, re.MULTILINE)
        self._parameters = [word.strip() for word in signature[1].split(",")] if signature else []
        self._flex_sizes = dict(FLEX_SIZES.findall(source)) if "arg_KV_NUM_BLKS" in self._parameters else {}

    def run(self, *args: Any, **options: Any) -> None:
        machine = self._machine
        named = dict(zip(self._parameters, args, strict=False))
        tensors = {name: value for name, value in named.items() if isinstance(value, Tensor)}
        if shape := self._flex_shape(named):
            kind = "flex_backward" if "arg_DO" in named else "flex"
            written = [tensors.pop(name) for name in list(tensors) if FLEX_WRITES[kind].match(name)]
            mask = [tensors.get(f"arg_{name}") for name in ("KV_NUM_BLKS", "FULL_KV_NUM_BLKS")]
            masked = tensors["arg_KV_IDX"].numel() > 1
            share = visited_share(machine, tensors["arg_KV_IDX"], *mask) if masked else None
            skip_attention(machine, kind, (list(tensors.values()), written), shape, masked, share)
            return
        with machine.lock, PlainTorch():
            accesses = [machine.access(tensor, "out_ptr" in name) for name, tensor in tensors.items()]
            loops = [size for name, size in named.items() if LOOP_SIZE.match(name)]
            visits = math.prod(loops) if loops else 0
            moved = sum(self._moved_bytes(name, tensor, visits) for name, tensor in tensors.items())
            kind = "triton" if self._multiplies else "memory"
            flops = guessed_product_flops(list(tensors.values())) if self._multiplies else 0
            # A fused broadcast, as in pairwise distances, visits far more elements than its tensors hold.
            if visits > moved and not flops:
                kind, flops = "arithmetic", 2 * visits
            skip_kernel(machine, self._name, accesses, Work(self._name, kind, flops, moved))

    def _moved_bytes(self, name: str, tensor: Tensor, visits: int) -> int:
        """Return how many bytes of an argument the kernel reads and writes in ``visits`` loop iterations.

        Inductor passes the whole tensor even to a lookup or a slice, but a load or a store touches only one
        element per iteration. If the loops or the argument's uses are not known, the whole tensor counts.
        """
        whole = distinct_bytes(tensor) * (2 if "in_out" in name else 1)
        return min(whole, self._uses[name] * visits * tensor.itemsize) or whole

    def _flex_shape(self, named: dict[str, Any]) -> tuple[list[int], int] | None:
        """Return the shape of the query and the number of keys, if this is FlexAttention."""
        words = [self._flex_sizes.get(size, "") for size in ("ZQ", "HQ", "Q_LEN", "QK_HEAD_DIM", "KV_LEN")]
        sizes = [int(word) if word.isdecimal() else named.get(word, 0) for word in words]
        return (sizes[:4], sizes[4]) if all(sizes) else None


@cache
def _patch_inductor(machine: Machine) -> None:
    def kernel(compiler: Any, name: str, source: str, device_str: str = "cuda") -> _SkippedKernel:
        return _SkippedKernel(machine, name, source)

    def empty(size: Any, stride: Any, dtype: torch.dtype) -> Tensor:
        return torch.empty_strided(size, stride, dtype=dtype, device="cuda")

    replace(import_module("torch._inductor.async_compile").AsyncCompile, triton=kernel)
    # In torch 2.16 the graph's own module calls this, which would replace the mock's driver by NVIDIA's.
    replace(import_module("torch._inductor.runtime.triton_helpers"), set_driver_to_gpu=lambda: None)
    replace(import_module("torch._C._dynamo.guards"), _empty_strided_cuda=empty)
    # A failure of the backward graph must come early enough for the eager fallback.
    replace(import_module("torch._functorch.config"), force_non_lazy_backward_lowering=True)
    # The user's caches must neither answer for a mock, nor keep what was made for one.
    folder, graphs = machine.compile_folder, import_module("torch._inductor.codecache")
    passes = import_module("torch._functorch._aot_autograd.autograd_cache")
    replace(graphs.FxGraphCache, _get_tmp_dir=lambda: f"{folder}/compiled-graphs")
    replace(passes.AOTAutogradCache, _get_tmp_dir=lambda: f"{folder}/compiled-passes")
    replace(import_module("torch._functorch.config"), enable_autograd_cache=bool(folder))
    replace(import_module("torch._inductor.config"), fx_graph_cache=bool(folder), compile_threads=1)
    for module in (graphs, import_module("torch._inductor.runtime.triton_compat")):
        replace(module, triton_key=lambda: "mock")  # or each process hashes all of Triton
