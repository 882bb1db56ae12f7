"""Decides which rank of a job is the main one after its loop, for example to export the model."""

import time
from concurrent.futures import Future
from typing import Final

from ftruntime.driver import Driver
from ftruntime.protocol.ending import main_replica
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.planner import Members
from ftruntime.protocol.record import Record, Stance

POLL_S: Final = 0.05


def trained_last(driver: Driver) -> bool:
    """Return whether ``driver`` is the leader of the first contributor to the last committed step."""
    leader = driver.rank.leader
    head = None if leader is None else leader.session.client.head
    return leader is not None and driver.address[0] == (0 if head is None else main_replica(head))


def is_last_to_leave(driver: Driver, patience_s: float) -> bool:
    """Return whether this rank should export the model, after its script has left the training loop early.

    It should not if the other replicas train on, because one of them will have a newer state. So this waits
    until they commit a step or have left their loops too. It gives up waiting after ``patience_s`` seconds;
    that timeout restarts while any of them is paused.
    """
    since_s = time.monotonic()
    while True:
        is_main, others = _look(driver)
        if any(record is not None and record.paused for record in others):
            since_s = time.monotonic()
        if not (is_main and others) or time.monotonic() - since_s >= patience_s:
            return is_main
        time.sleep(POLL_S)


def _look(driver: Driver) -> tuple[bool, list[Record | None]]:
    """Return two things that decide whether this rank exports the model.

    The first is whether this rank is the leader of the first contributor to the last committed step. The
    second is a list with the record of each other replica that may still train, or None for an absent one.
    """
    found: Future[tuple[bool, list[Record | None]]] = Future()

    def look() -> None:
        leader = driver.rank.leader
        client = None if leader is None else leader.session.client
        head = None if client is None else client.head
        others = (
            [] if client is None or head is None else _still_training(head, client.members, driver.address[0])
        )
        found.set_result((trained_last(driver), others))

    driver.loop.call(look)
    return found.result()


def _still_training(head: Head, members: Members, own: int) -> list[Record | None]:
    found = []
    for replica in range(len(head.incarnations)):
        member = MemberId(replica, head.latest(replica))
        record = members.record(member)
        if replica != own and not (record is not None and (record.done or record.stance is Stance.GONE)):
            found.append(record if member in members.leased else None)
    return found
