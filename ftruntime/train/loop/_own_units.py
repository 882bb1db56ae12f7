"""Decides whether ranks that accumulate may each have their own unit (``loss_scale``), and so need not wait.

That changes no result if the ranks' weights are equal, or if each gradient is proportional to its own rank's
loss. Torch's operators keep that proportion. A hook or a custom function need not: it may attach an auxiliary
loss, clamp, or exchange gradients. So the ranks compare what they have seen after each run of the body. It is
*in doubt* if weights differed, and a pass had a hook, a collective, or a custom function that is not tested.
The body then runs again. Usually all this happens in the warm-up.

    state     after a run                                           next state
    --------  ----------------------------------------------------  ----------
    APART     in doubt                                              TESTING
    APART     in doubt, with a collective or after ``MAX_TESTS``    TOGETHER
    TESTING   losses of weight 0 have given only gradients of 0     TESTED
    TESTING   any other, or one with a hook or a collective         TOGETHER
    TESTED    not in doubt                                          APART
    TESTED    in doubt                                              TOGETHER
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

from ftruntime.observe import inform
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import largest, largest_each

from ._pass_collectives import PassCollectives
from .loss_graphs import nodes_of
from .loss_scale import Number

MAX_TESTS: Final = 8  # each costs two more runs of the body, and each new compiled graph needs one


class State(enum.Enum):
    """See the table above."""

    APART = enum.auto()
    TESTING = enum.auto()
    TESTED = enum.auto()
    TOGETHER = enum.auto()


MOVES: Final = {
    State.APART: (State.APART, State.TESTING, State.TOGETHER),
    State.TESTING: (State.TESTED, State.TOGETHER),
    State.TESTED: (State.APART, State.TOGETHER),
}


class Doubt(enum.IntEnum):
    """Why a gradient may not be proportional to its loss. The ranks agree on the highest."""

    NONE = 0
    UNTESTED = 1
    HOOK = 2
    ATTACHED = 3
    EXCHANGE = 4


REASONS: Final = {
    Doubt.UNTESTED: "keeps getting new custom functions or compiled graphs",
    Doubt.HOOK: "has hooks, which may change gradients",
    Doubt.ATTACHED: "has a custom function that may attach an auxiliary loss",
    Doubt.EXCHANGE: "communicates",
}


class OwnUnits:
    """Watches the backward passes that train ``params``. All ranks of the replica use it together."""

    def __init__(self, params: Sequence[Tensor], layout: ReplicaLayout) -> None:
        self._params = params
        self.collectives = PassCollectives(layout)
        self._state = State.APART
        self._tests = 0
        self._tested: set[object] = set()
        self._needs_equal_weights = False  # as the latest run has shown

    @property
    def is_testing(self) -> bool:
        return self._state is State.TESTING

    def begin(self, is_short: bool) -> bool:
        """Return whether this run may have own units. ``is_short`` says that a microbatch of this rank lacks
        samples, as at the end of an epoch, which foretells unequal weights."""
        self._doubt = Doubt.NONE
        self._weights: list[float] = []
        self._may_differ = False
        self._attached: list[Tensor] = []
        self._hooks_before: int | None = None
        if self._state is State.APART and self._needs_equal_weights:
            return not largest(int(is_short))
        return self._state is not State.TOGETHER

    def begin_microbatch(self) -> None:
        if self._hooks_before is None:  # a graph does not show its hooks, but torch numbers them
            self._hooks_before = RemovableHandle.next_id

    @contextmanager
    def watching(self, weight: Number, is_first_loss: bool) -> Iterator[None]:
        """Wrap the backward pass of a loss of ``weight``."""
        # Reading a tensor would wait for the device. And with a common unit, a later loss has the first's.
        if isinstance(weight, Tensor) or not is_first_loss:
            self._may_differ = True
        else:
            self._weights.append(weight)
        self.begin_microbatch()
        before = self.collectives.count()
        yield
        if before is None or self.collectives.count() != before:
            self._note(Doubt.EXCHANGE)
        if RemovableHandle.next_id != self._hooks_before or any(p._backward_hooks for p in self._params):
            self._note(Doubt.HOOK)

    def note_graph(self, root: Any) -> None:
        """Find the custom functions of a watched pass, or of one that is nested in it."""
        if self._doubt and not self.is_testing:
            return
        for node in nodes_of(root):
            if (function := _custom_function(node)) is None:
                continue
            if self.is_testing:
                assert self._hooks_before is not None
                node.register_hook(self._note_gradients)
                self._hooks_before += 1
                self._tested.add(function)
            elif function not in self._tested:
                self._note(Doubt.UNTESTED)
                return

    def _note_gradients(self, gradients: Sequence[Tensor | None], incoming: object) -> None:
        shards = [local(gradient) for gradient in gradients if gradient is not None]
        # Quantised gradients may lack the operator.
        self._attached += [shard.any() for shard in shards if type(shard) is Tensor and shard.itemsize > 1]
        if len(shards) > 1 and any(not shard.ndim for shard in shards):
            self._note(Doubt.ATTACHED)  # it takes a scalar, whose coefficient may be 0 only for now

    def _note(self, doubt: Doubt) -> None:
        self._doubt = max(self._doubt, doubt)

    def agree(self) -> bool:
        """Return whether the gradients of this run are right. If not, the body must run again."""
        if any(map(bool, self._attached)):
            self._note(Doubt.ATTACHED)
        digest = hash(tuple(self._weights)) >> 2
        doubt, may_differ, highest, lowest = largest_each(self._doubt, int(self._may_differ), digest, -digest)
        self._needs_equal_weights = bool(doubt)
        following = self._following(Doubt(doubt), are_equal=not may_differ and highest == -lowest)
        assert following in MOVES[self._state]
        self._state = following
        self._tests += self.is_testing
        if not dist.get_rank():
            self._announce(Doubt(doubt))
        return following is State.APART

    def _announce(self, doubt: Doubt) -> None:
        if self._state is State.TOGETHER:
            inform(
                "the ranks wait for each other in every microbatch, because their losses may have unequal "
                f"weights and the backward pass {REASONS[doubt]}"
            )
        elif self._state is State.TESTED and self._tests == 1:
            inform(
                "an extra warm-up has found no auxiliary loss in custom autograd functions, so the ranks "
                "accumulate without waiting; it has not examined what those clamp, or add only in later steps"
            )

    def _following(self, doubt: Doubt, are_equal: bool) -> State:
        if self.is_testing:
            return State.TOGETHER if doubt else State.TESTED
        if are_equal or not doubt:
            return State.APART
        if doubt is Doubt.EXCHANGE or self._state is State.TESTED or self._tests == MAX_TESTS:
            return State.TOGETHER
        return State.TESTING  # also after a hook, since the compiler registers some while it traces


def _custom_function(node: Any) -> object:
    """Return what identifies the function of ``node``, or None if it is one of torch's operators."""
    kind = type(node)
    if issubclass(kind, BackwardCFunction):
        return kind
    return node.name() if kind.__name__ == "CppFunction" else None
