"""Passes gradient computations and state changes from the control thread to the training thread.

The training thread sleeps in ``Worker.next`` without holding the GIL. It gets the tasks in the order in which
the protocol issued them, so optimizer steps and gradient computations are never reordered.
"""

import enum
import queue
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeAlias, runtime_checkable

from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.proof import Result


class Trainee(Protocol):
    """What the driver trains at one rank: the model, its optimizer and any other state. The driver calls it
    on the training thread, except for ``state``, which a copying thread reads while nothing changes it.

    The same state and all-reduced gradients must give a bitwise equal update on every replica (design 3.1).

    A trainee may also have these methods:

    square_norm(sums):  returns this rank's share of the squared norm of the summed gradients, so that a
                        parameter that ranks share counts only once
    compared():         returns the name and the bytes of small parts of the state, so that a report can say
                        in which part replicas differ
    """

    dtype: str

    def state(self) -> Sequence[Any]:
        """Return live views of all bytes of the state, in a fixed order and of fixed sizes, in a form that
        the rank's ``ComputeMemory`` can copy."""

    def names(self) -> Sequence[str]:
        """Return a readable name for each part of ``state``."""

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        """Run the optimizer on ``sums`` (read-only) divided by ``plan.divisor``, with the rate scaled by
        ``plan.lr_factor``."""

    def installed(self) -> None:
        """Refresh whatever is derived from the state, whose bytes the driver has just replaced."""

    def warm_up(self) -> None:
        """Run a throw-away step that leaves the state as it is."""


@runtime_checkable
class UpdatesInParts(Protocol):
    """An optional interface of a trainee that can update its state one part at a time.

    While the state is being copied for a joining replica, the update then waits only for the part that it
    changes next, and not for the whole copy.
    """

    def turns(self) -> Sequence[int]:
        """Return the indices of the buffers in ``state()``, in the order in which the optimizer changes
        them."""

    def apply_in_turn(
        self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float], free: Callable[[int], None]
    ) -> None:
        """Run the optimizer step with bitwise the same result as ``apply``, but call ``free(index)`` before
        changing each buffer of the state. That call blocks while the buffer is still to be copied."""


class StateSample(NamedTuple):
    """Some bytes of a state, in one ``block``. ``places`` says where they lie in a copy of the whole state,
    for each tensor by name. ``find_write`` looks for changes that the sample can miss, and returns the name
    of one or ""; it may wait for the device. ``is_written`` says whether the host knows of a write, in this
    step or an earlier one, and never calls the device. ``request_check`` says that a copy begins. Once that
    is made, the returned function names a tensor in it that a step has changed since, or gives "".
    """

    block: Any
    places: Sequence[tuple[str, slice]]
    find_write: Callable[[], str] = str
    is_written: Callable[[], bool] = bool
    request_check: Callable[[], Callable[[Any], str]] | None = None


@runtime_checkable
class SamplesState(Protocol):
    """An optional interface for a trainee whose state a script can reach, and so change outside an update."""

    def sample_state(self) -> StateSample | None:
        """Return a sample of the present state, with which a later copy of it is compared."""


@runtime_checkable
class SavesInPart(Protocol):
    """An optional interface for a trainee whose checkpoint storage holds a part of the state already."""

    def stored_bytes(self) -> int:
        """Return the size of that part."""

    def copy_for_save(self, copy_views: Callable[[Sequence[Any]], Any], after: Any) -> Any:
        """Return a copy of the state after the device event ``after``, which its storage accepts and which is
        sliced like a whole one. ``copy_views`` copies the state's views, of which some may be left empty."""


class Awaited(Protocol):
    """Background work, such as a copy, that a state change has to wait for."""

    def result(self) -> object:
        """Block until the background work has finished."""


class Fed(NamedTuple):
    """A rank's data-parallel index, and the samples that its feed handed out, as (stream, start, count)."""

    part: int
    runs: Sequence[tuple[int, int, int]]
    is_stream: bool = False  # its samples have no numbers, so ``runs`` are only what it was asked for
    tally: tuple[int, int, int] | None = None  # the bucket and element that count samples, and its share


class Purpose(enum.Enum):
    """Why gradients are computed. Only those of a ``STEP`` are trained on."""

    STEP = enum.auto()
    WARM_UP = enum.auto()  # before the replica joins
    ADMISSION = enum.auto()  # outside any round, to test that a new replica computes as the others do
    FIRST_PASS = enum.auto()  # of a step that is computed twice, and must give the same gradients
    RECOMPUTATION = enum.auto()  # of samples that other replicas compute too, to compare the checksums


@dataclass(eq=False, repr=False)
class Work:
    """Asks the training thread for a forward and backward pass of the samples ``ranges`` on state ``base``.

    grads:         one output buffer for each bucket, for the gradient summed (not averaged) over the samples
    events:        for each bucket reported so far, the device event after which it is complete
    round:         the round that needs the gradients now; it changes when a retry reuses them
    plan:          the plan that asked for it, or None in a warm-up and in the test of a new replica
    has_damage:    whether the replica has left out an unreadable sample of a recomputation
    not_finite:    the buckets in which a check found an infinity or a NaN
    lent:          whether ``grads`` is cleared when the next work is requested, so that a script or a thread
                   that still refers to this object keeps no memory
    scales:        if not None, the training loop may store here a factor by which a float32 bucket on a GPU
                   must still be multiplied. The bucket can then serve as ``param.grad`` at its usual scale
    attest:        if not None, the training loop must call it with a fingerprint of the pass (``Result``),
                   which replicas compare. The fingerprint covers all samples, but with ``attests_early`` it
                   may cover only the first microbatch. ``attests_state`` adds a checksum of the state
    before_ready:  a hook of the training loop that reads each finished bucket and returns the event to await
    withdraw:      if not None, the training loop may call it before it reports the last bucket, to take back
                   all that it has reported. It then fills and reports every bucket again, for a retry
    note_wait:     the training loop calls it whenever the work that it has queued begins or ceases to wait
                   for an all-reduce. The last wait lasts until the round has its reduced gradients
    began_s:       when the training thread started the pass, on the monotonic clock
    waited_s:      returns how long the finished pass waited for other ranks of the replica
    """

    base: Lineage
    step: Step
    ranges: tuple[SampleRange, ...]
    round: Round
    grads: Sequence[Any]
    _report: Callable[[Work, int, Any], object]

    def __post_init__(self) -> None:
        self.events: list[Any] = []
        self.corpus_digest = 0
        self.sample_digests: Sequence[object] = ()  # for the journal of an audited job
        self.fed: Fed | None = None  # for the journal
        self.plan: Plan | None = None
        self.not_finite: set[int] = set()
        self.purpose = Purpose.WARM_UP
        self.began_s = 0.0
        self.waited_s: Callable[[], float] = lambda: 0.0
        self.lent = self.has_damage = False
        self.scales: dict[int, Any] | None = None
        self.attest: Callable[[Result], object] | None = None
        self.attests_early = False
        self.attests_state = False
        self.before_ready: Callable[[int, Any], Any] | None = None
        self.withdraw: Callable[[], object] | None = None
        self._release: Callable[[], object] = lambda: None  # ``withdraw``, which also frees a GPU's buckets
        self._drop_views: Callable[[], object] = lambda: None  # of the buckets, before they are refilled
        self.note_wait: Callable[[], object] = lambda: None
        self._why_late = ""  # why its buckets have not left during the backward pass, if the loop knows
        self._ready_after: dict[int, Any] = {}  # the events that ``ready`` has got, by bucket
        self._early: frozenset[int] = frozenset()  # the buckets that were ready when the last pass ended

    @property
    def discarded(self) -> bool:
        """Whether the gradients are only compared with others, so the pass must have no side effects."""
        return self.purpose not in (Purpose.STEP, Purpose.WARM_UP)

    @property
    def is_ordered(self) -> bool:
        """Whether the protocol has asked for this work, which is false for the warm-up before joining."""
        return self.purpose is not Purpose.WARM_UP

    def ready(self, bucket: int, event: Any = None) -> None:
        """Report, from the training thread, that the gradient of ``bucket`` is in ``grads``, or will be after
        ``event``."""
        if self.before_ready is not None:
            event = self.before_ready(bucket, event)
        self._ready_after[bucket] = event
        self._report(self, bucket, event)

    def _give_back(self) -> None:
        """Drop each reference to the buckets, also those of the callbacks."""
        self.grads, self.withdraw = [], None
        self._release = lambda: None
        self._report = lambda work, bucket, event: None


class Order(NamedTuple):
    """A task for the training thread other than computing gradients. ``act`` runs once everything in
    ``after`` is complete, and ``done`` follows it."""

    act: Callable[[], None]
    done: Callable[[], object]
    after: tuple[Awaited, ...] = ()
    changes_state: bool = False


Item: TypeAlias = Work | Order | None
is_in_order = ContextVar("is_in_order", default=False)  # as a script's hook of an update is


def carry_out(orders: Sequence[Order]) -> None:
    """Run several tasks in phases: wait for all their prerequisites, call every ``act``, then every ``done``.
    Positions that run in one process need this, because they share parts of their state."""
    for order in orders:
        for copy in order.after:
            copy.result()
    before = is_in_order.set(True)
    try:
        for order in orders:
            order.act()
    finally:
        is_in_order.reset(before)
    for order in orders:
        order.done()


class Stopped(Exception):
    """Raised when the job is over for this rank, and there is nothing more to train."""


class Worker:
    """The training thread's inbox. The protocol bounds how many items it can hold."""

    _last_work: Work | None = None

    def __init__(self) -> None:
        self._inbox: queue.SimpleQueue[Item] = queue.SimpleQueue()

    def put(self, item: Item) -> None:
        """Queue ``item`` from the control thread. None stops the training thread."""
        self._inbox.put(item)

    def works(self) -> Iterator[Work]:
        """Yield each request to compute gradients, until there is nothing more to train."""
        while True:
            try:
                work = self.next()
            except Stopped:
                return
            yield work

    def next(self) -> Work:
        """Run queued tasks, such as optimizer steps, until a request for gradients arrives, and return it.

        Raises Stopped when training ends. Even an obsolete request is returned, because the ranks of a
        replica compute together, and another may have begun it.
        """
        if self._last_work is not None and self._last_work.lent:
            self._last_work._give_back()
        self._last_work = None
        while True:
            item = self._inbox.get()
            if item is None:
                raise Stopped
            if isinstance(item, Work):
                item.began_s = time.monotonic()
                self._last_work = item
                return item
            carry_out([item])
