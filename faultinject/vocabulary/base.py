"""The base class of faults, and types that several kinds share."""

import enum
from typing import ClassVar, Literal, TypeAlias

import msgspec

from ..shape import Host, Rack, Rank
from ..targets import NAMES, Target

Party: TypeAlias = int | Literal["store"]  # who can be cut off: a replica, or the consensus store
Group: TypeAlias = tuple[Party, ...]
Link: TypeAlias = tuple[Rank, Rank]  # what two ranks say to each other

PLACES = ("rank", "host", "rack", "replica", "building")  # targets that are processes


class Phase(enum.StrEnum):
    """Names the phases of a step (design 3.3) and of a catch-up (3.5) at which a fault can strike."""

    PLAN = "plan"  # the plan of the round goes down the tree
    FORWARD = "forward"
    BACKWARD = "backward"
    FTAR = "ftar"  # the first bucket's all-reduce has begun
    VOTE = "vote"  # the ranks answer whether they have every bucket
    COMMIT = "commit"  # all said yes; the leader writes to consensus
    APPLY = "apply"  # the decision is known; the optimizer has not run yet
    FETCH = "fetch"  # a catcher fetches the state
    JOIN = "join"  # a catcher is ready and about to become a contributor


class Fault(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    omit_defaults=True,
    tag_field="kind",
):
    """The base class of all faults. It holds the fault's onset (when it is triggered) and its cause.

    The onset is given in exactly one of three ways: ``at``, ``step`` with ``phase``, or ``point``.

    at: the time in virtual seconds from the start of the job.
    step, phase: the fault strikes when its target's replica first reaches ``phase`` in ``step`` or a later
        step. If the fault targets no replica, any replica triggers it.
    point: the fault strikes when a rank that it hits reaches this named point (``faultinject.points``), in
        ``step`` or later if a step is given. If the fault hits no rank, any rank triggers it.
    cause: the row of the cause table that the fault was drawn from, for reports. It is empty for a fault
        written by hand and for one that only accompanies another.
    """

    ONE_OF: ClassVar[tuple[str, ...]] = ()  # fields of which exactly one names the target

    at: float | None = None
    step: int | None = None
    phase: Phase | None = None
    point: str | None = None
    cause: str = ""

    def target(self) -> Target:
        """Return what this fault hits, as the name and value of its target field."""
        return Target.of({name: getattr(self, name, None) for name in NAMES})


class AtRankOrHost(Fault, frozen=True, kw_only=True):
    """The base of faults that hit one rank, or all ranks of a host."""

    ONE_OF: ClassVar[tuple[str, ...]] = ("rank", "host")

    rank: Rank | None = None
    host: Host | None = None


class AtRankOrReplica(Fault, frozen=True, kw_only=True):
    """The base of faults that hit one rank, or all ranks of a replica."""

    ONE_OF: ClassVar[tuple[str, ...]] = ("rank", "replica")

    rank: Rank | None = None
    replica: int | None = None


class AtPlace(AtRankOrHost, frozen=True, kw_only=True):
    """The base of faults that hit the processes of any one of ``PLACES``."""

    ONE_OF: ClassVar[tuple[str, ...]] = PLACES

    rack: Rack | None = None
    replica: int | None = None
    building: int | None = None
