"""Faults of processes: they end, stand still, hang, come back as zombies, or have a wrong clock."""

from typing import Literal

from ..shape import Rank
from .base import AtPlace, AtRankOrHost, Fault


class Crash(AtPlace, frozen=True, kw_only=True, tag="crash"):
    """Processes end at once; connections are reset.

    If the target is a rack or a building, all its replicas are hit at the same instant, as when power fails.
    """


class Hang(Fault, frozen=True, kw_only=True, tag="hang"):
    """The rank stays alive but never completes its round.

    ``never_joins``: it opens no connection of the round. ``joins_and_stalls``: it joins the ring,
    forwards some chunks, and stops. The two differ in what the neighbours see, and so in whom
    a time-out must name (design 3.4).
    """

    rank: Rank
    variant: Literal["never_joins", "joins_and_stalls"] = "joins_and_stalls"


class HangAtStart(Fault, frozen=True, kw_only=True, tag="hang_at_start"):
    """The process ends, and the process that replaces it hangs during start-up."""

    rank: Rank


class ReplicaLostForEver(Fault, frozen=True, kw_only=True, tag="replica_lost_for_ever"):
    """The replica ends and is never restarted."""

    replica: int


class Zombie(Fault, frozen=True, kw_only=True, tag="zombie"):
    """The replica freezes, is replaced, and resumes after ``delay``. Nothing that the old processes do may
    have an effect."""

    replica: int
    delay: float


class Pause(AtPlace, frozen=True, kw_only=True, tag="pause"):
    """Processes stop and continue (SIGSTOP, SIGCONT).

    A pause shorter than the replica's lease makes it a straggler. During a longer one, the lease expires.
    """

    duration: float


class ClockSkew(AtRankOrHost, frozen=True, kw_only=True, tag="clock_skew"):
    """Clocks and timers run ``rate`` times as fast. No decision may assume that two clocks agree."""

    rate: float
    duration: float


class ClockJump(AtRankOrHost, frozen=True, kw_only=True, tag="clock_jump"):
    """Clocks jump by ``jump`` seconds, which may be negative."""

    jump: float
