"""Detects, in a process's first steps, tensors that training changes but a restart would not restore.

If the job can be restored, two cases raise ConfigError. The first is an unsaved parameter that is changed by
a hook, or changes although it is frozen (a teacher model). The second is a tensor that changes in every step
and that enters the loss before the step has written to it (a queue of features).

It ignores scalars, and tensors that are overwritten before the step reads them (an input buffer).

It warns once about any other tensor that changes in place (sums for logging, a copy of the model), is
replaced by a hook, or is computed from its old value (a running average).
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ftruntime.observe import say
from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError
from ftruntime.train._torch_patches import before_backward
from ftruntime.train.model.bucket_groups import local, sampled_elements
from ftruntime.train.state.buffers import Buffers
from ftruntime.train.state.reachable import reachable_tensors
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.torch_internals import has_compiled, tree_leaves

from .loss_graphs import nodes_of

FOLLOWED: Final = 2  # the step of a life in which old values are followed, once two steps have changed them
LATE_LOOKS: Final = (16, 128)  # steps of a life, for an average that is not updated in every step
OVERWRITING: Final = (
    "copy_",
    "fill_",
    "zero_",
    "normal_",
    "uniform_",
    "random_",
    "bernoulli_",
    "__setitem__",
)
FIRST_ONLY: Final = ("to", "type_as", "view_as", "expand_as")  # they use no value of a second argument
COPYING: Final = ("clone", "__deepcopy__", "to", "cpu", "float", "cat", "stack", "numpy", "tolist", "item")
REMEDY: Final = 'give it to the Trainer in state=, or name it in buffers={"NAME": "local"} if it may be reset'


class _Seen:
    """Remembers enough of a tensor to tell later whether it has changed, also through ``.data``."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = weakref.ref(tensor)
        self._version = tensor._version
        self.elements = sampled_elements(tensor)

    def is_of(self, tensor: Tensor) -> bool:
        return self.tensor() is tensor

    def has_other_values(self, tensor: Tensor) -> bool:
        elements = sampled_elements(tensor)
        return not _equal(self.elements.to(elements.dtype), elements)  # a cast is no change

    def differs(self, tensor: Tensor) -> bool:
        return not self.is_of(tensor) or self._version != tensor._version or self.has_other_values(tensor)


class _CopyRecorder(TorchFunctionMode):
    """Records the storage addresses of the tensors that are copied while it is active."""

    def __init__(self) -> None:
        self.sources: set[int] = set()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in COPYING:
            self.sources |= {_memory_of(one) for one in tree_leaves(args[:1]) if isinstance(one, Tensor)}
        return func(*args, **(kwargs or {}))


class ForgottenState:
    """Detects tensors that training changes but a restart would not restore. It searches the script's
    variables and the objects in ``roots``. Tensors that ``buffers`` declares "local" are exempt.

    A job without checkpoints and peers trains as a plain loop does, so for that it ``only_warns``.
    """

    def __init__(
        self, trainee: TorchTrainee, roots: Mapping[str, object], buffers: Buffers, only_warns: bool = False
    ) -> None:
        self._only_warns = only_warns
        self._trainee = trainee
        self._model = trainee.model
        self._roots = roots
        self._buffers = buffers
        self._steps = 0
        self._seen: dict[str, _Seen] = {}
        self._changing: set[str] = set()  # the names that every step so far has changed
        self._kept: dict[str, None] = {}  # the names of changed tensors that outlast a step
        self._mentioned: set[str] = set()
        self._after_body: dict[str, weakref.ref[Tensor]] = {}  # of the followed step, before its hooks
        self._flow = _Flow()
        self._saved_as_copy: set[int] = set()  # storage addresses

    @contextmanager
    def watching(self, first_attempt: bool) -> Iterator[None]:
        """Wrap one step. Raises ConfigError if training depends on a changing tensor that is not saved."""
        if not first_attempt:
            yield
            if self._after_body:  # the body has replaced its batch again, which must not be blamed on a hook
                self._look_after_body()
            return
        number = self._steps
        self._steps += 1
        if number <= FOLLOWED + 1 or number in LATE_LOOKS:
            self._look(number)
        follows = number == FOLLOWED and self._changing and not has_compiled()
        with self._flow.following(self._alive(self._changing)) if follows else nullcontext():
            yield
        if number == FOLLOWED and self._changing:
            self._look_after_body()
        if number <= FOLLOWED:
            self._check_parameters(in_body=True)

    def _look_after_body(self) -> None:
        """Record the script's tensor variables that this step recomputed from their own old values, such as a
        running average. A restart would lose those values. Other reassigned variables, such as the batch, are
        not recorded, because they do not depend on their old values."""
        for name, tensor in self._outside_the_state().items():
            if name in self._changing and tensor.numel() > 1:
                self._after_body[name] = weakref.ref(tensor)
                # A step without samples leaves the last batch where it was.
                if name in self._flow.sources_of(tensor) and not self._seen[name].is_of(tensor):
                    self._kept[name] = None

    def _alive(self, names: Iterable[str]) -> dict[str, Tensor]:
        return {name: tensor for name in names if (tensor := self._seen[name].tensor()) is not None}

    def _look(self, number: int) -> None:
        if number <= FOLLOWED + 1:
            self._check_parameters(in_body=False)
        self._saved_as_copy = self._copied_by_state_dicts()
        found = self._outside_the_state()
        changed = {name for name in found.keys() & self._seen.keys() if self._seen[name].differs(found[name])}
        for name, tensor in found.items():
            if name in changed and self._seen[name].is_of(tensor) and tensor.numel() > 1:
                self._kept[name] = None
            elif name in self._after_body and self._after_body[name]() is not tensor:
                self._kept[name] = None  # a hook has replaced it
        self._after_body = {}
        self._changing = changed & self._changing if number > 1 else changed
        self._seen = {name: _Seen(tensor) for name, tensor in found.items()}
        if number == FOLLOWED + 1 and (used := sorted(self._changing & self._flow.used)):
            certain = [name for name in used if name not in self._flow.written]
            if certain and not self._only_warns:
                raise _forgotten(certain, "and the next step's loss depends on it")
            self._kept |= dict.fromkeys(used)
        exempt = (self._flow.overwritten - self._flow.used) | self._mentioned
        names = [name for name in self._kept if name not in exempt]
        if number > FOLLOWED and names and self._trainee.address[1] == 0:
            self._mentioned.update(names)
            say(f"training changes {some(names)}, which a restart resets: {REMEDY}")

    def _copied_by_state_dicts(self) -> set[int]:
        """Return the addresses of the tensors that are saved although a ``state_dict`` has only a copy."""
        recorder = _CopyRecorder()
        with recorder:
            for one in self._trainee.content.objects:
                if not isinstance(one.target, dict):
                    one.target.state_dict()
        return recorder.sources

    def _outside_the_state(self) -> dict[str, Tensor]:
        params = list(self._model.parameters())
        known = [*self._trainee.tensors, *params, *self._model.buffers(), *(p.grad for p in params)]
        known += [tensor for one in self._trainee.content.objects for tensor in one.originals]
        memory = {0, *self._saved_as_copy, *(_memory_of(tensor) for tensor in known if tensor is not None)}
        return {
            name: tensor
            for name, tensor in reachable_tensors(self._model, self._roots).items()
            if _memory_of(tensor) not in memory
            and tensor.grad_fn is None
            and self._buffers.rule_of(name) != "local"
        }

    def _check_parameters(self, in_body: bool) -> None:
        """Raise ConfigError if a parameter that is not in the saved state has changed since the last check.

        Copies of the model's parameters are exempt. Parameters that require gradients are also exempt if
        ``in_body`` is set, which says that the change happened in the loop's body.
        """
        alive = self._alive(self._seen).items()
        changed = {
            name: tensor
            for name, tensor in alive
            if isinstance(tensor, nn.Parameter)
            and _memory_of(tensor)
            and self._seen[name].has_other_values(tensor)
        }
        refused = []
        for name, tensor in changed.items():
            self._seen[name] = seen = _Seen(tensor)
            self._kept[name] = None
            if not ((in_body and tensor.requires_grad) or self._is_copy(tensor, seen.elements)):
                refused.append(name)
        if refused and not self._only_warns:
            raise _forgotten(refused, "which is in no state")

    def _is_copy(self, tensor: Tensor, elements: Tensor) -> bool:
        alike = (param for param in self._model.parameters() if param.shape == tensor.shape)
        # Of a sharded parameter, another rank may have the elements.
        return any(
            local(param).shape != local(tensor).shape
            or _equal(elements, sampled_elements(param).to(elements))
            for param in alike
        )


def _equal(one: Tensor, other: Tensor) -> bool:
    """Compare bytes, which works for every type, and makes a NaN equal to itself."""
    return torch.equal(one.view(torch.uint8), other.to(one.device).view(torch.uint8))


def _forgotten(names: list[str], why: str) -> ConfigError:
    return ConfigError(f"training changes {some(names)}, {why}, so a restart would train otherwise: {REMEDY}")


def _memory_of(tensor: Tensor) -> int:
    """Return the address of the storage of a plain, dense tensor, and 0 for any other."""
    shard = local(tensor)
    if type(shard) not in (Tensor, nn.Parameter) or shard.layout != torch.strided or shard.is_meta:
        return 0
    if shard.is_inference() or shard.is_quantized or shard.is_nested:
        return 0
    return shard.untyped_storage().data_ptr()


class _Flow:
    """Tracks where the values of some tensors go in one step, by changing their class to ``_Followed``.

    used:         the names of the tensors whose values from before the step have reached a loss
    overwritten:  the names of the tensors that the step has overwritten before that could happen
    written:      those that it has changed in any way before their first use, perhaps wholly
    """

    def __init__(self) -> None:
        self.used: set[str] = set()
        self.overwritten: set[str] = set()
        self.written: set[str] = set()
        self._unused: dict[str, tuple[Tensor, _Seen]] = {}
        self._marked: dict[int, tuple[weakref.ref[Tensor], frozenset[str]]] = {}  # by id, with its sources
        self._were_marked = dict(self._marked)  # the same, once the step has ended
        self._entries: dict[Any, frozenset[str]] = {}  # the nodes of the autograd graph at which values enter

    @contextmanager
    def following(self, tensors: Mapping[str, Tensor]) -> Iterator[None]:
        _Followed.flow = self
        aliases = {name: tensor.detach() for name, tensor in tensors.items()}  # these are not followed
        self._unused = {name: (alias, _Seen(alias)) for name, alias in aliases.items()}
        for name, tensor in tensors.items():
            self._mark(tensor, frozenset([name]))
        try:
            with before_backward(self._note_loss):
                yield
        finally:
            for reference, _ in self._marked.values():
                if (marked := reference()) is not None:
                    marked.__class__ = Tensor
            self._were_marked, self._marked = self._marked, {}
            self._entries, self._unused = {}, {}

    def sources_of(self, tensor: Tensor) -> frozenset[str]:
        """Return the names of the followed tensors whose old values have gone into ``tensor``."""
        reference, names = self._were_marked.get(id(tensor), (None, frozenset[str]()))
        return names if reference is not None and reference() is tensor else frozenset()

    def _mark(self, tensor: Tensor, names: frozenset[str]) -> None:
        if type(tensor) is Tensor and not tensor.requires_grad:
            self._marked[id(tensor)] = weakref.ref(tensor), names
            tensor.__class__ = _Followed

    def _note_use(self, names: frozenset[str]) -> None:
        for name in names & self._unused.keys():
            alias, seen = self._unused.pop(name)
            if seen.differs(alias):
                self.written.add(name)

    def _note_loss(self, root: Any) -> None:
        for node in nodes_of(root):
            self.used |= self._entries.get(node, frozenset())

    def call(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Call a torch function with the tracked arguments as plain tensors, and track its result."""
        inputs = tree_leaves((args, kwargs))
        followed: dict[int, Tensor] = {id(one): one for one in inputs if type(one) is _Followed}
        if not followed:  # it lies in a container that torch knows, and ``tree_leaves`` does not
            return Tensor.__torch_function__(func, (), args, kwargs)  # type: ignore[no-untyped-call]
        sources = {key: self._marked[key][1] for key in followed if key in self._marked}
        for one in followed.values():
            one.__class__ = Tensor
        result = func(*args, **kwargs)
        operation = getattr(func, "__name__", "")
        if operation in OVERWRITING:
            self.overwritten |= sources.get(id(inputs[0]), frozenset())
        read = [sources.get(id(inputs[0]), frozenset())] if operation in FIRST_ONLY else sources.values()
        names = frozenset[str]().union(*read) - self.overwritten
        if names and not (operation.endswith("_like") or operation.startswith("new_")):
            for output in tree_leaves(result):
                if isinstance(output, Tensor) and output.grad_fn is not None:
                    self._entries[output.grad_fn] = names
                    self._note_use(names)
                elif isinstance(output, Tensor):
                    self._mark(output, names)
        for key, own in sources.items():
            self._mark(followed[key], own)
        return result


class _Followed(Tensor):
    """A tensor subclass that reports its operations to ``flow``, to trace whether its values reach the
    loss."""

    flow: ClassVar[_Flow]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return cls.flow.call(func, args, kwargs or {})
