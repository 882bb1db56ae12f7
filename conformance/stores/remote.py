"""Store workloads that run in other processes, and checks of their combined results."""

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from typing import Final, NamedTuple

from conformance.broken import Broken, hold
from ftruntime.protocol import store as s
from ftruntime.wire import Endpoint

from .member import Connect, Member, Place, Served
from .values import TTL, cas, following, heads, record

TURNS: Final = 500  # of each process at most: a store that is slow has fewer
TURNS_S: Final = 2.0
FEWEST_TURNS: Final = 60
_watchers: list[Member] = []  # of this process, from ``begin_watch`` to ``end_watch``


class Count(NamedTuple):
    """Holds what one process did in the compare-and-set race: the head's version at its start, the versions
    that it wrote successfully, and the round of the last record that it wrote."""

    begun: int
    taken: list[int]
    round: int


def swap(connect: Connect, endpoint: Endpoint, patience_s: float, me: int) -> Count:
    """Repeatedly write this process's record and try to replace the head, as fast as the store answers."""
    with closing(Place(Served(endpoint, connect), patience_s)) as place:
        member = place.member()
        begun = member.read().head
        if begun is None:  # the others have a store of their own
            return Count(0, [], 0)
        deadline = time.monotonic() + patience_s
        while True:  # begin together: one process may need seconds longer to start
            member.ask(s.Put(record(me, 0)))
            if len(member.read().records) > 1 or time.monotonic() > deadline:
                break
            member.wait(0.01)
        taken, turn, end = [], 0, time.monotonic() + TURNS_S
        while turn < TURNS and (turn < FEWEST_TURNS or time.monotonic() < end):
            turn += 1
            member.ask(s.Put(record(me, 0, turn)))
            before = member.ask(s.Read(True)).head
            answer = member.ask(cas(before, following(before, me * TURNS + turn)))
            if answer.taken:
                taken.append(answer.head.version)
    return Count(begun.version, taken, turn)


def adds_up(counts: Sequence[Count], first: int, view: s.View) -> None:
    """Raise Broken unless each version of the head after ``first`` was written by exactly one process, and
    ``view`` shows the last record of every process. ``counts`` has the results of the processes."""
    versions = Counter(version for count in counts for version in count.taken)
    gained = (0 if view.head is None else view.head.version) - first
    total = f"{versions.total()} swaps were called taken, and the head gained {gained} versions"
    promised = "each version of the head is taken from one process"
    for version in sorted(version for version, times in versions.items() if times > 1):
        raise Broken(promised, f"{versions[version]} were told that they wrote version {version}; {total}")
    hold(versions.total() == gained, promised, total)
    shown = {written.member.replica: written.round for written in view.records}
    for me, count in enumerate(counts):
        hold(
            shown.get(me) == count.round,
            f"the record that process {me} wrote last, of round {count.round}",
            f"that of round {shown[me]}" if me in shown else "no record of it",
        )


def begin_watch(connect: Connect, endpoint: Endpoint, patience_s: float) -> s.View:
    """Connect a client that watches the store until ``end_watch``, and return the store's content."""
    _watchers.append(Place(Served(endpoint, connect), patience_s).member())
    return _watchers[-1].read()


def end_watch(changes: list[s.Change], later: s.Change) -> None:
    """Raise Broken unless the store client that ``begin_watch`` connected receives all ``changes``."""
    watcher = _watchers.pop()
    watcher.heard(changes, later)
    watcher.client.close()


def write(connect: Connect, endpoint: Endpoint, patience_s: float) -> s.View:
    """Connect, and write heads, records and a lease as a rank does. Return what the store must then show."""
    return written(Place(Served(endpoint, connect), patience_s))


def written(place: Place, count: int = 40) -> s.View:
    """Write ``count`` heads and records and then a lease, one at a time. Return what the store must show."""
    member, before = place.member(), None
    for round, head in enumerate(heads(count)):
        hold(member.ask(cas(before, head)).taken, "a swap of the head that stands is taken", "it was refused")
        member.ask(s.Put(record(0, 50, round)))
        before = head
    lease = record(0, 50).member
    member.ask(s.Renew(lease, TTL))
    return s.View(before, (record(0, 50, count - 1),), (lease,))


def look(connect: Connect, endpoint: Endpoint, patience_s: float) -> s.View:
    """Connect a new client to the store, and return the head, records and leases that it reads."""
    with closing(Place(Served(endpoint, connect), patience_s)) as place:
        return place.member().read()
