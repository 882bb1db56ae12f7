"""Between the control thread and the training thread: what is to be computed, and what has been.

The training thread sleeps in ``Worker.next`` without holding the interpreter. Orders come in the order in
which the protocol gave them; a step of the optimizer and a gradient can never overtake each other.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias, runtime_checkable

from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan


class Trainee(Protocol):
    """The model and all that goes with it, at one rank. Everything is called on the training thread,
    except ``state``, which a copying thread reads while nothing changes it.

    Equal state and sums must give equal bits, whatever the replica (design 3.1).
    """

    dtype: str

    def state(self) -> Sequence[Any]:
        """Live views of all bytes that make up the state, in a fixed order and of fixed sizes, as the rank's
        ``Place`` copies them."""

    def names(self) -> Sequence[str]:
        """A readable name for each part of ``state``."""

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        """The optimizer step: ``sums`` (read-only) over ``plan.divisor``, with ``plan.lr_factor``."""

    def installed(self) -> None:
        """The bytes of ``state`` were replaced: anything derived from them is stale."""

    def warm_up(self) -> None:
        """A throw-away step, which leaves the state as it is."""


@runtime_checkable
class UpdatesInParts(Protocol):
    """An optional interface of a trainee: it updates its state part by part, each as soon as allowed.

    A step then runs behind the snapshot for a joiner, and does not wait for all of it.
    """

    def turns(self) -> Sequence[int]:
        """Views of ``state``, in the order in which they are changed."""

    def apply_in_turn(
        self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float], free: Callable[[int], None]
    ) -> None:
        """As ``apply``, to the bit. ``free(view)`` comes before any change of that view, and may wait."""


def compared_parts(trainee: Trainee) -> list[tuple[str, Any]]:
    """Names and bytes of what replicas compare. A trainee may offer finer parts, as ``compared()``."""
    finer = getattr(trainee, "compared", None)
    return list(finer() if finer else zip(trainee.names(), trainee.state(), strict=True))


class Awaited(Protocol):
    """A copy, or something else that is under way."""

    def result(self) -> object:
        """Return when it is over."""


class Work:
    """Forward and backward of ``ranges`` on the state ``base``.

    grads:  memory for each bucket's raw sum over the own samples, a block of the rank's ``Place``
    events: of the device, after which gradients are ready; one for each bucket reported so far
    round:  for which it is wanted now: a round that is tried again takes it over
    plan:   that asked for it; None in a warm-up
    spoilt: buckets that are known not to be finite
    discarded: its gradients are only compared with others; it must leave no other trace
    repeated: it is discarded, and the next work must give the same gradients
    replaceable: until a bucket is ready, its entry of ``grads`` may be replaced by other memory
    began_s: when the training thread took it up, on the monotonic clock
    waited_s: returns how long it waited for other ranks of the replica, once its gradients are ready
    """

    def __init__(
        self,
        base: Lineage,
        step: Step,
        ranges: tuple[SampleRange, ...],
        round: Round,
        grads: list[Any],
        ready: Callable[[Work, int, Any], object],
    ) -> None:
        self.base, self.step, self.ranges, self.round, self.grads = base, step, ranges, round, grads
        self.events: list[Any] = []
        self.corpus_digest = 0
        self.plan: Plan | None = None
        self.spoilt: set[int] = set()
        self.discarded, self.began_s = False, 0.0
        self.waited_s: Callable[[], float] = lambda: 0.0
        self.replaceable = self.repeated = False
        self._report = ready

    def ready(self, bucket: int, event: Any = None) -> None:
        """The training thread: the gradient of ``bucket`` is in ``grads``, or will be after ``event``."""
        self._report(self, bucket, event)


class Order(NamedTuple):
    """Something other than a gradient. ``after``: copies that must be complete before the state changes."""

    act: Callable[[], None]
    done: Callable[[], object]
    after: tuple[Awaited, ...] = ()
    changes_state: bool = False


Item: TypeAlias = Work | Order | None


def carry_out(orders: Sequence[Order]) -> None:
    """As one order: positions in one process share parts of their state."""
    for order in orders:
        for copy in order.after:
            copy.result()
    for order in orders:
        order.act()
    for order in orders:
        order.done()


class Stopped(Exception):
    """The job is over for this rank: there is nothing more to train."""


class Worker:
    """The training thread's side: an inbox, bounded by what the protocol may have asked for."""

    def __init__(self) -> None:
        self._inbox: queue.SimpleQueue[Item] = queue.SimpleQueue()

    def put(self, item: Item) -> None:
        """From the control thread. None: stop."""
        self._inbox.put(item)

    def works(self) -> Iterator[Work]:
        """``next`` until there is nothing more to train."""
        while True:
            try:
                work = self.next()
            except Stopped:
                return
            yield work

    def next(self) -> Work:
        """Carry out orders until there is work. Raises Stopped.

        Obsolete work is still done: the ranks of a replica compute together, and one of them may have begun.
        """
        while True:
            item = self._inbox.get()
            if item is None:
                raise Stopped
            if isinstance(item, Work):
                item.began_s = time.monotonic()
                return item
            carry_out([item])
