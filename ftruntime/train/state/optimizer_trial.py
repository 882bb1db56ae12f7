"""Finds out which tensors optimizers will create, by running trial steps and then undoing them.

Replicas exchange a state of fixed size, so they must know it before the first update. Nothing from a trial is
kept: the optimizers initialise themselves again in their first real step. In this file, a *cell* is one entry
of an optimizer (``optimizer_cells``), and an *outline* is its serialisable description (``outlines``).
"""

import io
import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor, nn, optim

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.tensor_memory import inner_tensors, is_dense, local, memory_order, zeros_maker
from ftruntime.train.torch_internals import tree_leaves

from .objects import same
from .optimizer_cells import Cell, Cells
from .optimizers import Optimizers, Options, is_torch_optimizer, options, set_options
from .outlines import DICT, IMMUTABLE, TENSOR, Outline
from .plain_values import PLAIN
from .seeds import random_state_kept, seed_all

MORE_STEPS: Final = 8  # for optimizers outside torch; Lookahead makes its slow weights in the sixth
PART_BYTES: Final = 16 << 20


class Slot:
    """Reserves room in the training state for the tensor at ``path`` inside the optimizer entry ``cell``.

    tensor:  the optimizer's tensor, or a placeholder while the optimizer has none; None during a first step
    """

    def __init__(self, cell: Cell, path: str, like: Tensor) -> None:
        self.cell = cell
        self.path = path
        self.zeros = zeros_maker(like)
        self.tensor: Tensor | None = None
        self._layout = _layout_of(like)

    def fits(self, tensor: Tensor) -> bool:
        """Return whether ``tensor`` is dense, and lies in memory as it did in the trial."""
        is_whole = all(is_dense(local(inner)) for _, inner in inner_tensors(tensor))
        return is_whole and _layout_of(tensor) == self._layout


def slot_key(cell: Cell, path: str, tensor: Tensor) -> tuple[Any, ...]:
    """Return a key that identifies an optimizer's ``tensor`` by its entry, path, shape and dtype."""
    return cell, path, *((inner.shape, inner.dtype) for _, inner in inner_tensors(tensor))


def address_of(tensor: Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tensors which view the same memory in the same way."""
    shard = local(next(inner_tensors(tensor))[1])
    return shard.data_ptr() or id(tensor), shard.shape, shard.stride(), shard.dtype


def _layout_of(tensor: Tensor) -> list[list[int]]:
    """Return, for each inner tensor, the order in memory of its dimensions that are longer than 1."""
    shards = [local(inner) for _, inner in inner_tensors(tensor)]
    orders = [memory_order(s) if is_dense(s) else list(range(s.ndim)) for s in shards]
    return [[dim for dim in order if s.shape[dim] > 1] for s, order in zip(shards, orders, strict=True)]


class Trial:
    """Discovers what state ``optimizers`` create, by stepping them on dummy gradients of ``updated`` and
    undoing the steps. Raises ConfigError.

    slots:             one record for each optimizer tensor; ``numbers`` maps a ``slot_key`` to its index
    initial, last:     descriptions of the optimizers' entries before the first step and after the last
    outlines:          each entry's descriptions after all steps
    usual:             descriptions of the parameters' states that had the same tensors in every step
    only_tensors:      whether ``usual`` covers the states of all parameters
    added:             for each parameter group, the numeric options that the first step has added to it
    has_own_counters:  whether a step changes something that belongs to no parameter
    """

    def __init__(self, optimizers: Optimizers, cells: Cells, updated: Sequence[Tensor]) -> None:
        self._optimizers = optimizers
        self._cells = cells
        self._updated = updated
        self.slots: list[Slot] = []
        self.numbers: dict[tuple[Any, ...], int] = {}
        self.outlines: dict[Cell, list[Outline]] = {}
        self._fills: dict[int, Tensor | float] = {}
        self._spare: dict[int, Tensor] = {}  # tensors of the trial step that can serve as placeholders
        self._in_parts = optimizers.is_adam_on_cpu
        for group in optimizers.param_groups:
            for tensor in group.get("params", ()):
                tensor.grad = None  # the script may have left one, which would step even a frozen weight (!)
        self._remember()
        device = local(updated[0]).device if updated else torch.device("cpu")
        with random_state_kept(device), _without_hooks(optimizers):
            seed_all(device, "trial")
            shares = all(map(is_torch_optimizer, optimizers.all))
            self._step(_shared_zeros() if shares else torch.zeros_like, self._choose_fill)
            groups = zip(optimizers.param_groups, self._group_numbers, strict=True)
            self.added = [_added(options(group), before) for group, before in groups]
            changed = [options(group) for group in optimizers.param_groups] != self._group_numbers
            others = (o != self._before.get(c) for c, o in self.last.items() if c.parameter < 0)
            self.has_own_counters = changed or any(others)
            self._undo()
            if cells.holders:
                for _ in range(MORE_STEPS):
                    self._step(_noise_like, lambda number, tensor: None)
                self._undo()
        self._finish()

    def _remember(self) -> None:
        """Save everything that a trial optimizer step may change, so that ``_undo`` can restore it. Objects
        that exist already are at first treated as constants."""
        outliner = self._cells.outliner
        self._first_constant = len(outliner.constants)
        outliner.accepts = lambda value: True
        self._before = self._cells.read(_no_number)
        outliner.accepts = lambda value: isinstance(value, IMMUTABLE)
        self._constants = list(outliner.constants)
        existing = self._constants[self._first_constant :]
        self._unchanged = [value for value in existing if isinstance(value, Tensor)]
        copied = self._unchanged if self._in_parts else [*self._updated, *self._unchanged]
        self._copies = {
            tensor: [local(inner).clone() for _, inner in inner_tensors(tensor)] for tensor in copied
        }
        self._versions = {tensor: tensor._version for tensor in self._unchanged}
        self._helpers = [(value, _summary(value)) for value in existing if _is_helper(value)]
        self._attributes = [_summary(tensor) for tensor in self._updated]
        self._group_numbers = [options(group) for group in self._optimizers.param_groups]
        loaded = tree_leaves([v for c, v in self._cells.items() if self._cells.is_state(c)])
        self._make_variable({id(value) for value in loaded})

    def _make_variable(self, ids: set[int]) -> None:
        """Mark the optimizers' tensors whose ``id()`` is in ``ids`` as changing, so that they are saved."""
        for tensor in self._unchanged:
            if id(tensor) in ids:
                self._cells.outliner.forget(tensor)
        self._unchanged = [tensor for tensor in self._unchanged if id(tensor) not in ids]

    def _step(self, gradient: Callable[[Tensor], Tensor], seen: Callable[[int, Tensor], object]) -> None:
        if self._in_parts:
            self._step_in_parts(gradient)
        else:
            self._step_tensors(self._updated, gradient)
        self._make_variable({id(tensor) for tensor in self._unchanged if self._has_changed(tensor)})
        self._check_helpers()
        self.last = self._read(seen)
        for cell, outline in self.last.items():
            self.outlines.setdefault(cell, []).append(outline)

    def _step_in_parts(self, gradient: Callable[[Tensor], Tensor]) -> None:
        """Step and restore a few parameters at a time, which needs no copy of all. They keep the optimizer's
        order, because that numbers the slots, and stored states refer to those numbers (!)."""
        updated = set(self._updated)
        parts: dict[int, list[Tensor]] = {}
        size = 0
        for group in self._optimizers.param_groups:
            for tensor in filter(updated.__contains__, group["params"]):
                parts.setdefault(size // PART_BYTES, []).append(tensor)
                size += tensor.numel() * tensor.element_size()
        for part in parts.values():
            copies = [local(tensor).clone() for tensor in part]
            self._step_tensors(part, gradient)
            for tensor in reversed(part):
                local(tensor).copy_(copies.pop())

    def _step_tensors(self, tensors: Sequence[Tensor], gradient: Callable[[Tensor], Tensor]) -> None:
        for tensor in tensors:
            tensor.grad = gradient(tensor)
        try:
            self._optimizers.step()
        except Exception as error:
            reason = next(iter(str(error).splitlines()), "") or type(error).__name__
            raise ConfigError(
                f"{self._optimizers.name} cannot take a trial step on dense gradients ({reason}): make it "
                "ready to step before the Trainer is made, or use another optimizer"
            ) from error
        for tensor in tensors:
            tensor.grad = None

    def _has_changed(self, tensor: Tensor) -> bool:
        pairs = zip(inner_tensors(tensor), self._copies[tensor], strict=True)
        return tensor._version != self._versions[tensor] or not all(same(local(a), b) for (_, a), b in pairs)

    def _check_helpers(self) -> None:
        for helper, summary in self._helpers:
            if _summary(helper) != summary:
                raise ConfigError(
                    f"a step of {self._optimizers.name} changes a {type(helper).__name__}, which a returning "
                    "replica would not get: keep numbers, tensors, lists and dicts in the optimizer, or put "
                    "that object into state= and step it in after_update="
                )
        for tensor, summary in zip(self._updated, self._attributes, strict=True):
            if _summary(tensor) != summary:
                raise ConfigError(
                    f"a step of {self._optimizers.name} changes an attribute of a parameter, which a "
                    "returning replica would not get: keep it in the optimizer's state[param]"
                )

    def _read(self, seen: Callable[[int, Tensor], object]) -> dict[Cell, Outline]:
        """Return a serialisable description of each optimizer entry, and reserve room in the training state
        for each new tensor. ``seen(index, tensor)`` is called for every tensor that is found."""
        first: dict[tuple[Any, ...], int] = {}
        tensors = list(self._updated)

        def number_of(cell: Cell, path: str, tensor: Tensor) -> int:
            if tensor.layout != torch.strided:
                raise ConfigError(
                    f"the optimizer's {path} of {self._cells.label(cell)} must be a dense tensor"
                )
            key = slot_key(cell, path, tensor)
            if key not in self.numbers:
                self.numbers[key] = len(self.slots)
                self.slots.append(Slot(cell, path, tensor))
            seen(self.numbers[key], tensor)
            if address_of(tensor) not in first:
                tensors.append(tensor)
            return first.setdefault(address_of(tensor), self.numbers[key])

        found = self._cells.read(number_of)
        if _overlap(tensors[len(self._updated) :], self._updated):
            raise ConfigError(
                f"{self._optimizers.name} keeps views of one tensor in its state, which a returning replica "
                "would get as separate tensors: give each entry memory of its own"
            )
        return found

    def _choose_fill(self, number: int, tensor: Tensor) -> None:
        """Choose the placeholder value for an optimizer tensor that does not exist yet.

        No optimizer reads the value. But it is hashed into the digest that identifies a job, so it must be
        the value that earlier releases used.
        """
        slot = self.slots[number]
        if slot.cell.parameter < 0 or not self._cells.is_state(slot.cell):
            return
        param = self._cells.params[slot.cell.parameter]
        table = self._optimizers.states[slot.cell.table]
        one = next((one for one in self._optimizers.all if one.state is table), None)
        if one is not None and is_torch_optimizer(one):
            self._fills[number] = _first_value(one, param, slot.path)
            # Fresh host memory is slow. An accelerator's allocator reuses the memory by itself.
            if not self._cells.holders and type(shard := local(tensor)) is Tensor and shard.is_cpu:
                self._spare[number] = tensor
        elif param in self._copies and next(inner_tensors(tensor))[1] is tensor:
            before = self._copies[param][0]
            if any(torch.equal(local(tensor).to(value), value) for value in (before, local(param))):
                self._fills[number] = before

    def _undo(self) -> None:
        for tensor, copies in self._copies.items():
            if tensor not in self._versions or self._has_changed(tensor):
                for (_, inner), before in zip(inner_tensors(tensor), copies, strict=True):
                    local(inner).copy_(before)
        outliner = self._cells.outliner
        now = outliner.constants
        outliner.constants = self._constants
        self._cells.write(self._before, self.last, self._constants.__getitem__)
        outliner.constants = now
        for group, numbers in zip(self._optimizers.param_groups, self._group_numbers, strict=True):
            for key in options(group).keys() - numbers.keys():
                del group[key]
            set_options(group, numbers)

    def _finish(self) -> None:
        def keep(number: int, tensor: Tensor) -> None:
            self.slots[number].tensor = tensor

        self.initial = self._read(keep)
        self._cells.outliner.accepts = lambda value: False
        for number, slot in enumerate(self.slots):
            if slot.tensor is None:
                spare = self._spare.pop(number, None)
                if spare is not None:
                    local(spare).zero_()
                slot.tensor = slot.zeros() if spare is None else spare
                fill = self._fills.get(number, 0.0)
                if isinstance(fill, Tensor):
                    local(slot.tensor).copy_(fill)
                elif fill:
                    local(slot.tensor).fill_(fill)
        self.usual = {
            cell: outlines[0]
            for cell, outlines in self.outlines.items()
            if self._cells.is_state(cell) and _always_the_same_tensors(outlines)
        }
        self.only_tensors = len(self.usual) == sum(map(self._cells.is_state, self.outlines))


@contextmanager
def _without_hooks(optimizers: Optimizers) -> Iterator[None]:
    """Hide the step hooks of ``optimizers`` inside the block, since what a hook does cannot be undone."""
    names = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
    tables = [getattr(one, name, {}) for one in optimizers.all for name in names]
    hooks = [dict(table) for table in tables]
    for table in tables:
        table.clear()
    try:
        yield
    finally:
        for table, before in zip(tables, hooks, strict=True):
            table.update(before)


def _no_number(cell: Cell, path: str, tensor: Tensor) -> int:
    raise AssertionError("every tensor is a constant before the trial")


def _shared_zeros() -> Callable[[Tensor], Tensor]:
    """Return a ``zeros_like`` that gives equal layers the same tensor, so that a trial with its copy of the
    parameters needs no more memory than a step. Only torch's optimizers are known to keep no gradient."""
    made: dict[object, Tensor] = {}

    def zeros_like(like: Tensor) -> Tensor:
        key = type(like), like.shape, like.stride(), like.dtype, like.device, getattr(like, "_spec", None)
        if key not in made:
            made[key] = torch.zeros_like(like)
        return made[key]

    return zeros_like


def _noise_like(tensor: Tensor) -> Tensor:
    noise = torch.zeros_like(tensor)
    local(noise).normal_(std=0.01)
    return noise


def _added(now: Options, before: Options) -> Options:
    return {key: 0 if key == "step" else value for key, value in now.items() if key not in before}


def _always_the_same_tensors(outlines: Sequence[Outline]) -> bool:
    first = outlines[0]
    if type(first) is not list or first[0] != DICT or any(other != first for other in outlines):
        return False
    return all(item is None or (type(item) is list and item[0] == TENSOR) for item in first[3::2])


def _is_helper(value: object) -> bool:
    return not (value is None or isinstance(value, (*IMMUTABLE, Tensor, nn.Module, optim.Optimizer)))


class _HelperPickler(pickle.Pickler):
    """Leaves out the values of parameters, which every step changes."""

    def persistent_id(self, obj: Any) -> object:
        if isinstance(obj, nn.Parameter | nn.Module | optim.Optimizer):
            return id(obj)
        return (id(obj), obj._version) if isinstance(obj, Tensor) else None


def _summary(helper: object) -> list[object]:
    """Return a fingerprint of ``helper``, to detect changes. It covers the numbers and tensors in the
    object's attributes, or the whole object if it has no ``__dict__``, like a set or a NumPy generator."""
    if not hasattr(helper, "__dict__"):
        try:
            _HelperPickler(pickled := io.BytesIO()).dump(helper)
            return [pickled.getvalue()]
        except TypeError, AttributeError, pickle.PicklingError:
            if not (slots := getattr(helper, "__slots__", ())):
                return [repr(helper)]
            helper = SimpleNamespace(**{name: getattr(helper, name, None) for name in slots})
    leaves = tree_leaves(dict(vars(helper)))
    numbers = [repr(leaf) for leaf in leaves if type(leaf) in PLAIN and type(leaf) is not bool]
    tensors = (leaf for leaf in leaves if isinstance(leaf, Tensor) and not isinstance(leaf, nn.Parameter))
    return [*numbers, *((id(tensor), tensor._version) for tensor in tensors)]


def _overlap(tensors: Sequence[Tensor], params: Sequence[Tensor]) -> bool:
    """Return whether one of ``tensors`` shares memory with another, or with one of ``params``."""
    spans = {
        (str(shard.device), shard.data_ptr(), shard.data_ptr() + shard.nbytes, id(tensor), in_state)
        for in_state, group in ((True, tensors), (False, params))
        for tensor in group
        for shard in [local(next(inner_tensors(tensor))[1])]
        if shard.numel() and shard.data_ptr() and is_dense(shard)
    }
    return any(a[0] == b[0] and b[1] < a[2] and (a[4] or b[4]) for a, b in pairwise(sorted(spans)))


def _first_value(optimizer: optim.Optimizer, param: Tensor, key: str) -> float:
    """Return the value with which one of torch's optimizers initialises the tensor ``key`` of ``param``."""
    if (type(optimizer), key) in ((optim.NAdam, "mu_product"), (optim.ASGD, "mu")):
        return 1.0
    if (type(optimizer), key) in ((optim.ASGD, "eta"), (optim.Rprop, "step_size")):
        return float(next(g["lr"] for g in optimizer.param_groups if any(p is param for p in g["params"])))
    return 0.0
