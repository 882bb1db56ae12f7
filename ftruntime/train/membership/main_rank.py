"""Decides which rank of a job is the main one after its loop, for example to export the model."""

from __future__ import annotations

import time
from concurrent.futures import Future
from typing import Final

from ftruntime.driver import Driver

POLL_S: Final = 0.05
QUIET_S: Final = 1.0  # for which all other replicas must have stopped training


def trained_last(driver: Driver) -> bool:
    """Return whether ``driver`` leads the first of the replicas that trained the newest step."""
    leader = driver.rank.leader
    head = None if leader is None else leader.session.client.head
    contributors = () if head is None else head.end.contributors
    return leader is not None and driver.address[0] == (contributors[0].replica if contributors else 0)


def is_last_to_leave(driver: Driver, patience_s: float) -> bool:
    """Return whether ``driver``, whose script has left its loop early, is the job's main rank.

    It is not if the other replicas train on, because one of them will have a newer state. So this waits until
    they commit a step or have stopped too, for at most ``patience_s``.
    """
    began_s = active_s = time.monotonic()
    while True:
        is_main, others_train = _look(driver)
        now_s = time.monotonic()
        active_s = now_s if others_train else active_s
        if not is_main or driver.config.replicas == 1:
            return is_main
        if now_s - active_s >= QUIET_S or now_s - began_s >= patience_s:
            return True
        time.sleep(POLL_S)


def _look(driver: Driver) -> tuple[bool, bool]:
    """Return ``trained_last``, and whether another replica is present and not paused."""
    found: Future[tuple[bool, bool]] = Future()

    def look() -> None:
        leader = driver.rank.leader
        members = None if leader is None else leader.session.client.members
        others = [] if members is None else [m for m in members.leased if not members.paused(m)]
        found.set_result((trained_last(driver), any(m.replica != driver.address[0] for m in others)))

    driver.loop.call(look)
    return found.result()
