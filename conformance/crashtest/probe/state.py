"""Captures an unmodified script's training state by inspecting its optimizers and variables."""

from __future__ import annotations

import gc
import math
import random
import re
import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, dataloader

from emulator.gpu import heap

from ..records import Summary, Update
from . import tensors
from ._precision import is_narrow, updates_narrow
from .copies import in_script, is_of_script, is_readable

FEWEST_ELEMENTS: Final = 4  # with fewer, any tensor may seem to move towards a parameter
WRAPPERS: Final = re.compile(r"^module\.|(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
STATISTICS: Final = re.compile("running_(mean|var)")  # of BatchNorm: they are averages, but of the data
# Models and optimizers are read directly. The samples show the state of a loader, whose ``state_dict`` may
# start workers and draw random numbers.
LOADERS: Final = (DataLoader, Dataset, dataloader._BaseDataLoaderIter)
# A scheduler that is made anew with ``last_epoch=`` is right, although these notes of torch's differ.
NOTES: Final = re.compile(r"\.(_step_count|_last_lr|_get_lr_called_within_step|_is_initial)$")


class StateFinder:
    """Names the tensors that optimizers train, after the modules that hold them.

    optimizers:  all optimizers of this process, in the order of their creation
    reading:     true while the probe, and not the script, is calling a ``state_dict``
    """

    def __init__(self) -> None:
        self.optimizers: list[weakref.ref[Any]] = []
        self.reading = False
        self._names: dict[int, str] = {}  # by the id of a tensor
        self._named: list[Tensor] = []  # keeps those ids in use
        self._trained: list[tuple[str, weakref.ref[nn.Module]]] = []  # with the prefix of their names
        self._untrained: list[weakref.ref[nn.Module]] = []  # also those to which no variable leads
        self._local: Collection[str] = ()  # patterns of what a Trainer's script lets a restart reset
        self._before_forward: dict[int, dict[str, Summary]] = {}  # buffers, by the id of their module

    def live_optimizers(self) -> list[Any]:
        return [one for reference in self.optimizers if (one := reference()) is not None]

    def is_trained(self, module: nn.Module) -> bool:
        return not self._names.keys().isdisjoint(map(id, module.parameters()))

    def record_state(self, update: Update, optimizers: Sequence[Any], modules: Sequence[Any] = ()) -> None:
        """Add the weights and the optimizer state to ``update``. ``modules``: the models, if known."""
        params = [param for optimizer in optimizers for _, param in _parameters(optimizer)]
        if any(id(param) not in self._names for param in params):
            roots = list(modules) or _root_modules()
            # Names follow the order of creation, since a restart may change the order of the first steps.
            others = [] if modules else self.live_optimizers()
            self._name([*(param for one in others for _, param in _parameters(one)), *params], roots)
        for optimizer in optimizers:
            for _, param in _parameters(optimizer):
                name = self._names[id(param)]
                update.weights[name] = tensors.summarise(param)
                update.coarse |= param.element_size() < 4 or updates_narrow(optimizer)
                for key, value in optimizer.state.get(param, {}).items():
                    update.coarse |= is_narrow(value)
                    if key == "step" and type(value) in (Tensor, int, float):
                        update.optimizer[f"step of {name}"] = _summarise_count(value)
                    elif isinstance(value, Tensor | int | float):
                        update.optimizer[f"{key} of {name}"] = tensors.summarise(value)
                    elif isinstance(value, list | tuple | dict):  # as the preconditioners of Shampoo are
                        for part, each in tensors.summarise_content(str(key), value):
                            summary = each if isinstance(each, Summary) else tensors.summarise(each)
                            update.optimizer[f"{part} of {name}"] = summary

    def note_buffers(self, module: nn.Module) -> None:
        """Remember the buffers of a module before its first forward pass of a step changes them.

        Otherwise a difference in samples or random numbers would be misreported as one in BatchNorm's state.
        """
        if module._buffers and module.training and id(module) not in self._before_forward:
            self._before_forward[id(module)] = _own_buffers(module)

    def forget_buffers(self) -> None:
        self._before_forward.clear()

    def record_modules(self, update: Update, local: Collection[str] | None = None) -> None:
        """Add the trained modules' buffers, and the parameters that no optimizer moves, to ``update``.

        local: name patterns of the buffers to leave out; by default the non-persistent ones are left out
        """
        self._local = local or ()
        groups = (group for one in self.live_optimizers() for group in getattr(one, "param_groups", ()))
        moved = {id(param) for group in groups for param in group["params"]}
        for prefix, reference in self._trained:
            for path, module in _submodules(reference()):
                buffers = self._before_forward.get(id(module)) or _own_buffers(module)
                for attribute, summary in buffers.items():
                    name = WRAPPERS.sub("", f"{path}.{attribute}".lstrip("."))
                    if local is None and attribute in module._non_persistent_buffers_set:
                        continue
                    if not self._is_local(name):
                        update.buffers[f"buffer {prefix}{name}"] = summary
                for name, param in module.named_parameters(path, recurse=False):
                    # While FSDP has gathered a parameter, the module holds another tensor, which has no name.
                    is_left_out = id(param) in self._names and id(param) not in moved
                    if (is_left_out or not param.requires_grad) and is_readable(param):
                        update.other[f"frozen {prefix}{WRAPPERS.sub('', name)}"] = tensors.summarise(param)
                if type(module).get_extra_state is not nn.Module.get_extra_state:
                    kind = type(module).__name__
                    self._record_object(update, kind, module.get_extra_state, f" in {prefix}{path or kind}")

    def _is_local(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self._local)

    def record_given(self, update: Update, objects: Mapping[str, Any]) -> None:
        """Add the dicts and objects that a Trainer was given as its state to ``update``."""
        for name, one in objects.items():
            content = one if isinstance(one, dict) else one.state_dict()
            for key, value in tensors.summarise_content(name, content):
                update.other[key] = value if isinstance(value, Summary) else tensors.summarise(value)

    def record_variables(
        self, update: Update, optimizers: Sequence[Any], given: Collection[Any] | None = None
    ) -> None:
        """Add to ``update`` the state that is reachable from the script's variables: objects with a
        ``state_dict``, random generators, and parameter-shaped tensors, which may be moving averages.

        given: the objects in the state of the script's Trainer, if it has one
        """
        shapes = {param.shape for param in self._named if param.numel() >= FEWEST_ELEMENTS}
        known = [*(id(param) for one in optimizers for _, param in _parameters(one)), *map(id, optimizers)]
        modules = (module for _, root in self._trained for _, module in _submodules(root()))
        known += [id(buffer) for module in modules for buffer in module.buffers(recurse=False)]
        has_trainer = given is not None  # which seeds each microbatch, so that generators are no state
        update.generators = {} if has_trainer else tensors.global_generators()
        found = list(in_script(known))
        self._record_untrained(update, found, given)
        for path, value in [*found, *((f"optimizer {n}", one) for n, one in enumerate(optimizers, 1))]:
            kind = type(value)
            if issubclass(kind, Tensor):
                fits = is_readable(value) and value.is_floating_point() and value.shape in shapes
                if fits and not STATISTICS.search(path):
                    update.copies[path] = tensors.summarise(value)
            elif issubclass(kind, tensors.GENERATORS) and kind is not random.SystemRandom and not has_trainer:
                update.generators[f"the random generator in {path}"] = tensors.summarise_generator(value)
            elif not callable(getattr(kind, "state_dict", None)) or any(value is one for one in given or ()):
                continue
            elif issubclass(kind, Optimizer):  # a library's ``state_dict`` may gather from other ranks
                if not has_trainer and is_of_script(getattr(kind.state_dict, "__globals__", {})):
                    self._record_object(update, kind.__name__, partial(_additions, value), f" in {path}")
            elif issubclass(kind, LOADERS):
                update.unread += [] if has_trainer else [f"{kind.__name__} in {path}"]
            elif _may_be_asked(value, has_trainer):
                self._record_object(update, kind.__name__, value.state_dict, f" in {path}")

    def _record_untrained(
        self, update: Update, found: Sequence[tuple[str, Any]], given: Collection[Any] | None
    ) -> None:
        """Add the modules that no optimizer trains, such as a teacher. A script may make one at any step."""
        remembered = ((f"memory ({n})", one()) for n, one in enumerate(self._untrained, 1))
        candidates: list[tuple[str, Any]] = [*found, *remembered]
        modules = [(path, one) for path, one in candidates if _is_module(one)]
        recorded = [*(root() for _, root in self._trained), *filter(_is_module, given or ())]
        seen = {id(module) for root in recorded for _, module in _submodules(root)}
        modules = [(path, one) for path, one in modules if id(one) not in seen and not self.is_trained(one)]
        seen |= {id(child) for _, one in modules for child in one.children()}
        for where, root in modules:
            if id(root) in seen:
                continue
            seen.add(id(root))
            owner = f"the untrained {type(root).__name__} in {where}"
            # Whether FSDP has gathered it depends on its last use, which a returning replica has missed.
            if given is not None and any(hasattr(module, "unshard") for module in root.modules()):
                update.unread.append(owner)
                continue
            for path, module in root.named_modules():
                for name, param in module.named_parameters(path, recurse=False):
                    if is_readable(param) and not self._is_local(f"{where}.{name}"):
                        update.objects[f"{name} of {owner}"] = tensors.summarise(param)
                for attribute, summary in _own_buffers(module).items():
                    name = f"{path}.{attribute}".lstrip(".")
                    is_persistent = attribute not in module._non_persistent_buffers_set
                    if is_persistent and not self._is_local(f"{where}.{name}"):
                        update.objects[f"buffer {name} of {owner}"] = summary

    def _record_object(self, update: Update, kind: str, state_dict: Any, where: str) -> None:
        self.reading = True
        try:
            content = list(tensors.summarise_content(kind, state_dict()))
        except Exception:  # the script's own code, called at a time that it may not expect
            update.unread.append(kind + where)
            return
        finally:
            self.reading = False
        for name, value in content:
            if not isinstance(value, Summary) and is_readable(value):
                value = tensors.summarise(value)
            if isinstance(value, Summary) and not NOTES.search(name):
                update.objects[name + where] = value

    def record_gradients(self, update: Update, optimizer: Any) -> None:
        """Add to ``update`` the gradients that ``optimizer`` has applied, and settings such as ``lr``."""
        for group, param in _parameters(optimizer):
            if param.grad is not None and (name := self._names.get(id(param))):
                update.gradients[name] = tensors.summarise(param.grad)
                update.rates[name] = dict(_numbers(group))

    def _name(self, params: list[Tensor], roots: Sequence[Any]) -> None:
        wanted = {id(param) for param in params} - self._names.keys()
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
        self._untrained = [weakref.ref(root) for root in roots if not self.is_trained(root)]

    def _name_module(self, root: nn.Module) -> None:
        prefix = f"model {len(self._trained) + 1}: " if self._trained else ""
        self._trained.append((prefix, weakref.ref(root)))
        for name, param in root.named_parameters():
            self._named.append(param)
            self._names.setdefault(id(param), prefix + WRAPPERS.sub("", name))


def _parameters(optimizer: Any) -> Iterator[tuple[dict[str, Any], Tensor]]:
    return ((group, param) for group in optimizer.param_groups for param in group["params"])


def _summarise_count(count: Any) -> Summary:
    if isinstance(count, Tensor) and count.numel() != 1:
        return tensors.summarise(count)
    return tensors.summarise_numbers([float(count)], f"{float(count):g}")


def _own_buffers(module: nn.Module) -> dict[str, Summary]:
    buffers = module.named_buffers(recurse=False)
    return {name: tensors.summarise(buffer) for name, buffer in buffers if is_readable(buffer)}


def _additions(optimizer: Any) -> dict[str, Any]:
    """Return the entries of the optimizer's ``state_dict`` other than ``state`` and ``param_groups``."""
    return {key: each for key, each in optimizer.state_dict().items() if key not in ("state", "param_groups")}


def _is_module(value: Any) -> bool:
    return issubclass(type(value), nn.Module) and "_modules" in vars(value)


def _may_be_asked(value: Any, has_trainer: bool) -> bool:
    """Return whether the ``state_dict`` of ``value`` can be called without changing the training."""
    kind = type(value)
    if issubclass(kind, nn.Module):
        return False
    # torch's helpers for a wrapper of model and optimizer step the optimizer if it has no gradients.
    wraps_optimizer = any(isinstance(part, Optimizer) for part in getattr(value, "__dict__", {}).values())
    return not (has_trainer and wraps_optimizer and not hasattr(kind, "step"))


def _submodules(root: nn.Module | None) -> list[tuple[str, nn.Module]]:
    return [] if root is None else list(root.named_modules())


def _root_modules() -> list[nn.Module]:
    """Return the modules of this process that are part of no other module."""
    gc.collect()
    modules = list(filter(_is_module, heap.get_objects()))
    children = {id(child) for module in modules for child in module.children()}
    return [module for module in modules if id(module) not in children]


def _numbers(group: dict[str, Any]) -> Iterator[tuple[str, float]]:
    for key, value in group.items():
        several = isinstance(value, tuple | list) and key != "params"
        for index, number in enumerate(value if several else [value]):
            scalar = isinstance(number, Tensor) and number.numel() == 1
            if (scalar or isinstance(number, float) or type(number) is int) and math.isfinite(number):
                yield f"{key}[{index}]" if several else key, float(number)
