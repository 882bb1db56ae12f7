"""Keeps the state of a script's optimizers in a fixed set of tensors plus a serialised remainder.

Trial steps (``optimizer_trial``) find every tensor that an optimizer will create, and each gets a *slot*.
Until the tensor exists, its slot holds a placeholder that no optimizer step uses. Everything else, such as
step counts and which slots are in use, is serialised in ``values``.

``values`` lists only the entries whose structure differs from that in the trial steps, so it is a few bytes
for torch's optimizers. It is empty in a job's initial state, and also in trained states of earlier releases.
``begin_update`` tells these two cases apart by the number of the next step.
"""

import copy
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from operator import is_not
from typing import Any

from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.tensor_memory import bytes_of, inner_tensors, local

from ._unread_moments import LazyEntry, UnreadMoments, plain_entry
from .optimizer_cells import Cell, Cells
from .optimizer_trial import Trial, address_of, slot_key
from .optimizers import Optimizers, Options, options, set_options
from .outlines import Outline, tensors_in
from .plain_values import pack
from .state_tensor import PER_RANK, Part

VALUES_NAME = "the optimizer's numbers"
OTHER_OPTIMIZER = (
    "give the Trainer the optimizer as it was; for another, export the checkpoint's weights, and begin a "
    "job with them in another folder"
)


class OptimizerState:
    """Records what ``optimizers`` held after the last update. Raises ConfigError.

    names:    the names of the model's parameters
    trained:  the parameters that get gradients, in the order of the buckets
    outside:  names of the tensors outside the model that the optimizers update, such as master weights
    parts:    all tensors of the optimizers; ``owners`` has the parameter that each belongs to, or None
    unread:   those that a start has left in the storage. Set it before ``load``

    ``expected_bytes`` estimates how large ``values`` will grow. It is 0 if a few bytes are enough.
    """

    unread: UnreadMoments | None = None

    def __init__(
        self,
        optimizers: Optimizers,
        names: Mapping[Any, str],
        trained: Sequence[Tensor],
        outside: Mapping[Tensor, str],
    ) -> None:
        self._optimizers = optimizers
        self._outside = outside
        self._cells = Cells(optimizers, {**names, **outside}, names.keys() - set(trained))
        first: dict[str, int] = {}  # a shrunk replica has each name once for each of its positions
        self._portable = [
            first.setdefault(name, at) for at, name in enumerate([*names.values(), *outside.values()])
        ]
        self._group_keys = [set(group) for group in optimizers.param_groups]
        trial = Trial(optimizers, self._cells, [*trained, *outside])
        self._slots = trial.slots
        self._numbers = trial.numbers
        self._trial_outlines = trial.outlines
        self._has_own_counters = trial.has_own_counters
        self._initial = self._outlines = trial.initial
        self._usual = {c: o for c, o in trial.initial.items() if not self._cells.is_state(c)} | trial.usual
        self._describe(trained, trial.only_tensors and not outside)
        self._used: set[int] = set()
        self._released: set[int] = set()
        self._on_host = False
        self._seen: list[Any] = []
        self._undecided = all(self._usual.get(cell) == outline for cell, outline in trial.initial.items())
        self.expected_bytes = (
            0 if self._standard and not trial.has_own_counters else 2 * len(self._packed(trial.last))
        )
        self._adds_numbers = any(trial.added)
        if self._undecided:
            groups = zip(optimizers.param_groups, trial.added, strict=True)
            self._write(self._usual, [options(group) | added for group, added in groups])
        else:
            self._read()

    def _describe(self, trained: Sequence[Tensor], standard: bool) -> None:
        """Sort and name the optimizers' tensors. ``standard`` means the layout of torch's state_dicts."""
        place = {param: at for at, param in enumerate([*trained, *self._outside])}
        counts = Counter[tuple[Any, str]]()
        described = []
        for slot in self._slots:
            in_state = slot.cell.parameter >= 0 and self._cells.is_state(slot.cell)
            owner = self._cells.params[slot.cell.parameter] if in_state else None
            key = slot.path or "value"
            unique = (slot.cell.parameter if in_state else slot.cell, key)
            counts[unique] += 1
            if counts[unique] > 1:
                key += f"_{slot.cell.table}" + "'" * (counts[unique] - 1 - bool(slot.cell.table))
            described.append((len(place) if owner is None else place[owner], key, slot, owner))
        self._described = [entry[1:] for entry in sorted(described, key=lambda entry: entry[:2])]
        self._standard = standard and all(owner is not None for _, _, owner in self._described)

    def _make_parts(self) -> None:
        found: list[tuple[Part, Tensor | None]] = []
        for key, slot, owner in self._described:
            assert slot.tensor is not None
            label = self._cells.label(slot.cell)
            for suffix, tensor in inner_tensors(slot.tensor):
                # A checkpoint keeps only one rank's copy of a plain tensor, unless the path names the rank.
                shared = (
                    self._standard and not suffix and not (isinstance(owner, DTensor) and tensor.numel() > 1)
                )
                path = _path(tensor, shared, "state", label, key + suffix)
                found.append((Part(f"{key}{suffix} of {label}", path, tensor), owner))
        found += [
            (Part(name, _path(t, False, "outside", name), t), None) for t, name in self._outside.items()
        ]
        self.parts = [part for part, _ in found]
        self.owners = [owner for _, owner in found]

    # -- reading and loading -------------------------------------------------------------------

    def _entries(self) -> list[Any]:
        """Return the top-level values of each parameter's state. For speed, nested values are not visited."""
        found: list[Any] = []
        for table in self._optimizers.states:
            for state in map(plain_entry, table.values()) if self.unread else table.values():
                found += state.values() if type(state) is dict else [state]
        return found

    def changed(self) -> bool:
        """Return whether an entry of the state was added, removed or replaced since the last update."""
        now = self._entries()
        return len(now) != len(self._seen) or any(map(is_not, now, self._seen))

    def has_other_tensors(self) -> bool:
        """Return whether a tensor of the state was replaced since the last update, and no entry removed."""
        now = self._entries()
        replaced = (old for new, old in zip(now, self._seen, strict=False) if new is not old)
        return len(now) == len(self._seen) and any(isinstance(old, Tensor) for old in replaced)

    def commit(self) -> None:
        """Record the optimizers after an update, in which they may have made or replaced tensors."""
        if self._cells.holders or self._released or self.changed():
            self._read()

    def _read(self) -> None:
        first: dict[tuple[Any, ...], int] = {}
        moved: set[Cell] = set()
        holders: set[Cell] = set()  # of unread tensors

        def number_of(cell: Cell, path: str, tensor: Tensor) -> int:
            address = address_of(tensor)
            if address not in first:
                first[address] = self._take(cell, path, tensor)
            if self._slots[first[address]].tensor is not tensor:
                moved.add(cell)
            if self.unread and self._is_made_here(self._slots[first[address]].cell):
                holders.add(cell)
            return first[address]

        found = self._cells.read(number_of)
        present = {cell for cell, _ in self._cells.items()}
        self._outlines = {c: o for c, o in self._outlines.items() if c in present} | found
        self._cells.write({cell: found[cell] for cell in moved}, {}, self._tensor)
        used = set(first.values())
        for number in (self._used | self._released) - used:
            if not self._on_host:
                self._slots[number].tensor = self._slots[number].zeros()
        self._used = used
        self._released = set()
        self._seen = self._entries()
        self._make_parts()
        self.values = b"" if self._undecided else self._packed(self._outlines)
        if self.unread:
            self._load_at_first_use(self.unread, holders)

    def _is_made_here(self, cell: Cell) -> bool:
        """Whether ``cell`` is a parameter's state that did not exist before the Trainer, so that the script
        can reach its tensors only through the optimizer."""
        return self._is_of_parameter(cell) and cell not in self._initial

    def _is_of_parameter(self, cell: Cell) -> bool:
        return cell.parameter >= 0 and cell.key is None and self._cells.is_state(cell)

    def deferrable(self) -> set[tuple[str, ...]]:
        """Return the paths of the tensors that may stay ``unread``."""
        slots = (slot for _, slot, _ in self._described)
        cells = (slot.cell for slot in slots if slot.tensor is not None for _ in inner_tensors(slot.tensor))
        return {part.path for part, cell in zip(self.parts, cells, strict=False) if self._is_made_here(cell)}

    def _load_at_first_use(self, unread: UnreadMoments, cells: set[Cell]) -> None:
        tables = self._cells.tables()
        for cell in cells:
            table, key = tables[cell.table], self._cells.key(cell)
            if self._is_of_parameter(cell) and type(entry := plain_entry(table[key])) is dict:
                table[key] = LazyEntry.of(entry, unread)
            else:  # its use would go unnoticed
                unread.load()

    def forget_unread(self) -> None:
        """Leave the ``unread`` tensors as they are, for good. Call it before another state can arrive."""
        if self.unread:
            self.unread.cancel()
            for table in self._optimizers.states:
                table.update({key: one.entry for key, one in table.items() if type(one) is LazyEntry})
            self.unread = None

    def _take(self, cell: Cell, path: str, tensor: Tensor) -> int:
        """Track an optimizer's ``tensor`` at the index reserved for it in the training state, and return that
        index. The tensor is copied if its memory layout is not the expected one."""
        number = self._numbers.get(slot_key(cell, path, tensor))
        if number is None:
            raise ConfigError(
                f"{self._optimizers.name} has made {path or 'a tensor'} of {self._cells.label(cell)} as "
                f"{tensor.dtype} {list(tensor.shape)}, which it had not in its first steps: have it make all "
                "tensors then, with their final shape and type"
            )
        slot = self._slots[number]
        if slot.tensor is not tensor:
            slot.tensor = tensor if slot.fits(tensor) else slot.zeros().copy_(tensor.detach())
        return number

    def _tensor(self, number: int) -> Tensor:
        tensor = self._slots[number].tensor
        assert tensor is not None
        return tensor

    def _portable_cell(self, cell: Cell) -> Cell:
        return cell if cell.parameter < 0 else cell._replace(parameter=self._portable[cell.parameter])

    def _packed(self, outlines: Mapping[Cell, Outline]) -> bytes:
        absent = {self._portable_cell(cell) for cell in self._usual.keys() - outlines.keys()}
        unusual = [
            [*cell, outline]
            for cell, outline in outlines.items()
            if cell not in self._usual or self._usual[cell] != outline
        ]
        content = [sorted(map(list, absent), key=repr), sorted(unusual, key=lambda entry: repr(entry[:3]))]
        return pack({VALUES_NAME: content}, VALUES_NAME)

    def load(self, values: Any, numbers: Sequence[Options]) -> None:
        """Rebuild the optimizers' state after a catch-up or a checkpoint has overwritten its tensors.

        values:   the deserialised non-tensor state of the optimizers, or None if there is none
        numbers:  the hyperparameters of each parameter group
        """
        absent, unusual = ([], []) if values is None else values[VALUES_NAME]
        gone = {Cell(*cell) for cell in absent}
        wanted = {c: o for c, o in self._usual.items() if self._portable_cell(c) not in gone}
        self._undecided = values is None
        self._write(wanted | {Cell(*cell): outline for *cell, outline in unusual}, numbers)

    def made_options(self) -> list[Options]:
        """Return the hyperparameters that the script has given to each group, without those of a trial."""
        groups = zip(self._optimizers.param_groups, self._group_keys, strict=True)
        return [
            {key: value for key, value in options(group).items() if key in keys} for group, keys in groups
        ]

    def fitted(self, values: Any, thawed: Collection[Tensor], sources: Sequence[int | None]) -> Any:
        """Return ``values`` for ``load``, although their script has trained other parameters or had other
        groups, and so has numbered its slots and tables otherwise. Raises ConfigError.

        thawed:   the parameters that begin with the state that the script has made, which is usually none
        sources:  the stored group of each parameter group; empty if each is its own
        """
        absent, unusual = ([], []) if values is None else values[VALUES_NAME]
        known = {**self._trial_outlines, **self._initial}
        of_parameter: dict[tuple[int, Any], list[Cell]] = {}
        for cell in known:
            of_parameter.setdefault(cell[1:], []).append(cell)
        tables = len(self._cells.tables())
        first_group = self._cells.state_tables + len(self._cells.holders)

        def own_cells(cell: Cell) -> list[Cell]:
            if sources and cell.table >= first_group and tables == first_group + len(sources):
                groups = (at for at, source in enumerate(sources) if source == cell.table - first_group)
                return [cell._replace(table=first_group + at) for at in groups]
            if cell.parameter >= 0:  # an optimizer may have been put before its own
                return [cell] if cell in known else of_parameter.get(cell[1:], [])[:1]
            return [cell] if cell.table < tables else []

        gone = {own for cell in absent for own in own_cells(Cell(*cell))}
        found = {own: self._renumbered(own, o) for *cell, o in unusual for own in own_cells(Cell(*cell))}
        for cell in known:
            if cell.parameter >= 0 and self._cells.params[cell.parameter] in thawed:
                gone.discard(cell)
                found.pop(cell, None)
                if cell in self._initial:
                    found[cell] = self._initial[cell]
                else:
                    gone.add(cell)
        content = [sorted(map(list, gone), key=repr), [[*cell, outline] for cell, outline in found.items()]]
        return {VALUES_NAME: content}

    def _renumbered(self, cell: Cell, outline: Outline) -> Outline:
        seen = [self._initial.get(cell), *self._trial_outlines.get(cell, ())]
        numbers = {place: tensor[1] for one in seen for place, tensor in tensors_in(one)}
        outline = copy.deepcopy(outline)
        for place, tensor in tensors_in(outline):
            if place not in numbers:
                raise ConfigError(
                    f"the checkpoint has optimizer state of {self._cells.label(cell)} that the script's "
                    f"{self._optimizers.name} does not keep: {OTHER_OPTIMIZER}"
                )
            tensor[1] = numbers[place]
        return outline

    def _write(self, wanted: dict[Cell, Outline], numbers: Sequence[Options]) -> None:
        self._cells.write(wanted, self._outlines, self._tensor)
        for group, keys, given in zip(self._optimizers.param_groups, self._group_keys, numbers, strict=True):
            if self._adds_numbers:
                for key in options(group).keys() - keys - given.keys():
                    del group[key]
            set_options(group, given)
        self._used = set()  # slots that fall out of use keep their bytes, as they do at the sender
        self._read()

    # -- an update -----------------------------------------------------------------------------

    def begin_update(self, step: int) -> bool:
        """At step 0, remove the placeholder tensors by resetting the optimizers to how the script made them.

        Returns True if it reset them, in which case their tensors may have changed.
        """
        resets = self._undecided and step == 0
        if self._undecided:
            self._undecided = False
            self.values = self._packed(self._outlines)
        if resets:
            self._write(self._initial, self.made_options())
        return resets

    def release_placeholders(self, being_copied: bool, is_plain_step: bool) -> None:
        """Free the placeholder tensors for optimizer state that the next step will create, so that the device
        never holds both. If the state is ``being_copied``, they stay until ``commit``. Adam on a CPU
        gets them as its initial state instead, if ``is_plain_step`` says that no framework steps it."""
        if len(self._used) == len(self._slots) or self._on_host:
            return
        for number, slot in enumerate(self._slots):
            new = slot.cell.parameter >= 0 and slot.cell not in self._outlines
            if new and self._cells.params[slot.cell.parameter].grad is not None:
                self._released.add(number)
        if not self._released:
            return
        reused: set[Cell] = set()
        if is_plain_step and self._optimizers.is_adam_on_cpu:  # but not what the script or a hook has made
            reused = self._usual.keys() - self._initial.keys() - {cell for cell, _ in self._cells.items()}
            # Nor what a checkpoint has filled.
            shards = ((self._slots[number].cell, bytes_of(self._tensor(number))) for number in self._released)
            reused -= {cell for cell, shard in shards if shard.numel() and shard.amax()}
        for number in sorted(self._released):
            slot = self._slots[number]
            if slot.cell in reused:
                self._cells.write({slot.cell: self._usual[slot.cell]}, {}, self._tensor)
            elif not being_copied:
                slot.tensor = None
                self.parts = []

    def move_to_host(self, to_host: Callable[[Tensor], Tensor]) -> dict[Tensor, dict[str, Tensor]]:
        """Replace each tensor that is on its parameter's device with ``to_host(tensor)``. Returns the new
        tensors, by parameter and path."""
        plain = all(next(inner_tensors(self._tensor(at)))[0] == "" for at in range(len(self._slots)))
        nested = any("." in slot.path for slot in self._slots)
        has_owners = all(owner is not None for _, _, owner in self._described)
        if not (plain and has_owners) or nested or self._has_own_counters:
            raise ConfigError(
                f"offload=True steps each bucket by itself, and {self._optimizers.name} keeps more than "
                "plain tensors for each parameter: leave offload out"
            )
        homes: dict[Tensor, dict[str, Tensor]] = {}
        for _, slot, owner in self._described:
            assert owner is not None and slot.tensor is not None
            if local(slot.tensor).device == local(owner).device:
                slot.tensor = homes.setdefault(owner, {})[slot.path] = to_host(slot.tensor)
        self._on_host = True
        self._cells.write(self._outlines, {}, self._tensor)
        self._read()
        return homes


def _path(tensor: Tensor, shared: bool, *keys: str) -> tuple[str, ...]:
    return ("optimizer", *keys) if shared or isinstance(tensor, DTensor) else (PER_RANK, "optimizer", *keys)
