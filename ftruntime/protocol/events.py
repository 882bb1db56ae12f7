"""Everything that a driver tells the protocol. Messages from other ranks come as ``Received``."""

import msgspec

from .errors import ErrorReport
from .head import Written
from .ids import Address, Lineage, Replica, Round, Step
from .messages import Message, Scalars, Settings
from .plan import Plan
from .proof import Result, Standard


class Event(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """Base of all events."""


class Started(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The process has started. This is the first event of every rank.

    until: the last step that the process was asked to train; 0 means no limit
    """

    until: Step = 0


class Received(Event, frozen=True, array_like=True, tag=True, gc=False):
    """``message`` arrived from the rank at ``source``."""

    source: Address
    message: Message


class TimerFired(Event, frozen=True, array_like=True, tag=True, gc=False):
    name: str
    tag: int


class BucketReady(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The local gradient of ``bucket`` is ready (they count 0, 1, ... in the order of the plan).

    finite: False if some of it is infinite or NaN; it is checked only if ``not_finite`` needs that
    """

    round: Round
    bucket: int
    finite: bool = True


class Withdrawn(Event, frozen=True, array_like=True, tag=True, gc=False):
    """A gradient has changed after its bucket was reported as ready, so ``round`` must not commit.

    It comes before the last bucket. All buckets are then reported again, and a retry may reuse them.
    """

    round: Round


class BucketsOrdered(Event, frozen=True, array_like=True, tag=True):
    """The leader's rank finishes its buckets in ``order``, which is empty for that of their numbers."""

    order: tuple[int, ...]


class StepTimed(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The leader's rank has taken ``seconds`` to compute and reduce the gradients of a committed step."""

    seconds: float


class Computed(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Forward and backward of ``samples`` in ``step`` took ``seconds``, whatever the round's outcome.

    It is sent only for a Launch that reused no gradients, and not if ``stragglers`` is ``ignore``.
    waited_s: the part of ``seconds`` spent waiting for other ranks of the replica, if known
    """

    step: Step
    samples: int
    seconds: float
    waited_s: float = 0.0


class Summed(Event, frozen=True, array_like=True, tag=True):
    """Reports the end of the all-reduce of ``round``, when it runs outside the protocol, as with NCCL.

    whole:   whether this rank has all summed gradients
    report:  why sums are missing here or unconfirmed at another member; None on success
    """

    round: Round
    whole: bool
    report: ErrorReport | None = None


class Sent(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The chunks below ``count`` have been transferred, so their send slots are free. A driver reports this
    only if ``Geometry.needs_completions`` is set."""

    round: Round
    count: int


class Transient(Event, frozen=True, array_like=True, tag=True, gc=False):
    """A transfer to or from ``peer`` failed in a way that a fresh connection may fix."""

    round: Round
    peer: Replica
    reason: str


class Reconnected(Event, frozen=True, array_like=True, tag=True, gc=False):
    peer: Replica


class RangesLost(Event, frozen=True, array_like=True, tag=True, gc=False):
    """A connection to or from ``peer`` was replaced, so the ranges and sums that it owes may never come."""

    peer: Replica


class PeerLost(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The connection to this position's rank in ``peer`` is gone for good (reset, host down)."""

    peer: Replica
    incarnation: int
    reason: str


class LocalError(Event, frozen=True, array_like=True, tag=True):
    """This rank's own device or host failed."""

    report: ErrorReport


class Applied(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Reports that the optimizer step of ``round`` is done, or for -1, that a fetched state is installed."""

    round: Round


class Measured(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Reports statistics of this rank's summed gradients, such as the squared norm, in a fixed order.

    spoilt: whether some statistic is infinite or NaN, and this rank's own gradient is among the causes
    """

    round: Round
    scalars: Scalars
    spoilt: bool = False


class Checksummed(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Answers Checksum with 8 bytes in ``sums`` for each part of the state that ``names`` lists."""

    lineage: Lineage
    sums: bytes
    names: tuple[str, ...]


class UpdateKnown(Event, frozen=True, array_like=True, tag=True):
    """Tells a leader the learning rates and optimizer options for ``plan``, before its replica computes."""

    plan: Plan
    settings: Settings


class Recomputed(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Answers Recompute with a checksum of 8 bytes in ``sums`` for each bucket of gradients."""

    lineage: Lineage
    sums: bytes


class Sketched(Event, frozen=True, array_like=True, tag=True):
    """Gives a leader its replica's gradient fingerprint: from a test if ``tried``, else from training."""

    result: Result
    tried: bool


class SelfTested(Event, frozen=True, array_like=True, tag=True):
    """Tells a leader how closely the script has repeated itself in the warm-up (design 3.13)."""

    standard: Standard


class Restored(Event, frozen=True, array_like=True, tag=True, gc=False):
    lineage: Lineage
    ok: bool
    reason: str = ""


class Warm(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Answers WarmUp: the warm-up step is done, and the connections that Connect asked for are up."""


class Saved(Event, frozen=True, array_like=True, tag=True, gc=False):
    name: str
    ok: bool
    reason: str = ""
    seconds: float = 0.0


class StoreAnswer(Event, frozen=True, array_like=True, tag=True):
    """The store's answer to StoreCall number ``call``; a request may also stay unanswered."""

    call: int
    answer: object


class Watched(Event, frozen=True, array_like=True, tag=True):
    """The store's watch reports that the head, a record or a lease has changed."""

    change: object


class Leave(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The operator's order to a leader: the replica is to leave, as soon as a round is planned without it."""


class Grow(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Tells a shrunk replica's leader that a GPU is available again. The replica waits until a round is
    planned without it, and then restarts to use the GPU."""


class Pause(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The script pauses training for other work, or resumes. The leader's rank decides for the replica.

    final:  the script has left its loop, so the replica's other ranks may exit before this one
    """

    paused: bool
    final: bool = False


class Reading(Event, frozen=True, array_like=True, tag=True, gc=False):
    """Reports what the replica's data loaders can read. ``Record`` describes the fields."""

    readers: tuple[int, ...] | None
    awaited: bool = False


class Notice(Event, frozen=True, array_like=True, tag=True, gc=False):
    """To a leader: its replica's processes will soon be terminated. The replica leaves; if no holder of the
    newest state remains, that state is checkpointed first."""


class TrainingStopped(Event, frozen=True, array_like=True, tag=True, gc=False):
    """This rank trains no more, because its script has left the loop or hangs. Its process should stay until
    the note ``DISMISSED``, since the job may need its state (``leaving.py``)."""

    is_break: bool = False  # otherwise an error may be the cause


class Stalled(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The launcher finds that this replica seems to hang, and will end it once its state is safe. The event
    is repeated while that lasts."""

    is_cut: bool = False  # a rank is silent, although the launcher sees none that holds the GIL


class CheckpointsFound(Event, frozen=True, array_like=True, tag=True):
    checkpoints: tuple[Written, ...]


class Confirmed(Event, frozen=True, array_like=True, tag=True, gc=False):
    """The operator's order to a leader: rebuild a lost store although not all replicas have reported."""
