"""Recognises means, sums and divisions at the end of a loss's autograd graph, and its precision."""

from collections.abc import Iterator
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.train.torch_internals import tree_leaves

MEAN: Final = 1  # at::Reduction::Mean
SUM: Final = 2  # at::Reduction::Sum
COMBINING: Final = ("AddBackward0", "SubBackward0", "NegBackward0", "ToCopyBackward0")
MAX_NODES: Final = 1000


def nodes_of(roots: Any) -> Iterator[Any]:
    """Yield each node of the autograd graph of the tensors in ``roots`` once."""
    nodes: list[Any] = [root.grad_fn for root in tree_leaves(roots) if isinstance(root, Tensor)]
    seen: set[Any] = {None}
    while nodes:
        if (node := nodes.pop()) not in seen:
            seen.add(node)
            yield node
            nodes += [child for child, _ in node.next_functions]


def has_coarse_nodes(roots: Any) -> bool:
    """Return whether the autograd graph of ``roots`` may compute in bfloat16 or float16. Any compiled node
    counts as such, because it hides its dtypes."""
    for node in nodes_of(roots):
        types = (output.dtype for output in node._input_metadata)
        if "Compiled" in node.name() or any(dtype in (torch.bfloat16, torch.float16) for dtype in types):
            return True
    return False


def has_float16(roots: Any) -> bool:
    """Return whether a gradient of float16 passes between two nodes of the autograd graph of ``roots``."""
    return any(one.dtype == torch.float16 for node in nodes_of(roots) for one in node._input_metadata)


def is_mean(node: Any) -> bool:
    """Return whether a node of the autograd graph is ``mean()``, or a loss function with that reduction."""
    return type(node).__name__ == "MeanBackward0" or getattr(node, "_saved_reduction", None) == MEAN


def is_divided_by(node: Any, divisor: int) -> bool:
    """Return whether each term of the loss at ``node`` ends in a division by ``divisor``.

    A term such as ``x.sum() / divisor`` does not count. It may be an ordinary mean, over a number of items
    that happens to equal ``divisor``.
    """
    return all(_divides(term, divisor) for term in _terms(node, COMBINING))


def _divides(node: Any, divisor: int) -> bool:
    if type(node).__name__ != "DivBackward0" or node.next_functions[1][0] is not None:
        return False
    other = node._saved_other
    if isinstance(other, Tensor) and other.is_cpu:
        # Under a dispatch mode, as that of a flop counter, no operator takes a saved Python number.
        other = other.tolist()
    if isinstance(other, Tensor) or other != divisor:
        return False
    return not all(map(_is_sum, _terms(node.next_functions[0][0], (*COMBINING, "MulBackward0"))))


def _is_sum(node: Any) -> bool:
    return type(node).__name__.startswith("SumBackward") or getattr(node, "_saved_reduction", None) == SUM


def _terms(root: Any, passed: tuple[str, ...]) -> list[Any]:
    """Return the terms of a loss: on each autograd path from ``root``, the first node whose type is not in
    ``passed``."""
    terms = []
    nodes = [root]
    for _ in range(MAX_NODES):
        if not nodes:
            break
        node = nodes.pop()
        if type(node).__name__ in passed:
            nodes += [child for child, _ in node.next_functions if child is not None]
        else:
            terms.append(node)
    return terms + nodes
