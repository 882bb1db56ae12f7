"""The plan of a round: its base state, the contributors and their samples, the catchers and their donors.

A plan is immutable and complete: members that hold the same plan act consistently without further messages.
``planner.py`` makes plans; this file defines them.
"""

import enum
import hashlib

import msgspec

from .config import JobConfig
from .ids import Lineage, MemberId, Replica, Round, Step
from .ledger import Ledger, SampleRange, advance

NO_STATE: Lineage = "no state"  # of a process whose tensors are no state of the job; it is on no chain


class Kind(enum.IntEnum):
    TRAIN = 1
    CATCH_UP = 2  # too few holders to train: no contributors, can only be closed (design 3.2)


class Base(msgspec.Struct, frozen=True, array_like=True):
    """The state that a round starts from."""

    step: Step
    lineage: Lineage
    ledger: Ledger


class Target(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the state that a catcher fetches. It arrives in pieces (*ranges*) from several donors, and
    all must be of this one state (design 3.5)."""

    step: Step
    lineage: Lineage


class Catcher(msgspec.Struct, frozen=True, array_like=True):
    """A member that is not (yet) a contributor, and how it catches up.

    fetch:   the state to fetch; None when the member is up to date or needs only held gradients
    donors:  members that keep a frozen copy of ``fetch`` while they are named here
    tap:     the contributor whose ranks forward finished chunks; None without contributors
    zeros:   it is a member of the ring, and sends zeros
    """

    member: MemberId
    fetch: Target | None = None
    donors: tuple[MemberId, ...] = ()
    tap: MemberId | None = None
    zeros: bool = False

    @property
    def holds(self) -> bool:
        """Whether this catcher receives the round's summed gradients, by a tap or as a member of the ring."""
        return self.zeros or self.tap is not None


class Durations(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Holds a round's timeout in seconds. Each leader counts from when it saw the round (design 3.2)."""

    close_after: float


class Plan(msgspec.Struct, frozen=True, array_like=True):
    """Says who trains which samples in one round. ``ranges[i]`` is for ``contributors[i]``, in ring order.

    divisor:        what the sum of gradients is divided by when it is applied
    lr_factor:      what the learning rate is multiplied by when it is applied
    restore:        "", or the name of the recorded checkpoint that catchers load or pass on, or "initial"
    lineage_after:  lineage of the state if the round commits; "" for a plan of kind CATCH_UP
    reason:         one line for people
    main:           the member whose script evaluates and exports ``base``; None means the first contributor
    bucket_order:   the buckets in the order in which they are summed; empty for that of their numbers
    """

    round: Round
    kind: Kind
    base: Base
    contributors: tuple[MemberId, ...]
    ranges: tuple[tuple[SampleRange, ...], ...]
    catchers: tuple[Catcher, ...]
    divisor: int
    lr_factor: float
    durations: Durations
    restore: str = ""
    lineage_after: Lineage = ""
    reason: str = ""
    main: MemberId | None = None
    bucket_order: tuple[int, ...] = ()

    def main_member(self) -> MemberId | None:
        return self.main or next(iter(self.contributors), None)

    def ring(self) -> tuple[MemberId, ...]:
        """Return the ring's members in order: contributors first, so that no catcher sits between them."""
        return self.contributors + tuple(c.member for c in self.catchers if c.zeros)

    def catcher(self, member: MemberId) -> Catcher | None:
        for c in self.catchers:
            if c.member == member:
                return c
        return None

    def ranges_of(self, member: MemberId) -> tuple[SampleRange, ...]:
        return self.ranges[self.contributors.index(member)]

    def ranges_by_replica(self) -> dict[Replica, tuple[SampleRange, ...]]:
        return {m.replica: r for m, r in zip(self.contributors, self.ranges, strict=True)}

    def result(self) -> Base:
        """Return the state that committing this round leads to."""
        ledger = advance(self.base.ledger, self.ranges_by_replica(), gaps=True)
        return Base(self.base.step + 1, self.lineage_after, ledger)

    def gist(self) -> object:
        """Return the work that the plan assigns, without the round number, for comparing plans."""
        return self.kind, self.base.lineage, self.contributors, self.catchers, self.restore


def lineage_root(job: str, initial_digest: str) -> Lineage:
    """Return the lineage before any commit: a hash of the job's name and its initial state (design 3.1)."""
    content = f"{job}\0{initial_digest}".encode("utf-8", "surrogatepass")
    return hashlib.blake2b(content, digest_size=16).hexdigest()


def beginning(config: JobConfig) -> Base:
    """Return the state before any commit. If the job continues another job's checkpoint, the lineage also
    hashes that step and ledger (design 3.9)."""
    origin, digest = config.origin, config.initial_digest
    if origin.step or origin.ledger:
        digest = f"{digest}\0{origin.step}\0{origin.ledger}"
    ledger = origin.ledger or (0,) * config.stream_count
    return Base(origin.step, lineage_root(config.job, digest), ledger)


def lineage_after(
    base: Lineage,
    round: Round,
    contributors: tuple[MemberId, ...],
    ranges: tuple[tuple[SampleRange, ...], ...],
    divisor: int,
    lr_factor: float,
    zeros: tuple[MemberId, ...] = (),
) -> Lineage:
    """Return the lineage of the state after committing these contributions onto ``base`` (design 3.1).

    ``zeros``: the catchers that send zeros in the ring. They add nothing, but the length of the ring decides
    how buckets are cut, and so in which order floating-point sums are made.
    """
    content = msgspec.msgpack.encode((base, round, contributors, ranges, divisor, lr_factor, zeros))
    return hashlib.blake2b(content, digest_size=16).hexdigest()
