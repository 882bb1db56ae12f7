"""The mock of one module: it returns outputs of the right shapes, and computes nothing.

The module's own code runs once for each kind of input, on meta tensors. That determines the outputs, which
parameters get a gradient and what a GPU would keep for the backward pass. From then on a single autograd node
replaces the module. If a submodule has hooks, the module runs its own code every time and its submodules are
mocked instead. So all hooks of FSDP and of the user fire, in their usual order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from .border import Boundary

HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")


class Output(NamedTuple):
    """Describes one output tensor of a module."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype
    differentiable: bool


class Signature(NamedTuple):
    """Records a module's outputs, gradients and saved memory for one kind of input.

    outputs:  an ``Output`` for each returned tensor, and other values unchanged
    used:     which of its inputs and parameters get a gradient
    kept:     bytes that a GPU keeps for the backward pass, parameters not counted
    """

    outputs: tuple[Any, ...]
    spec: TreeSpec
    used: tuple[bool, ...]
    kept: int


class Common:
    """Holds the state that all mocks of one model share.

    kept:      bytes saved for the backward pass since the script last passed real tensors in
    inside:    the number of nested modules that are now running their original ``forward``
    learning:  a ``Signature`` is being recorded, so nested modules run their own code too
    """

    def __init__(self) -> None:
        self.boundary = Boundary()
        self.kept = self.inside = 0
        self.learning = False


class Mock:
    """Replaces ``module.forward``. It takes the script's real tensors, and other mocks' meta tensors."""

    def __init__(self, module: nn.Module, common: Common) -> None:
        self._module, self._code, self._common = module, module.forward, common
        self._known: dict[Any, Signature] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        leaves, spec = tree_flatten((args, kwargs))
        if not any(isinstance(leaf, Tensor) and not leaf.is_meta for leaf in leaves):
            return self._run(leaves, spec)
        boundary = self._common.boundary
        leaves, seed, rows = boundary.enter(leaves)
        if self._common.inside:  # created inside a module, bypassing the meta device
            return self._run(leaves, spec)
        self._common.kept = 0
        outputs, shape = tree_flatten(self._run(leaves, spec))
        return tree_unflatten([boundary.leave(leaf, seed, rows) for leaf in outputs], shape)

    def _run(self, leaves: list[Any], spec: TreeSpec) -> Any:
        kind = self._kind(leaves, spec)
        if self._common.learning or kind is None or _hooked(self._module):
            return self._own_code(leaves, spec)
        known = self._known.get(kind)
        if known is None:
            known = self._known[kind] = self._learn(leaves, spec)
        self._common.kept += known.kept
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
        made = iter(_Skipped.apply(known, *tensors, *self._module.parameters()))  # type: ignore[no-untyped-call]
        outputs = [next(made) if isinstance(output, Output) else output for output in known.outputs]
        return tree_unflatten(outputs, known.spec)

    def _kind(self, leaves: list[Any], spec: TreeSpec) -> Any:
        """Return a cache key of everything that the outputs may depend on, or None if it is not hashable."""
        parameters = tuple((p.dtype, p.requires_grad) for p in self._module.parameters())
        key = (
            str(spec), tuple(map(_described, leaves)), parameters, self._module.training,
            torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"),
        )  # fmt: skip
        try:
            hash(key)
        except TypeError:
            return None
        return key

    def _own_code(self, leaves: Sequence[Any], spec: TreeSpec) -> Any:
        args, kwargs = tree_unflatten(leaves, spec)
        self._common.inside += 1
        try:
            with torch.device("meta"):  # for tensors that the code creates
                return self._code(*args, **kwargs)
        finally:
            self._common.inside -= 1

    def _learn(self, leaves: list[Any], spec: TreeSpec) -> Signature:
        """Run the original ``forward`` on detached inputs, and return its output shapes, which inputs get
        gradients, and the bytes that it saves for the backward pass."""
        apart = [_detached(leaf) for leaf in leaves]
        sources = [leaf for leaf in apart if isinstance(leaf, Tensor)] + list(self._module.parameters())
        weights = {p.untyped_storage()._cdata for p in self._module.parameters()}
        kept: dict[int, Tensor] = {}

        def keep(tensor: Tensor) -> Tensor:
            if (storage := tensor.untyped_storage()._cdata) not in weights:
                kept[storage] = tensor
            return tensor

        self._common.learning = True
        try:
            with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
                outputs, shape = tree_flatten(self._own_code(apart, spec))
        finally:
            self._common.learning = False
        reached = set(_leaves_of([o for o in outputs if isinstance(o, Tensor)]))
        used = tuple(id(source) in reached for source in sources)
        size = sum(tensor.untyped_storage().nbytes() for tensor in kept.values())
        return Signature(tuple(map(_output_of, outputs)), shape, used, size)


class _Skipped(torch.autograd.Function):
    """One autograd node that replaces the module's whole graph."""

    @staticmethod
    def forward(ctx: Any, known: Signature, *sources: Tensor) -> tuple[Tensor, ...]:
        ctx.sources = [
            (source.shape, source.dtype) if used else None
            for source, used in zip(sources, known.used, strict=True)
        ]
        seen = [output for output in known.outputs if isinstance(output, Output)]
        made = [torch.empty_strided(o.shape, o.stride, dtype=o.dtype, device="meta") for o in seen]
        ctx.mark_non_differentiable(*(t for t, o in zip(made, seen, strict=True) if not o.differentiable))
        return tuple(made)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        made = (None if s is None else torch.empty(s[0], dtype=s[1], device="meta") for s in ctx.sources)
        return None, *made


def _hooked(module: nn.Module) -> bool:
    """Whether a module below ``module`` has a hook that must fire."""
    below = iter(module.modules())
    next(below)
    return any(getattr(child, hooks) for child in below for hooks in HOOKS)


def _described(leaf: Any) -> Any:
    return (leaf.shape, leaf.dtype, leaf.requires_grad) if isinstance(leaf, Tensor) else leaf


def _detached(leaf: Any) -> Any:
    return leaf.detach().requires_grad_(leaf.requires_grad) if isinstance(leaf, Tensor) else leaf


def _output_of(leaf: Any) -> Any:
    return (
        Output(leaf.shape, leaf.stride(), leaf.dtype, leaf.requires_grad)
        if isinstance(leaf, Tensor)
        else leaf
    )


def _leaves_of(outputs: list[Tensor]) -> Iterator[int]:
    """Yield the ``id`` of each tensor that gets a gradient from ``outputs``."""
    yield from (id(output) for output in outputs if output.requires_grad)  # an input that is passed through
    todo = [output.grad_fn for output in outputs if output.grad_fn is not None]
    done = set(todo)
    while todo:
        node = todo.pop()
        if hasattr(node, "variable"):
            yield id(node.variable)
        following = {node for node, _ in node.next_functions if node is not None} - done
        done |= following
        todo += following
