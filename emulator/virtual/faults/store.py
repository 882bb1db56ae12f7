"""Injects faults of the consensus store, which ``emulator/virtual/cluster/consensus_store.py`` implements."""

from faultinject import vocabulary as v

from .injector import Injector

STORE_RESTART_S = 1.0


def store_slow(i: Injector, fault: v.StoreSlow, now: float) -> None:
    slowdowns = i.hub.store.slowdowns
    slowdowns.append(fault.factor)
    i.later(fault.duration, fault, lambda now: slowdowns.remove(fault.factor))


def store_away(i: Injector, fault: v.StoreAway, now: float) -> None:
    i.hub.store.unavailable(fault.duration)
    i.later(fault.duration, fault)


def store_restart(i: Injector, fault: v.StoreRestart, now: float) -> None:
    i.hub.store.restart(fault.duration)
    i.later(fault.duration, fault)


def store_lost_answer(i: Injector, fault: v.StoreLostAnswer, now: float) -> None:
    i.hub.store.lose_answers(fault.count)


def store_leader_change(i: Injector, fault: v.StoreLeaderChange, now: float) -> None:
    i.hub.store.change_leader(fault.duration, 2.0 * fault.duration)
    i.later(fault.duration, fault)


def store_empty(i: Injector, fault: v.StoreEmpty, now: float) -> None:
    if i.hub.store.head is None:  # there was nothing to lose
        i.later(STORE_RESTART_S, fault)
    i.hub.store.restart_empty(STORE_RESTART_S)


def store_restored_old(i: Injector, fault: v.StoreRestoredOld, now: float) -> None:
    """Restart the store from the backup that is ``fault.versions`` old, or else from its oldest backup."""
    versions = min(fault.versions, i.hub.store.backups)
    if versions:
        i.hub.store.restart_older(versions, STORE_RESTART_S)
    else:
        i.later(STORE_RESTART_S, fault)
