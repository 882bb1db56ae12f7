"""What a plan asks of one replica: the same for all of its ranks, so its leader works it out once."""

import enum

import msgspec

from .ids import Lineage, MemberId
from .ledger import SampleRange
from .plan import Plan


class Part(enum.IntEnum):
    """The part that a replica plays in a round."""

    BYSTANDER = 0
    CONTRIBUTE = 1  # compute, reduce, vote
    ZEROS = 2  # catching up as a member of the ring that sends zeros
    LEARN = 3  # catching up beside the ring, by a tap


class Attest(enum.IntEnum):
    """Says which of its gradients a contributor fingerprints, so that joining replicas can compare theirs."""

    NOTHING = 0
    MICROBATCH = 1  # the first one, if the loop computes it apart from the others; else the step
    STEP = 2  # with a checksum of the state


class Task(msgspec.Struct, frozen=True, array_like=True):
    """Describes what one replica must do in a round, as derived from the plan.

    members, index:  size of the ring, and this replica's place in it (-1: not in it)
    left, right:     neighbours in the ring
    ranges:          samples to train
    tap:             for the part LEARN, the contributor that forwards summed chunks to this replica
    learners:        the catchers to which this replica forwards summed chunks
    wanted:          states to keep snapshots of, and which catchers may fetch each
    strict:          a rank with a non-finite gradient votes no instead of summing it (design 3.11)
    patience_s:      seconds by which a member of the ring may be late, on top of the usual timeouts
    attest:          which of its gradients it fingerprints, for joining replicas to compare with
    """

    part: Part
    members: int
    index: int = -1
    left: MemberId | None = None
    right: MemberId | None = None
    ranges: tuple[SampleRange, ...] = ()
    tap: MemberId | None = None
    learners: tuple[MemberId, ...] = ()
    wanted: tuple[tuple[Lineage, tuple[MemberId, ...]], ...] = ()
    strict: bool = False
    patience_s: float = 0.0
    attest: Attest = Attest.NOTHING


def task_of(
    plan: Plan, me: MemberId, strict: bool = False, patience_s: float = 0.0, attest: Attest = Attest.NOTHING
) -> Task:
    """Return what ``plan`` asks of the member ``me``: its part, its ring neighbours and its samples."""
    ring, catcher = plan.ring(), plan.catcher(me)
    wanted = _wanted(plan, me)
    if me in ring:
        index = ring.index(me)
        contributing = me in plan.contributors
        return Task(
            part=Part.CONTRIBUTE if contributing else Part.ZEROS,
            members=len(ring),
            index=index,
            left=ring[index - 1],
            right=ring[(index + 1) % len(ring)],
            ranges=plan.ranges_of(me) if contributing else (),
            learners=tuple(c.member for c in plan.catchers if c.tap == me),
            wanted=wanted,
            strict=strict and contributing,
            patience_s=patience_s,
            attest=attest,
        )
    if catcher is not None and catcher.tap is not None:
        return Task(Part.LEARN, len(ring), tap=catcher.tap, wanted=wanted)
    return Task(Part.BYSTANDER, len(ring), wanted=wanted)


def _wanted(plan: Plan, me: MemberId) -> tuple[tuple[Lineage, tuple[MemberId, ...]], ...]:
    wanted: dict[Lineage, tuple[MemberId, ...]] = {}
    for c in plan.catchers:
        if c.fetch is not None and me in c.donors:
            wanted[c.fetch.lineage] = (*wanted.get(c.fetch.lineage, ()), c.member)
    return tuple(sorted(wanted.items()))
