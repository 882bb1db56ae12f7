"""Fits a checkpoint to a script whose objects, trained parameters or parameter groups have changed.

The plain values are rewritten as this script would have stored them, and so load as any others do. Tensors
that the checkpoint lacks keep the script's values. It happens only where a new run begins, so all states of
one run have one structure.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from ftruntime.protocol.description import some
from ftruntime.system.memory import Bytes
from ftruntime.train.model.replica_collectives import distinct_each
from ftruntime.train.state._object_pairs import is_scheduler, merged, names_by_position, paired, regrouped
from ftruntime.train.state.objects import StateObject
from ftruntime.train.state.optimizer_state import OTHER_OPTIMIZER
from ftruntime.train.state.optimizers import Options
from ftruntime.train.state.plain_values import unpack
from ftruntime.train.state.state_tensor import NOT_PERSISTENT, PER_RANK, Part
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_state import RENAME, PlainValues

from .reader import CheckpointReader, OtherState
from .state_dicts import keys_of

FEED: Final = "FeedState"  # the name of the object that maps the ledger to samples
OF_OPTIMIZER: Final = "optimizer."
OF_BUFFERS: Final = f"{NOT_PERSISTENT}."
# Only the loop knows ``until``. After a start that trains nothing, the next run reads this checkpoint again.
IF_TRAINED: Final = "if it trains a step"


class Edits:
    """Finds how ``trainee`` differs from the script that has written a checkpoint. ``load_state`` uses it.

    older_names:  returns the names of the given objects' values in a checkpoint before format 7, or []
    is_trained:   whether the checkpoint is past step 0
    has_tensors:  whether it is known to have the trainee's tensors, at all ranks
    spans:        the names of the parameters that its run has trained (``Program.parts``), if known

    added:        the names of the objects that keep the script's values
    numbers:      the options of each stored parameter group
    sources:      if the number of parameter groups has changed, the stored group of each, or None
    new_paths:    the paths of the tensors that the checkpoint lacks
    warnings:     what the user must be told about this rank
    """

    def __init__(
        self,
        trainee: TorchTrainee,
        older_names: Callable[[Sequence[Any]], list[str]] = lambda states: [],
        is_trained: bool = True,
        has_tensors: bool = False,
        spans: Sequence[str] = (),
    ) -> None:
        self._trainee = trainee
        self._older_names = older_names
        self._is_trained = is_trained
        self._has_tensors = has_tensors
        self._spans = [(span.partition(" to ")[0], span.rpartition(" to ")[2]) for span in spans]
        self._stored_keys: set[str] = set()
        self._lost_keys: set[str] = set()  # those that no rank has any longer
        self._of_lost_scheduler: int | None = None  # an index in ``warnings``
        self._moved: dict[tuple[str, ...], tuple[str, ...]] = {}
        self.added: list[str] = []
        self.numbers: list[Options] = []
        self.sources: list[int | None] = []
        self.new_paths: set[tuple[str, ...]] = set()
        self.warnings: list[str] = []

    def stored_keys(self, reader: CheckpointReader, ranks: Iterable[int]) -> list[str]:
        """Return the keys of the optimizers' tensors and of the non-persistent buffers that ``ranks`` have
        stored, without the rank."""
        keys = {
            key.split(".", 2)[2] if key.startswith(f"{PER_RANK}.") else key
            for index in (() if self._has_tensors else reader.indexes(ranks))
            for key, entry in index.state_dict_metadata.items()
            if isinstance(entry, TensorStorageMetadata)
        }
        kinds = (f"{OF_OPTIMIZER}state.", f"{OF_OPTIMIZER}outside.", OF_BUFFERS)
        return sorted(key for key in keys if key.startswith(kinds))

    def share_keys(self, keys: list[str]) -> None:
        """Take in the ``stored_keys`` of all ranks, which must call it together."""
        if not self._has_tensors:
            of_ranks = distinct_each(keys, self._own_keys())
            stored, own = ({key for held in every for key in held.value} for every in of_ranks)
            self._stored_keys = {key for key in stored if key.startswith(OF_OPTIMIZER)}
            self._lost_keys = self._stored_keys - own
            # The script computes these. Up to release 0.11, a job over a source could store none.
            buffers = (part for part in self._trainee.content.parts if part.path[-2] == NOT_PERSISTENT)
            self.new_paths |= {part.path for part in buffers if OF_BUFFERS + part.path[-1] not in stored}

    def fitted(self, reader: CheckpointReader, near: int, values: Bytes, names: list[str] | None) -> Bytes:
        """Return the plain ``values`` of rank ``near`` for this script. ``names`` are those of its objects,
        if the checkpoint has them. Raises BadCheckpoint."""
        stored = PlainValues.of(values)
        self.numbers = stored.numbers
        thawed, is_same = self._thawed()
        self._compare_trained(thawed)
        numbers = self._groups(reader, near, stored.numbers, thawed)
        states = self._objects(reader, near, stored.states, names)
        self._follow_sharding(reader, near)
        of_optimizer = stored.optimizer
        if (self.sources or not is_same) and (self._is_trained or of_optimizer is not None):
            of_optimizer = self._trainee.content.optimizer.fitted(of_optimizer, thawed, self.sources)
        if not (self.warnings or self.sources) and is_same and states is stored.states:
            return values
        fitted = PlainValues(numbers, states, of_optimizer, stored.last_update)
        return np.frombuffer(bytearray(fitted.packed()), np.uint8)

    def _follow_sharding(self, reader: CheckpointReader, near: int) -> None:
        """Find the objects' tensors that were sharded and are no longer, or the reverse, as an average of the
        weights is with its model. A sharded one is stored once, and any other by each rank."""
        for part in (part for one in self._trainee.content.objects for part in one.parts):
            if self._has_tensors or part.path in self.new_paths:
                continue
            once = self._moved.get(part.path, part.path)[-2:]
            by_rank = (PER_RANK, *once)
            key = ".".join(keys_of(part._replace(path=by_rank), near))
            was_sharded = key not in reader.index(near).state_dict_metadata
            # Several ranks may each have had values of their own.
            if was_sharded == (part.path[0] == PER_RANK) and (was_sharded or reader.ranks == 1):
                self._moved[part.path] = once if was_sharded else by_rank

    @property
    def has_other_keys(self) -> bool:
        return bool(self.new_paths or self._moved)

    def stored_parts(self, parts: Iterable[Part]) -> Iterator[Part]:
        """Yield those of ``parts`` that the checkpoint has, with the paths that they have there."""
        for part in parts:
            if part.path not in self.new_paths:
                yield part._replace(path=self._moved.get(part.path, part.path))

    def follow_weights(self) -> None:
        """Update new tensors that are copies of loaded ones. An average may hold the model itself, and would
        otherwise load the script's weights back into it."""
        with torch.no_grad():
            for one in self._trainee.content.objects:
                for part in one.parts:
                    if part.path in self.new_paths and part.tensor is not one.original(part.name):
                        part.tensor.copy_(one.original(part.name))

    def name_rate(self, rate: str) -> None:
        """Add to the warning about a removed scheduler, if there is one, that the job keeps ``rate``."""
        if self._of_lost_scheduler is not None:
            self.warnings[self._of_lost_scheduler] += f", and the rate stays {rate} unless you change it"

    # -- the optimizers --------------------------------------------------------------------------

    def _own_keys(self) -> list[str]:
        parts = self._trainee.content.optimizer.parts
        return [".".join(part.path).removeprefix(f"{PER_RANK}.") for part in parts]

    def _thawed(self) -> tuple[set[Tensor], bool]:
        """Return the trained parameters without stored optimizer state, and whether all else is the same."""
        if self._has_tensors:
            return set(), True
        content, stored = self._trainee.content, self._stored_keys
        folders, parts, own = _folders(stored), content.optimizer.parts, self._own_keys()
        names: Mapping[Any, str] = content.param_names
        thawed: dict[Tensor, str] = {}
        for key, part, owner in zip(own, parts, content.optimizer.owners, strict=True):
            if key in stored:
                continue
            if owner not in names or key.removesuffix(f".{part.path[-1]}") in folders:
                raise OtherState(
                    f"the script's {self._trainee.optimizers.name} needs {part.name}, which the checkpoint's "
                    f"optimizer did not keep: {OTHER_OPTIMIZER}"
                )
            assert owner is not None
            thawed[owner] = names[owner]
            self.new_paths.add(part.path)
        if thawed:
            self.warnings.append(
                f"the checkpoint has no optimizer state for {some(sorted(thawed.values()))}, so theirs "
                "begins anew, as for layers that were frozen; all other parameters keep their state"
            )
        return set(thawed), set(own) == stored

    def _compare_trained(self, thawed: set[Tensor]) -> None:
        """Warn of trained parameters that lose optimizer state, and of thawed ones that need none."""
        params = {piece.param for group in self._trainee.groups for piece in group.pieces} - thawed
        names = sorted({self._trainee.content.param_names[param] for param in params})
        lost = _folders(self._lost_keys if self._is_trained else ())
        if poorer := [name for name in names if f"{OF_OPTIMIZER}state.{name}" in lost]:
            self.warnings.append(
                f"the script's {self._trainee.optimizers.name} does not keep all of the checkpoint's "
                f"optimizer state for {some(poorer)}, so the rest is dropped {IF_TRAINED}"
            )
        new = [name for name in names if not any(first <= name <= last for first, last in self._spans)]
        if new and self._spans:
            self.warnings.append(f"the script thaws {some(new)}, which the checkpoint's run did not train")

    def _groups(
        self, reader: CheckpointReader, near: int, numbers: list[Options], thawed: set[Tensor]
    ) -> list[Options]:
        """Return the options of each parameter group: those of the stored group that has most of its
        parameters, or else the script's."""
        content, groups = self._trainee.content, self._trainee.optimizers.param_groups
        if len(groups) == len(numbers):
            return numbers
        names = content.param_names
        own = [{names[p] for p in group["params"] if p in names and p not in thawed} for group in groups]
        stages = (one for one in reader.parameter_groups(near) if len(one) == len(numbers))
        stored = max(stages, key=lambda one: len(set().union(*one) & set().union(*own)), default=[])
        if self._trainee.outside or not stored:  # tensors outside the model are known by their group's number
            raise OtherState(
                f"the checkpoint has {len(numbers)} parameter groups, and the script {len(groups)}: "
                + OTHER_OPTIMIZER
            )
        for params in own:
            common = [len(params.intersection(one)) for one in stored]
            self.sources.append(common.index(max(common)) if any(common) else None)
        made = content.optimizer.made_options()
        return [made[at] if source is None else numbers[source] for at, source in enumerate(self.sources)]

    # -- the objects -----------------------------------------------------------------------------

    def _objects(
        self, reader: CheckpointReader, near: int, states: list[Any], names: list[str] | None
    ) -> list[Any]:
        """Return the values that each of the script's objects loads: ``states`` itself if none differs."""
        objects = self._trainee.content.objects
        if names is None:
            names = self._older_names(states) or names_by_position(objects, states)
        stored = dict(zip(names, states, strict=True))
        if (FEED in stored) != any(one.name == FEED for one in objects):
            raise OtherState("the checkpoint was trained on another kind of data: give the same kind")
        index = reader.index(near).state_dict_metadata

        def other_shape(one: StateObject, name: str) -> str:
            for part in one.parts:
                shape = getattr(index.get(".".join(keys_of(_renamed(part, one, name), near))), "size", None)
                if shape not in (None, part.tensor.shape) and part.path not in self.new_paths:
                    return f"{part.name} was {list(shape or ())} and is {list(part.tensor.shape)}"
            return ""

        pairs = paired(objects, stored, lambda one, name: not other_shape(one, name))
        found = [self._values_of(one, pairs.get(one, ""), stored) for one in objects]
        for one, name in pairs.items():
            if difference := other_shape(one, name):
                raise OtherState(f"{difference}: {RENAME}")
        for name in (name for name in stored if name not in pairs.values()):
            if is_scheduler(stored[name]):
                self._of_lost_scheduler = len(self.warnings)
            self.warnings.append(
                f"the script no longer has {name}, so the checkpoint's values of it are dropped {IF_TRAINED}"
            )
        is_same = names == [one.name for one in objects] and all(
            a is b for a, b in zip(found, states, strict=True)
        )
        return states if is_same else found

    def _values_of(self, one: StateObject, name: str, stored: Mapping[str, Any]) -> Any:
        """Return the values for ``one``, which is stored under ``name``, if at all."""
        own, is_dict = unpack(one.values), isinstance(one.target, dict)
        if not name or (own and not is_dict and stored[name] == {}):  # as after a disabled GradScaler
            self.added.append(one.name)
            self._keep(one.name, one.parts, is_stepped=one.name in self._trainee.scheduler_names)
            return own
        values, lacking = merged(own, stored[name])
        if new := [part for part in one.parts if part.name.removeprefix(one.name) in lacking]:
            self._keep(some([part.name for part in new]), new)
        if name != one.name:
            self._moved |= {part.path: _renamed(part, one, name).path for part in one.parts}
            if not (is_dict and is_scheduler(own)):  # a scheduler of another class takes only the step
                self.warnings.append(
                    f"{one.name} takes the checkpoint's values of {name}, as if it were renamed"
                )
                values = own | values if is_dict else values
        return regrouped(own, values) if self.sources and is_scheduler(own) else values

    def _keep(self, what: str, parts: Sequence[Part], is_stepped: bool = False) -> None:
        self.new_paths |= {part.path for part in parts}
        fate = "goes on where it would be after as many steps" if is_stepped else "keeps the script's values"
        shapes = {param.shape for param in self._trainee.content.param_names}
        if any(part.tensor.shape in shapes and part.tensor.is_floating_point() for part in parts):
            fate += "; an average of the weights thus begins at the script's weights, not at the checkpoint's"
        self.warnings.append(f"the checkpoint lacks {what}, which {fate}")


def _renamed(part: Part, one: StateObject, name: str) -> Part:
    return part._replace(path=(*part.path[:-1], name + part.name.removeprefix(one.name)))


def _folders(keys: Iterable[str]) -> set[str]:
    return {key[:at] for key in keys for at, letter in enumerate(key) if letter == "."}
