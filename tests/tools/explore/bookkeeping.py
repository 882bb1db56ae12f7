"""Discards what cannot affect a rank's behaviour, so that equivalent ranks get equal keys (``keys.py``)."""

import math
from bisect import bisect_left
from collections.abc import Collection

from msgspec.structs import replace

from ftruntime.protocol.client import StoreClient
from ftruntime.protocol.leader import Leader
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.session import Session


def simplify(rank: Rank, unawaited: Collection[str]) -> tuple[int, ...]:
    """Discard past round numbers, counters, and the store calls whose purpose is in ``unawaited``, which the
    driver will not answer. Return the numbers of the remaining calls."""
    if rank.leader is None:
        return ()
    _forget_rounds(rank.leader)
    _forget_waits(rank.leader.session)
    return _renumber(rank.leader.session.client, unawaited)


def _forget_rounds(leader: Leader) -> None:
    """Zero the stored numbers of past rounds. They are only compared with the head's round, by ``==`` or
    ``>=``, and that round never decreases."""
    head = leader.session.client.head
    opened = 0 if head is None else head.round
    for notice in ("_due", "_grace_over", "_rested", "_refused", "_broken"):
        if getattr(leader, notice) < opened:
            setattr(leader, notice, 0)
    waits = leader._order is not None or leader._roll > 0 or leader.saving.writing is not None
    if not waits and not leader._config.checkpoint_every:  # ranks store a checkpoint's order number
        leader._next_order = 0


def _forget_waits(session: Session) -> None:
    """Drop a deferred head change of a past round, and cap the count of polls."""
    head, put_off, t = session.client.head, session._put_off, session._config.timeouts
    session._lone_polls = min(session._lone_polls, math.ceil(t.rollback_grace / t.poll))
    if put_off is not None and head is not None and put_off.round < head.round:
        session._put_off = None


def _renumber(client: StoreClient, unawaited: Collection[str]) -> tuple[int, ...]:
    """Reset the counters as far as possible. Call numbers are only compared for equality."""
    calls = {n: call for n, call in client._calls.items() if call.purpose not in unawaited}
    sent = sorted({call.news for call in calls.values()})  # only the relative order matters
    client._calls = {n: replace(call, news=bisect_left(sent, call.news)) for n, call in calls.items()}
    client._touched = {
        thing: bisect_left(sent, at) for thing, at in client._touched.items() if sent and at > sent[0]
    }
    client._news = bisect_left(sent, client._news)
    client._next = max(client._calls, default=0)
    return tuple(client._calls)
