"""Checks that the indices of embeddings and losses are in range, in a graph of ``torch.compile``.

The mock skips the graph's fused kernels, so a bad index would go unnoticed there. Instead, indices are
checked before the graph runs. That is possible only if they are inputs of the graph or slices of inputs.
"""

import operator
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch.nn.functional as F
from torch import Tensor
from torch.fx import GraphModule, Node
from torch.fx.experimental.symbolic_shapes import is_concrete_int

from ftruntime.compat.traced_sizes import traced_size

from .machine import Machine, PlainTorch, host_view
from .places import program_place
from .refusals import IndexRange, check_indices

KEEP_ALL_VALUES = set("view reshape flatten contiguous long to squeeze unsqueeze transpose clone".split())
# For each function, the names of its arguments up to the last that matters here.
ARGUMENTS: dict[Any, list[str]] = {
    F.embedding: ["input", "weight"],
    F.cross_entropy: ["input", "target", "weight", "size_average", "ignore_index"],
    F.nll_loss: ["input", "target", "weight", "size_average", "ignore_index"],
}


class Lookup(NamedTuple):
    """Describes an embedding or a loss, whose ``indices`` must be below ``size`` or equal ``ignored``."""

    name: str
    indices: Node
    size: Any
    ignored: int | None


def lookups(graph: GraphModule) -> Iterator[Lookup]:
    """Yield a ``Lookup`` for each embedding in the graph, and each loss whose targets are class indices."""
    for node in graph.graph.nodes:
        if node.op == "call_function" and node.target in ARGUMENTS:
            named = dict(zip(ARGUMENTS[node.target], node.args, strict=False), **node.kwargs)
            if node.target is F.embedding:
                yield Lookup("embedding", named["input"], _example(named["weight"]).size(0), None)
            elif not _example(named["target"]).is_floating_point():
                scores = _example(named["input"])
                size = scores.size(min(1, scores.ndim - 1))
                yield Lookup(node.target.__name__, named["target"], size, named.get("ignore_index", -100))


def count_tokens(machine: Machine, found: Sequence[Lookup]) -> None:
    """Record how many tokens the graph looks up in the embedding that has the largest vocabulary."""
    sizes = [(each.size, _example(each.indices).numel()) for each in found if each.name == "embedding"]
    if sizes:
        vocabulary, tokens = max((traced_size(rows), traced_size(count)) for rows, count in sizes)
        machine.recorder.count_tokens(tokens, vocabulary)


def check_lookups(machine: Machine, found: Sequence[Lookup], inputs: dict[Node, Any]) -> None:
    """Queue a bounds check for each embedding or loss in ``found`` whose indices are known before the graph
    runs. ``inputs`` are the graph's arguments."""
    with machine.lock, PlainTorch():
        for name, node, size, ignored in found:
            indices = _known_indices(machine, node, inputs)
            if indices is not None and is_concrete_int(size) and not isinstance(ignored, Node):
                stream = machine.backend.current_stream(-1)
                machine.streams.tick(stream)
                allowed = IndexRange(indices, 0, int(size), ignored)
                machine.submit(stream, partial(check_indices, name, allowed, program_place()))


def _known_indices(machine: Machine, node: Node, inputs: dict[Node, Any]) -> Tensor | None:
    """Return the values of ``node`` as a CPU tensor of any shape, or None if the graph must run first."""
    if any(writes(user, node) for user in node.users):
        return None
    if node in inputs:
        given = inputs[node]
        plain = type(given) is Tensor and given.is_cuda
        return host_view(given) if plain and machine.access(given).exact else None
    source = node.args[0] if node.args else None
    if not isinstance(source, Node):
        return None
    if node.op == "call_method" and node.target in KEEP_ALL_VALUES:
        return _known_indices(machine, source, inputs)
    if node.target is operator.getitem and source in inputs and node.all_input_nodes == [source]:
        whole = _known_indices(machine, source, inputs)
        return None if whole is None else whole[node.args[1]]  # type: ignore[index]
    return None


def writes(user: Node, tensor: Node) -> bool:
    """Tell whether a call may change ``tensor`` in place, as ``labels[labels == pad] = -100`` does."""
    name = getattr(user.target, "__name__", str(user.target))
    in_place = name.endswith("_") or name in ("setitem", "iadd", "isub", "imod", "imul", "ifloordiv")
    return in_place and user.args[:1] == (tensor,)


def _example(node: Node) -> Tensor:
    example: Tensor = node.meta["example_value"]
    return example
