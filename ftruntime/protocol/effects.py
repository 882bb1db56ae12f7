"""Everything that the protocol asks of a driver.

A machine never does any of this itself: it returns effects, and a driver carries them out in
order. Each effect says which event answers it, if any (``events.py``).
"""

from __future__ import annotations

import msgspec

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
    give:  sequence number of the chunk to produce into its send slot (``give % slots``), or -1.
           With ``take`` >= 0 it is the fused reduce-and-forward of ``take``; with ``take`` == -1
           it is this rank's own first share.
    send:  transfer ``give`` to the right neighbour at once (else a later Post with take == -1
           and ``filled`` True transfers the slot that is already filled)
    push:  ask the neighbour to acknowledge the chunk at once
    The geometry of the round (``geometry.Geometry``) says what piece of which bucket a number is.
    """

    round: Round
    take: int
    give: int
    send: bool
    push: bool
    filled: bool = False


class PostTap(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Send the finished chunk number ``index`` of ``round`` (order of finishing) to a learner."""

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
    """Make connections to the ranks of this position in ``peers``, ahead of need."""

    peers: tuple[Replica, ...]


# -- compute and memory -------------------------------------------------------------------------


class Launch(Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Run the forward and backward passes of ``task.ranges``. Each bucket answers with BucketReady.

    If ``ftar.sums`` is not ``ring``, gradients are summed as they become ready, and Summed reports the
    result. With ``reuse``, the last Launch had the same base and ranges: its finished gradients are used and
    its running work continues (design 3.3). Without it, running work is obsolete, unless ``kept`` is above 0:
    then the last Launch had the same base and the first ``kept`` of these ranges, and only the others need to
    be computed and added.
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
    """Stop the transfers of ``round``; none may write to a buffer afterwards. Its computation may continue:
    the next Launch says whether the gradients are needed. An external sum answers with Summed."""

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
