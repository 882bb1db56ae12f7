"""Copies a rank to another position of its replica, for drivers that run only one of several identical ranks.

Ranks with equivalent places in the replica's tree that receive equivalent events differ only in position, so
one can be built from the other. The rank must be *resting*: it has voted, its neighbours need nothing more
from it, and it only waits for its device to finish the optimizer step.
"""

import copy

from .ids import Position
from .member import Member
from .rank import Rank
from .ring import Ring
from .shard import Phase
from .share import Share, ShareState

# Attributes that do not depend on the position. Ballots name children, but are finished by then.
_SAME = (
    "me", "phase", "step", "lineage", "_change", "_fetch_number", "_warm",
    "_begun", "_launched", "_window", "_checkpoint", "_passed_over",
)  # fmt: skip


def resting(member: Member) -> bool:
    """Whether the rank ``member`` waits only for its device to finish an optimizer step."""
    change = member._change
    if member.phase is not Phase.CHANGING or change is None or list(member.shares) != [change.round]:
        return False
    donor = member._donor
    return not (
        member._early
        or member._calls
        or member._taps
        or member._fetch is not None
        or member._restoring is not None
        or member._saving is not None
        or (donor is not None and (donor.frozen or donor.waiting))
        or not _whole(member.shares[change.round])
    )


def _whole(share: Share) -> bool:
    """Whether this rank has nothing left to send for the round."""
    alone = share.source is None and share.sink is None and not share.sealing
    return alone and share.state is ShareState.VOTED and share.acknowledged


def image(member: Member) -> tuple[object, ...]:
    """Return a snapshot, without the position, of a rank that only waits for its optimizer step. Ranks with
    equal snapshots behave alike."""
    change = member._change
    assert change is not None and resting(member), "only a rank that rests can be compared"
    order = (change.order, change.step, change.lineage, change.round)
    return (*(getattr(member, name) for name in _SAME if name != "_change"), order)


def twin(rank: Rank, position: Position) -> Rank:
    """Return a copy of ``rank`` at ``position``. The rank must be waiting only for its optimizer step."""
    member = rank.member
    assert rank.leader is None and position != 0, "there is one leader, and it is nobody's twin"
    assert resting(member), "what is under way to a rank cannot be doubled"
    other = Rank(member._config, member.me.replica, position)
    for name in _SAME:
        setattr(other.member, name, getattr(member, name))
    other.member.shares = {round: _moved(share, position) for round, share in member.shares.items()}
    return other


def _moved(share: Share, position: Position) -> Share:
    ring = share.ring
    if ring is None:
        same = copy.copy(share)
        same.external = copy.copy(share.external)  # it knows no position
        return same
    other = Ring(
        ring.geometry,
        ring.me,
        ring.left,
        ring.right,
        position=position,
        round=ring.round,
        window=ring.window,
        contributing=ring.contributing,
        chunk_timeout=ring._chunk_timeout,
        max_retries=ring._max_retries,
    )
    other.become(ring.image())
    moved = Share(share.plan, share.task, other, None, None)
    moved.become(share.image())
    moved.scalars = share.scalars
    return moved
