"""All messages between ranks.

Three kinds of link carry them, each FIFO: the tree inside a replica, the ring at one position,
and the catch-up links between equal positions. A message that crosses replicas carries the
round and the sender's incarnation, so that nothing stale has an effect (design 3.4).
"""

import enum

import msgspec

from .errors import ErrorReport
from .ids import Incarnation, Lineage, MemberId, Position, Replica, Round, Step
from .ledger import SampleRange
from .plan import Plan
from .task import Task
from .timing import Timing

Scalars = tuple[float, ...]
Settings = tuple[tuple[str, str], ...]  # names and values


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """Base of all messages."""


# -- down the tree ---------------------------------------------------------------------------


class Begin(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to begin round ``plan.round``. The previous round's outcome was already sent.

    ``task`` is what the plan asks of this replica, worked out once by its leader.
    """

    plan: Plan
    task: Task


class Enlist(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Tells the ranks that the replica is registered as ``member``. They warm up and answer Prepared."""

    member: MemberId


class Verdict(enum.IntEnum):
    APPLY = 1
    DROP = 2


class Outcome(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to apply or discard a round's gradients. No other message does that (design 3.3).

    ``order`` is the sequence number of this command, which the ranks return in their ``Done`` reply.
    """

    order: int
    round: Round
    verdict: Verdict
    scalars: Scalars = ()


class Seal(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to stop accepting and acknowledging chunks of ``round``, and to reply whether they have
    all sums (``Sealed``). The round may still be committed."""

    round: Round


class StartFetch(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to fetch the state (step, lineage) from ``donors``. It is resent if donors change.

    number:      identifies this fetch, so that a late answer to an earlier fetch is recognised
    checkpoint:  name of a recorded checkpoint to restore instead of fetching, or ""
    """

    number: int
    step: Step
    lineage: Lineage
    donors: tuple[MemberId, ...]
    checkpoint: str = ""


class StopFetch(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to stop fetching, and to discard what they have fetched."""


class Install(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to replace their state with the fetched shards. It is sent once all ranks have one."""

    order: int
    step: Step
    lineage: Lineage


class WriteCheckpoint(Message, frozen=True, array_like=True, tag=True):
    """Write this rank's shard of the state it holds under ``name``."""

    order: int
    name: str


class RollCall(Message, frozen=True, array_like=True, tag=True, gc=False):
    """A liveness check, answered by ``Done``. It detects hung ranks in a replica that is not voting."""

    order: int


class Prove(Message, frozen=True, array_like=True, tag=True):
    """Tells the ranks to compute the gradients of the samples ``ranges``, ``passes`` times, without applying
    them. This tests whether a new replica computes the same as the others."""

    ranges: tuple[SampleRange, ...]
    passes: int
    with_state: bool = False  # whether the result has a checksum of the state
    early: bool = False  # whether to stop after the first microbatch, where a witness would report that


class Evict(Message, frozen=True, array_like=True, tag=True):
    """Evicts a slow replica. Rank ``position`` exits first, so the launcher knows which node to replace."""

    position: Position
    reason: str


class Dismiss(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Answers Stopped: the job no longer needs this replica's state, so its ranks may exit."""


class Finish(Message, frozen=True, array_like=True, tag=True):
    """The job has ended with this state, which every rank of the replica has: exit successfully."""

    step: Step
    lineage: Lineage


# -- up the tree ------------------------------------------------------------------------------


class Vote(Message, frozen=True, array_like=True, tag=True):
    """A subtree's vote. A no is sent at once. A yes needs all of its ranks, and replaces an earlier no."""

    round: Round
    yes: bool
    scalars: Scalars = ()
    report: ErrorReport | None = None
    timing: Timing | None = None


class Late(Message, frozen=True, array_like=True, tag=True):
    """Carries the timing of a rank that finished computing after its round was given up, too late to vote."""

    timing: Timing


class Sealed(Message, frozen=True, array_like=True, tag=True):
    """Reports whether every rank of a subtree has all summed gradients of a round that is being aborted."""

    round: Round
    complete: bool
    scalars: Scalars = ()


class Done(Message, frozen=True, array_like=True, tag=True):
    """Reports that a subtree of ranks has completed command ``order``, or in ``failure`` why a save failed.

    ``stalled``: a rank of the subtree is still computing the gradients of a round that was dropped.
    """

    order: int
    failure: str = ""
    stalled: bool = False


class Fetched(Message, frozen=True, array_like=True, tag=True):
    """Reports that all ranks of a subtree have their shards of fetch ``number``, or that a rank failed.

    ``accused``: donors that the rank could not reach.
    """

    number: int
    ok: bool
    reason: str = ""
    accused: tuple[Replica, ...] = ()


class Prepared(Message, frozen=True, array_like=True, tag=True):
    """All ranks of a subtree have connected to their future neighbours, and have run their warm-up step."""


class Stopped(Message, frozen=True, array_like=True, tag=True, gc=False):
    """A rank of this replica trains no more, and waits for Dismiss before it exits."""

    is_break: bool = False


class Remark(Message, frozen=True, array_like=True, tag=True, gc=False):
    """A rank's diagnostic for the operator. The leader logs it as a Note."""

    round: Round
    what: str
    reason: str


# -- along the ring ---------------------------------------------------------------------------


class Join(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Tells the left neighbour that the sender has entered ``round``, and that its receive slots may be
    written. In a repeated Join, ``received`` is the number of chunks that have already arrived."""

    round: Round
    replica: Replica
    incarnation: Incarnation
    received: int = 0


class Chunk(Message, frozen=True, array_like=True, tag=True, gc=False):
    """To the right neighbour: chunk number ``seq`` of the round. ``push`` asks for a prompt Ack."""

    round: Round
    incarnation: Incarnation
    seq: int
    push: bool
    data: object = None  # payload for the device; opaque to the protocol


class Ack(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Tells the left neighbour that ``count`` chunks are consumed, so that their slots are free again."""

    round: Round
    incarnation: Incarnation
    count: int


class Probe(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Asks a late neighbour whether it is alive and which replica it is waiting for."""

    round: Round
    incarnation: Incarnation


class Waiting(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Answers ``Probe``: the sender is alive, and is held up by replica ``culprit``, which may be itself."""

    round: Round
    incarnation: Incarnation
    culprit: Replica


class Checksums(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Carries a rank's checksums to the rank at the same position in each other contributor. They cover the
    parts of the round's base state, a test microbatch's gradients, or both (``comparison.py``)."""

    lineage: Lineage
    replica: Replica
    incarnation: Incarnation
    sums: bytes


class UpdateSettings(Message, frozen=True, array_like=True, tag=True):
    """Tells another leader which optimizer settings ``member`` will use to update the state ``lineage``, so
    that they can be compared. ``since`` is the first round in which ``member`` trained.

    result:  the lineage that the plan leads to, if the message travels round that plan's ring
    equal:   how many consecutive leaders in that ring had these settings; 0 in a message to all leaders
    """

    lineage: Lineage
    member: MemberId
    since: Round
    settings: Settings
    result: Lineage = ""
    equal: int = 0


# -- catch-up ---------------------------------------------------------------------------------


class Tap(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Carries a summed chunk of ``round`` to a learner. ``index`` counts chunks in the order of finishing."""

    round: Round
    incarnation: Incarnation
    index: int
    data: object = None


class TapAck(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Tells a tap's source that the learner has stored ``count`` chunks. A count of 0 opens the tap."""

    round: Round
    replica: Replica
    incarnation: Incarnation
    count: int


class TapEnd(Message, frozen=True, array_like=True, tag=True, gc=False):
    """To a learner: no more chunks of this round will come, though some are missing."""

    round: Round
    incarnation: Incarnation


class RangeRequest(Message, frozen=True, array_like=True, tag=True, gc=False):
    """To a donor's rank of the same position: send range ``index`` of the state ``lineage``. The catcher's
    driver sets ``reads`` if it can fetch the range by a one-sided read."""

    lineage: Lineage
    index: int
    replica: Replica
    incarnation: Incarnation
    reads: bool = False


class RangeData(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Carries one range of a state from a donor. The receiving device sets ``intact`` from its checksum."""

    lineage: Lineage
    index: int
    replica: Replica
    incarnation: Incarnation
    intact: bool = True
    data: object = None


class NotHere(Message, frozen=True, array_like=True, tag=True, gc=False):
    """Tells a catcher that this donor cannot serve a snapshot of the requested state ``lineage``."""

    lineage: Lineage
    replica: Replica
    incarnation: Incarnation
