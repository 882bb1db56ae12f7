"""Decides whether ranks that accumulate may each have their own unit (``loss_scale``), and so need not wait.

That changes no result if the ranks' weights are equal, or if each gradient is proportional to its own rank's
loss. Torch's operators keep that proportion. A hook or a custom function need not: it may attach an auxiliary
loss, clamp, or exchange gradients, and begin to do so in any step. So the ranks compare what they have seen
after each run of the body. It is *in doubt* if weights differed, and a pass had a hook, a collective, a
custom function that did more than pass its gradient on, or a compiled graph that is not linear. The body
then runs again. Usually this happens in the warm-up.

    state     after a run                                           next state
    --------  ----------------------------------------------------  ----------
    APART     in doubt only for a hook, ``MAX_RETRIES`` times       RETRYING
    APART     in any other doubt                                    TOGETHER
    RETRYING  not in doubt                                          APART
    RETRYING  in doubt                                              TOGETHER
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

from ftruntime.observe import inform
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import largest, largest_each
from ftruntime.train.torch_internals import backward_graph_of

from ._linear_graphs import first_nonlinear
from ._pass_collectives import PassCollectives
from .loss_graphs import nodes_of
from .loss_scale import Number

MAX_RETRIES: Final = 8  # the compiler registers hooks while it traces, so each new graph may need one
# The modules whose autograd functions count as torch's operators. A checkpoint's nested pass is watched too.
TORCH_FUNCTIONS: Final = (
    "torch._higher_order_ops.flex_attention",
    "torch.distributed.",
    "torch.nn.",
    "torch.utils.checkpoint",
)


class State(enum.Enum):
    """See the table above."""

    APART = enum.auto()
    RETRYING = enum.auto()
    TOGETHER = enum.auto()


MOVES: Final = {
    State.APART: (State.APART, State.RETRYING, State.TOGETHER),
    State.RETRYING: (State.APART, State.TOGETHER),
}


class Doubt(enum.IntEnum):
    """Why a gradient may not be proportional to its loss. The ranks agree on the highest."""

    NONE = 0
    UNREAD = 1  # a compiled graph, which is read only once weights differ
    HOOK = 2
    GRAPH = 3
    FUNCTION = 4
    EXCHANGE = 5


REASONS: Final = {
    Doubt.HOOK: "has hooks, which may change gradients",
    Doubt.GRAPH: "has compiled code that may clamp gradients or add to them",
    Doubt.FUNCTION: "has a custom autograd function, which may clamp gradients or add to them",
    Doubt.EXCHANGE: "communicates",
}


class OwnUnits:
    """Watches the backward passes that train ``params``. All ranks of the replica use it together."""

    def __init__(self, params: Sequence[Tensor], layout: ReplicaLayout) -> None:
        self._params = params
        self.collectives = PassCollectives(layout)
        self._state = State.APART
        self._retries = 0
        self._linear: set[type] = set()  # the functions of compiled graphs
        self._culprits: dict[Doubt, str] = {}  # the latest function or operator that has raised each doubt
        self._needs_equal_weights = False  # as the latest run has shown

    def begin(self, is_short: bool) -> bool:
        """Return whether this run may have own units. ``is_short`` says that a microbatch of this rank lacks
        samples, as at the end of an epoch, which foretells unequal weights."""
        self._doubt = Doubt.NONE
        self._weights: list[float] = []
        self._may_differ = False
        self._unread: set[type] = set()
        self._changes: list[Tensor] = []  # whether each custom function has written to its incoming gradient
        self._hooks_before: int | None = None
        self._running = ""  # the custom function whose backward has begun and not ended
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
        if self._running:  # a pass that it starts may be that of an auxiliary loss
            self._note(Doubt.FUNCTION, self._running)
        for node in nodes_of(root):
            if self._doubt >= Doubt.HOOK:
                return
            if isinstance(node, BackwardCFunction):
                self._note_function(node)
            elif type(node).__name__ == "CppFunction" and "CppNode" in node.name():  # of an extension
                self._note(Doubt.FUNCTION, node.name())

    def _note_function(self, node: Any) -> None:
        function = node._forward_cls
        if function in self._linear or function.__module__.startswith(TORCH_FUNCTIONS):
            return
        if function.__name__ == "CompiledFunction":
            self._unread.add(function)
            self._note(Doubt.UNREAD)
        elif function.__name__ == self._culprits.get(Doubt.FUNCTION):
            self._note(Doubt.FUNCTION)
        else:
            self._watch(node, function.__name__)

    def _watch(self, node: Any, name: str) -> None:
        """Doubt a custom function unless it returns the very tensors that it gets, and unchanged."""
        norms: list[Tensor] = []
        unchanged: set[tuple[int, int]] = set()

        def before(incoming: Sequence[Tensor | None]) -> None:
            self._running = name
            unchanged.update(_versions(incoming))
            norms[:] = _norms(incoming) if self._doubt < Doubt.HOOK else []

        def after(results: Sequence[Tensor | None], incoming: Sequence[Tensor | None]) -> None:
            self._running = ""
            if _versions(results) <= unchanged & _versions(incoming):
                self._changes += map(torch.ne, norms, _norms(incoming))
            else:
                self._note(Doubt.FUNCTION, name)

        assert self._hooks_before is not None
        node.register_prehook(before)
        node.register_hook(after)
        self._hooks_before += 2

    def _note(self, doubt: Doubt, culprit: str = "") -> None:
        self._doubt = max(self._doubt, doubt)
        if culprit:
            self._culprits[doubt] = culprit

    def agree(self) -> bool:
        """Return whether the gradients of this run are right. If not, the body must run again."""
        if self._doubt < Doubt.HOOK and any(map(bool, self._changes)):
            self._note(Doubt.FUNCTION)
        digest = hash(tuple(self._weights)) >> 2
        doubt, may_differ, highest, lowest = largest_each(self._doubt, int(self._may_differ), digest, -digest)
        are_equal = not may_differ and highest == -lowest
        if doubt == Doubt.UNREAD and not are_equal:
            doubt = largest(self._read_graphs())
        self._needs_equal_weights = bool(doubt)
        following = State.APART if are_equal else self._following(Doubt(doubt))
        assert following in MOVES[self._state]
        self._state = following
        self._retries += following is State.RETRYING
        if following is State.TOGETHER and not dist.get_rank():
            self._announce(Doubt(doubt))
        return following is State.APART

    def _read_graphs(self) -> Doubt:
        for function in self._unread:
            try:
                graph = backward_graph_of(function)
            except Exception:  # torch rebuilds a cached graph by tracing it, which not all operators allow
                graph = None
            if culprit := "its graph is not available" if graph is None else first_nonlinear(graph):
                self._note(Doubt.GRAPH, culprit)
                return Doubt.GRAPH
            self._linear.add(function)
        return Doubt.NONE

    def _announce(self, doubt: Doubt) -> None:
        culprit = f" ({self._culprits[doubt]})" if doubt in self._culprits else ""
        inform(
            "the ranks wait for each other in every microbatch, because their losses may have unequal "
            f"weights and the backward pass {REASONS[doubt]}{culprit}"
        )

    def _following(self, doubt: Doubt) -> State:
        if doubt is Doubt.HOOK and self._state is State.APART and self._retries < MAX_RETRIES:
            return State.RETRYING
        return State.TOGETHER if doubt else State.APART


def _versions(gradients: Sequence[Tensor | None]) -> set[tuple[int, int]]:
    return {(id(gradient), gradient._version) for gradient in gradients if gradient is not None}


def _norms(gradients: Sequence[Tensor | None]) -> Iterator[Tensor]:
    """Yield what shows a write through ``.data``. Sparse and quantised gradients may lack the operator."""
    for shard in (local(gradient) for gradient in gradients if gradient is not None):
        if type(shard) is Tensor and shard.layout == torch.strided and shard.itemsize > 1:
            yield torch.linalg.vector_norm(
                shard, dtype=torch.promote_types(shard.dtype, torch.float32)
            ).nan_to_num()
