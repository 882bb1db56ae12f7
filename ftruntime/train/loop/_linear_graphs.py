"""Reads the backward graph of compiled code, to see whether its results are proportional to the loss.

Custom functions and hooks are a part of that graph. A *gradient* is any value in it that depends on the
incoming gradients. An operator that is not listed here only makes the ranks wait (``_own_units``).
"""

from __future__ import annotations

from typing import Any, Final

import torch
from torch.fx import Graph, Node

from ftruntime.train.torch_internals import tree_leaves

# These are linear in their first argument.
LINEAR: Final = frozenset(
    "_conj _to_copy _unsafe_index _unsafe_view alias as_strided clone convert_element_type "
    "cumsum detach diagonal div expand flip gather getitem index index_select mean neg permute repeat "
    "reshape rev roll select slice split split_with_sizes squeeze sum t transpose tril triu unbind unsqueeze "
    "view view_as_complex view_as_real".split()
)
PRODUCTS: Final = frozenset("_grouped_mm bmm dot mm mul mv".split())
SHAPED: Final = frozenset("empty_like new_empty new_empty_strided new_zeros zeros zeros_like".split())
FILLED: Final = frozenset("full full_like new_full scalar_tensor".split())  # with their last argument
UNROUNDED: Final = (torch.bfloat16, torch.float16, torch.float32, torch.float64, torch.complex64)
# The places of the arguments that an operator adds up, or chooses from.
TERMS: Final = {
    "copy": (1,),
    "where": (1, 2),
    **dict.fromkeys(["cat", "stack"], (0,)),
    **dict.fromkeys(["add", "sub", "as_strided_scatter", "select_scatter", "slice_scatter"], (0, 1)),
    **dict.fromkeys(["_unsafe_index_put", "constant_pad_nd", "index_put", "masked_fill"], (0, 2)),
    **dict.fromkeys(["_unsafe_masked_index_put_accumulate", "index_add", "scatter", "scatter_add"], (0, 3)),
}


def first_nonlinear(graph: Graph) -> str:
    """Return the first operator of ``graph`` that may not keep the proportion, or "" if all do."""
    gradients: set[Node] = set()
    zeros: set[Node] = set()
    for node in graph.nodes:
        name = _operator(node)
        if node.op == "placeholder":
            if node.name.startswith("tangents"):
                gradients.add(node)
        elif node.op == "output":
            if not all(result in gradients or result in zeros for result in node.all_input_nodes):
                return "a constant gradient"
        elif _is_zero(name, node, zeros):
            zeros.add(node)
        elif not (gradients.isdisjoint(node.all_input_nodes) or name.startswith("sym_")):
            if not _is_linear(name, node, gradients, zeros):
                return str(node.target)
            gradients.add(node)
    return ""


def _operator(node: Node) -> str:
    """Return the name of one of torch's own operators without its overload, and "" for any other."""
    is_torchs = getattr(node.target, "namespace", "aten") in ("aten", "prims", "higher_order")
    return getattr(node.target, "__name__", "").partition(".")[0] if is_torchs else ""


def _is_zero(name: str, node: Node, zeros: set[Node]) -> bool:
    if name in FILLED:
        return bool(node.args[-1] == 0)
    return name in SHAPED or (name in LINEAR and node.args[0] in zeros)


def _is_hidden_constant(term: object) -> bool:
    """Return whether ``term`` is a constant whose value the graph does not show. The zeros with which
    torch masks and scatters look like this if the forward pass has saved them, or in a cached graph."""
    if not isinstance(term, Node):
        return False
    return term.op == "get_attr" or (term.op == "placeholder" and term.name.startswith("full_default"))


def _is_linear(name: str, node: Node, gradients: set[Node], zeros: set[Node]) -> bool:
    if name in TERMS:
        terms: list[Any] = tree_leaves([node.args[at] for at in TERMS[name] if at < len(node.args)])
        others = [term for term in terms if not (term in gradients or term in zeros or term == 0)]
        return all(name not in ("add", "sub") and _is_hidden_constant(term) for term in others)
    if name == "fma":
        return node.args[2] in gradients and (node.args[0] in gradients) != (node.args[1] in gradients)
    if "_backward" in name:
        return True
    if sum(one in gradients for one in tree_leaves((node.args, node.kwargs))) > 1:
        return False
    dtypes = (one for one in (*node.args, *node.kwargs.values()) if isinstance(one, torch.dtype))
    if node.kwargs.get("rounding_mode") or not all(dtype in UNROUNDED for dtype in dtypes):
        return False
    return name in PRODUCTS or (name in LINEAR and node.args[0] in gradients)
