"""Everything that the protocol asks of a driver.

A machine never does any of this itself: it returns effects, and a driver carries them out in
order. Each effect says which event answers it, if any (``events.py``).
"""

import msgspec

from .head import Written
from .ids import Address, Lineage, Replica, Round, Step
from .ledger import SampleRange
from .messages import Message, Scalars
from .plan import Plan
from .task import Task


class Effect(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """Base of all effects."""


# -- talk ------------------------------------------------------------------------------------


class Send(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Deliver ``message`` to the rank at ``to``, in order with what this rank sent it before."""

    to: Address
    message: Message


class Post(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Move one chunk of the ring: consume the received chunk ``take``, produce and send ``give``, or both.

    take:  sequence number of the received chunk to consume, or -1
    give:  sequence number of the chunk to produce into its send slot (``give % slots``), or -1. If ``take``
           is not -1, that chunk is reduced and forwarded as ``give`` in one operation. Otherwise ``give`` is
           a chunk of this rank's local gradient
    send:  whether to transfer ``give`` to the right neighbour at once. If not, the chunk waits in its slot
           for a later Post with ``take`` == -1 and ``filled`` True
    push:  whether to ask the neighbour to acknowledge the chunk at once
    The round's ``geometry.Geometry`` maps each sequence number to a part of a bucket.
    """

    round: Round
    take: int
    give: int
    send: bool
    push: bool
    filled: bool = False


class PostTap(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Send a summed chunk of ``round`` to a learner. ``index`` counts chunks in the order of finishing."""

    to: Address
    round: Round
    index: int


class StoreTap(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Tells a catcher's driver to buffer the received chunk ``index`` of ``round``'s summed gradients."""

    round: Round
    index: int


class Reconnect(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Make a fresh connection (queue pair) to ``peer``. Answered by Reconnected or PeerLost."""

    peer: Replica


class Connect(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Connect in advance to the rank at this rank's position in each replica of ``peers``."""

    peers: tuple[Replica, ...]


# -- compute and memory -------------------------------------------------------------------------


class Launch(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Run the forward and backward passes of ``task.ranges``. Answered by one BucketReady per bucket.

    If ``ftar.sums`` is not ``ring``, gradients are summed as they become ready, and Summed reports the
    result. Running work of the last Launch is obsolete, unless ``reuse`` or ``kept`` is set (design 3.3).

    reuse:  the last Launch had the same base and ranges. Use its finished gradients, and continue its work
    kept:   if above 0, the last Launch had the same base and this many of the first ranges. Compute only the
            other ranges, and add their gradients
    """

    plan: Plan
    task: Task
    reuse: bool
    kept: int = 0


class Hold(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Set up a buffer for the summed gradients of ``plan.round``, at a rank that is catching up."""

    plan: Plan
    task: Task


class Abort(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Stop the transfers of ``round``, so that none of them writes to a buffer afterwards.

    The forward and backward passes may continue, and the next Launch says whether their gradients are needed.
    If the all-reduce runs outside the protocol, the driver answers with Summed.
    """

    round: Round


class Measure(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Compute the scalars that a vote carries (the shard's squared norm, and whether it is finite) from the
    complete sums of ``round``. Answered by Measured."""

    round: Round


class Apply(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Run the optimizer with the reduced gradients of ``plan.round``. Answered by Applied.

    The round's buffers are freed afterwards. With ``keep`` they stay until a later ``Drop``, because a ring
    neighbour still needs chunks from them.
    """

    plan: Plan
    scalars: Scalars
    keep: bool = False


class Drop(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Discard the summed gradients of ``round``. This rank's own gradients are kept for a retry."""

    round: Round


class KeepSums(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Tells the driver to keep the summed gradients of ``round`` after the optimizer step, until
    ``FreeSums``, because a catcher may still need them."""

    round: Round


class FreeSums(Effect, frozen=True, array_like=True, tag=True, gc=False):
    round: Round


class Freeze(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Copy the state (step, lineage) to host memory for catchers, before anything changes it."""

    step: Step
    lineage: Lineage


class Release(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Free the copy of the state ``lineage`` that Freeze has made."""

    lineage: Lineage


class SendRange(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Tells the driver to send a catcher part ``index`` of the snapshot of ``lineage``, with a checksum."""

    to: Address
    lineage: Lineage
    index: int


class Stage(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Keep range ``index``, which has just arrived, in the buffer that collects the state ``lineage``."""

    lineage: Lineage
    index: int


class Unstage(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Throw the staging buffer of ``lineage`` away."""

    lineage: Lineage


class Restore(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Load this rank's shard from checkpoint ``name``, or from the "initial" state, into the staging buffer.

    Answered by Restored.
    """

    name: str
    step: Step
    lineage: Lineage


class InstallStaged(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Tells the driver to replace this rank's state with the fetched one, and to answer ``Applied(-1)``."""

    step: Step
    lineage: Lineage


class WarmUp(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Run a discarded step to warm up allocator, compiler, data loader and communicators. Answered by
    Warm."""


class SaveShard(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Write this rank's shard of checkpoint ``name``. Answered by Saved."""

    name: str
    step: Step
    lineage: Lineage


class SealCheckpoint(Effect, frozen=True, array_like=True, tag=True):
    """All ranks have saved their shards: store ``written`` with them, so that FindCheckpoints finds it."""

    written: Written


class FindCheckpoints(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Search the storage for sealed checkpoints of steps ``after`` this one. Answered by CheckpointsFound."""

    after: Step


class Checksum(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Checksum each part of the state ``lineage``, concurrently with training. Only the vote on the round
    based on that state waits for it. Answered by Checksummed."""

    lineage: Lineage


class Recompute(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Compute the gradients of ``samples`` on the base of ``plan``, ahead of the Launch that follows. They
    are checksummed and thrown away. Answered by Recomputed."""

    plan: Plan
    samples: SampleRange


class Try(Effect, frozen=True, array_like=True, tag=True):
    """Compute the gradients of ``ranges`` on the current state, outside any round, and keep only their sketch
    (a short fingerprint, see ``proof.py``). Answered at position 0 by Sketched, for the whole replica."""

    ranges: tuple[SampleRange, ...]
    with_state: bool
    early: bool


# -- time, store, end ----------------------------------------------------------------------------


class SetTimer(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Deliver TimerFired(name, tag) ``after`` seconds from now. Timers are never cancelled:
    the machine that set one knows whether it still means anything."""

    name: str
    tag: int
    after: float


class StoreCall(Effect, frozen=True, array_like=True, tag=True):
    """Ask the consensus store. Answered by StoreAnswer with the same ``call`` or not at all."""

    call: int
    request: object  # one of store.Request


class Exit(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """End this process. Without ``restart`` it must not start again: it was fenced, or the job stops.

    overdue:  a rank took longer than ``timeouts.round`` for a leader's command, as when the script is busy
    suspect:  the replica's results differ from those of the others, and its host may be the cause
    """

    reason: str
    restart: bool
    overdue: bool = False
    suspect: bool = False


class Finish(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """The job has ended, and this rank holds its final state. The process exits successfully once its pending
    messages are sent."""

    step: Step
    lineage: Lineage


class Note(Effect, frozen=True, array_like=True, tag=True):
    """A log entry: the protocol has reached the phase ``what``."""

    what: str
    round: Round
    detail: str = ""
