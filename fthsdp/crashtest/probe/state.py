"""Finds the state of a training script from outside, starting at its optimizers, and summarises it."""

from __future__ import annotations

import gc
import math
import re
import weakref
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final

from torch import Tensor, nn

from ..records import Update
from .copies import copies_in_script
from .tensors import combined, summarise

FEWEST_ELEMENTS: Final = 4  # with fewer, any tensor may seem to move towards a parameter
WRAPPERS: Final = re.compile(r"^module\.|(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")


class StateFinder:
    """Names the tensors that optimizers train, after the modules that hold them."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}  # by the id of a tensor
        self._named: list[Tensor] = []  # keeps those ids in use
        self._trained: list[tuple[str, weakref.ref[nn.Module]]] = []  # with the prefix of their names
        self._copies: list[tuple[str, weakref.ref[nn.Module]]] = []

    def record_state(self, update: Update, optimizers: Sequence[Any], modules: Sequence[Any] = ()) -> None:
        """Add the weights and the optimizer state to ``update``. ``modules``: the models, if known."""
        params = [param for optimizer in optimizers for _, param in _parameters(optimizer)]
        if any(id(param) not in self._names for param in params):
            self._name(params, modules)
        for optimizer in optimizers:
            for _, param in _parameters(optimizer):
                name = self._names[id(param)]
                update.weights[name] = summarise(param)
                update.coarse |= param.element_size() < 4
                for key, value in optimizer.state.get(param, {}).items():
                    if isinstance(value, Tensor | int | float):
                        update.optimizer[f"{key} of {name}"] = summarise(value)

    def record_buffers_and_copies(self, update: Update) -> None:
        """Add the trained modules' buffers and frozen parameters, and untrained models, to ``update``."""
        for prefix, reference in self._trained:
            for path, module in _submodules(reference()):
                for name, buffer in module.named_buffers(path, recurse=False):
                    if name.rpartition(".")[2] not in module._non_persistent_buffers_set:
                        update.other[f"buffer {prefix}{WRAPPERS.sub('', name)}"] = summarise(buffer)
                for name, param in module.named_parameters(path, recurse=False):
                    if not param.requires_grad and _has_values(param):
                        update.other[f"frozen {prefix}{WRAPPERS.sub('', name)}"] = summarise(param)
        copies = defaultdict(list)
        for kind, reference in self._copies:
            for path, module in _submodules(reference()):
                for name, param in module.named_parameters(path, recurse=False):
                    if id(param) not in self._names and _has_values(param):
                        copies[f"{name} of the untrained {kind}"].append(summarise(param))
        update.other |= {name: combined(namesakes) for name, namesakes in copies.items()}

    def record_possible_averages(self, update: Update, optimizers: Sequence[Any]) -> None:
        """Add the script's other tensors of a parameter's shape to ``update``, for ``moving_averages``."""
        shapes = {param.shape for param in self._named if param.numel() >= FEWEST_ELEMENTS}
        known = [*(id(param) for one in optimizers for _, param in _parameters(one)), *map(id, optimizers)]
        modules = (module for _, root in self._trained for _, module in _submodules(root()))
        known += [id(buffer) for module in modules for buffer in module.buffers(recurse=False)]
        update.copies = {path: summarise(tensor) for path, tensor in copies_in_script(shapes, known)}

    def record_gradients(self, update: Update, optimizer: Any) -> None:
        """Add the gradients that ``optimizer`` has applied, and their groups' numbers, to ``update``."""
        for group, param in _parameters(optimizer):
            if param.grad is not None and (name := self._names.get(id(param))):
                update.gradients[name] = summarise(param.grad)
                update.rates[name] = dict(_numbers(group))

    def _name(self, params: list[Tensor], modules: Sequence[Any]) -> None:
        wanted = {id(param) for param in params} - self._names.keys()
        roots = list(modules) or _root_modules()
        sizes = {id(root): len(wanted & set(map(id, root.parameters()))) for root in roots}
        for param in params:
            if id(param) in self._names:
                continue
            holders = [root for root in roots if any(param is held for held in root.parameters())]
            if holders:
                self._name_module(max(holders, key=lambda root: (sizes[id(root)], type(root).__name__)))
            else:
                self._named.append(param)
                self._names[id(param)] = f"tensor {len(self._named)} outside the model"
        untrained = [root for root in roots if self._names.keys().isdisjoint(map(id, root.parameters()))]
        self._copies = [(type(root).__name__, weakref.ref(root)) for root in untrained]

    def _name_module(self, root: nn.Module) -> None:
        prefix = f"model {len(self._trained) + 1}: " if self._trained else ""
        self._trained.append((prefix, weakref.ref(root)))
        for name, param in root.named_parameters():
            self._named.append(param)
            self._names.setdefault(id(param), prefix + WRAPPERS.sub("", name))


def _parameters(optimizer: Any) -> Iterator[tuple[dict[str, Any], Tensor]]:
    return ((group, param) for group in optimizer.param_groups for param in group["params"])


def _submodules(root: nn.Module | None) -> list[tuple[str, nn.Module]]:
    return [] if root is None else list(root.named_modules())


def _has_values(param: Tensor) -> bool:
    return not (nn.parameter.is_lazy(param) or param.is_meta)


def _root_modules() -> list[nn.Module]:
    """Return the modules of this process that are part of no other module."""
    gc.collect()
    modules = [
        one for one in gc.get_objects() if issubclass(type(one), nn.Module) and "_modules" in vars(one)
    ]
    children = {id(child) for module in modules for child in module.children()}
    return [module for module in modules if id(module) not in children]


def _numbers(group: dict[str, Any]) -> Iterator[tuple[str, float]]:
    for key, value in group.items():
        several = isinstance(value, tuple | list) and key != "params"
        for index, number in enumerate(value if several else [value]):
            scalar = isinstance(number, Tensor) and number.numel() == 1
            if (scalar or isinstance(number, float) or type(number) is int) and math.isfinite(number):
                yield f"{key}[{index}]" if several else key, float(number)
