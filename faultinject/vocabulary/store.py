"""Faults of the consensus store: latency, outages, lost data and lost answers."""

from .base import Fault


class StoreSlow(Fault, frozen=True, kw_only=True, tag="store_slow"):
    """The store answers ``factor`` times slower."""

    factor: float
    duration: float


class StoreAway(Fault, frozen=True, kw_only=True, tag="store_away"):
    """The store is unreachable."""

    duration: float


class StoreRestart(Fault, frozen=True, kw_only=True, tag="store_restart"):
    """The store restarts with its data. Connections are reset, so answers and watch events in flight are
    lost."""

    duration: float


class StoreLostAnswer(Fault, frozen=True, kw_only=True, tag="store_lost_answer"):
    """The next ``count`` writes take effect, and their answers are lost."""

    count: int = 1


class StoreLeaderChange(Fault, frozen=True, kw_only=True, tag="store_leader_change"):
    """The consensus store elects a new leader. Meanwhile writes fail, and reads may be stale."""

    duration: float


class StoreEmpty(Fault, frozen=True, kw_only=True, tag="store_empty"):
    """The store restarts without its data."""


class StoreRestoredOld(Fault, frozen=True, kw_only=True, tag="store_restored_old"):
    """The store is restored from a backup, ``versions`` behind."""

    versions: int
