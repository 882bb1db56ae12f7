"""Computes a ``torch.compile`` graph's integer tensors before the graph runs, since its kernels are skipped.

These are the graph's integer outputs and the block masks of its FlexAttention. They become additional inputs
of the graph. An integer tensor that depends on floating-point values stays in the graph.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.fx import Graph, GraphModule, Node
from torch.multiprocessing.reductions import StorageWeakRef

from .calls import map_tensors, tensors_in
from .compiled_indices import writes
from .placeholders import is_inexact


class Prelude:
    """Splits off the part of a graph that can be computed in advance, because it needs only integer tensors
    with real values. ``has_values`` says whether a tensor has them."""

    def __init__(self, graph: GraphModule, has_values: Callable[[Tensor], bool]) -> None:
        self._graph = graph
        self._known: dict[Node, None] = {}
        for node in graph.graph.nodes:
            plain = all(not is_inexact(t) and has_values(t) and _is_static(t) for t in _tensors(node))
            if plain and node.op not in ("get_attr", "output") and self._knows(*node.all_input_nodes):
                self._known[node] = None
        inputs = {memory for node in graph.graph.find_nodes(op="placeholder") for memory in _memories(node)}
        changes = [(node, user) for node in self._known for user in node.users if writes(user, node)]
        if any(not self._knows(user) or _memories(node) & inputs for node, user in changes):
            self._known.clear()  # the rest of the graph, or the program, would miss that change
        returned = _integers(graph.graph.output_node())
        attention = graph.graph.find_nodes(op="call_function", target=torch.ops.higher_order.flex_attention)
        needed = dict.fromkeys(returned + [mask for node in attention for mask in _integers(node)])
        self.results = [node for node in needed if self._knows(node) and node.op != "placeholder"]
        self.has_all_returned = self._knows(*returned)

    def _knows(self, *nodes: Node) -> bool:
        return all(node in self._known for node in nodes)

    def function(self) -> Callable[..., Any]:
        """Return a function that precomputes the graph's integer tensors, leaving its arguments unchanged."""
        part = Graph()
        copies: dict[Node, Node] = {}
        for node in self._graph.graph.nodes:
            if self._knows(node) or node.op == "placeholder":
                copies[node] = part.node_copy(node, copies.__getitem__)
        part.output([copies[node] for node in self.results])
        forward = GraphModule(self._graph, part).forward
        used = [self._knows(node) for node in self._graph.graph.find_nodes(op="placeholder")]

        def run(*args: Any) -> Any:
            with torch.no_grad():
                given = zip(args, used, strict=True)
                return forward(*(map_tensors(torch.clone, arg) if use else arg for arg, use in given))

        return run

    def remainder(self) -> tuple[GraphModule, list[Tensor]]:
        """Return a graph that takes the precomputed tensors as extra last inputs, and an example of each."""
        rest = Graph()
        copies: dict[Node, Node] = {}
        for node in self._graph.graph.find_nodes(op="placeholder"):
            copies[node] = rest.node_copy(node)
        for node in self.results:
            copies[node] = rest.placeholder(f"known_{node.name}")
            copies[node].meta["example_value"] = node.meta["example_value"]
        for node in self._graph.graph.nodes:
            if node not in copies:
                copies[node] = rest.node_copy(node, copies.__getitem__)
        like = (node.meta["example_value"] for node in self.results)
        examples = [torch.empty_strided(t.shape, t.stride(), dtype=t.dtype, device=t.device) for t in like]
        return GraphModule(self._graph, rest), examples


def _tensors(node: Node) -> list[Tensor]:
    return tensors_in(node.meta.get("example_value"))


def _memories(node: Node) -> set[StorageWeakRef]:
    plain = map(torch.func.debug_unwrap, _tensors(node))  # The wrappers of ``vmap`` have no storage.
    return {StorageWeakRef(t.untyped_storage()) for t in plain if t.layout == torch.strided}


def _integers(user: Node) -> list[Node]:
    """Return the arguments of a node that are integer tensors."""
    values = {node: node.meta.get("example_value") for node in user.all_input_nodes}
    return [node for node, value in values.items() if isinstance(value, Tensor) and not is_inexact(value)]


def _is_static(tensor: Tensor) -> bool:
    return all(isinstance(size, int) for size in (*tensor.shape, *tensor.stride()))
