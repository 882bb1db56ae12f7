"""Emulates the consensus store in virtual time, including its outages, partitions and data loss.

A request and its answer each take ``STORE_LATENCY_S``, and each replica's messages keep their order.
Requests that arrive at one time are served in the order of (replica, order of sending), and leases
that end at that time end after them: nothing depends on which rank happened to run first.

A request that the store does not get, or whose answer is lost, stays unanswered; nothing is tried
again here. A watch loses nothing: missed changes are delivered when the replica is reachable again, but only
the newest for each record, lease and the head, which bounds the backlog.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from ftruntime.log.headlog import HeadLog
from ftruntime.protocol import store
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.register import Register

from ..engine.kernel import Kernel

Reply = Callable[[store.Answer, float], object]  # reply(answer, now)
Deliver = Callable[[store.Change, float], object]  # deliver(change, now)
# One way, with the store's own consensus. 0 would break the order of simultaneous events.
STORE_LATENCY_S: Final = 0.002
BEFORE_REPORTS: Final = ()  # sort key: at one instant, store events precede hosts' reports
Log = Callable[[list[object]], object]


class PendingRequest(NamedTuple):
    """Holds a request in flight to the store. Simultaneous requests are served in their sort order."""

    replica: Replica
    number: int
    request: store.Request
    reply: Reply


class Cut(NamedTuple):
    """A partition between the store and ``replicas``, in the given directions, ending at ``until``."""

    replicas: frozenset[Replica]
    until: float
    requests: bool
    answers: bool


class EmulatedStore:
    """Serves the requests of ``ftruntime.protocol.store`` in virtual time.

    log:          called with the entries ``head``, ``register`` and ``fenced`` of the event log
    lists_checkpoints:  whether the log also gets the entries ``listed``
    slowdowns:    the factors by which the faults in effect multiply the latency
    """

    def __init__(self, kernel: Kernel, log: Log, lists_checkpoints: bool = False) -> None:
        self._kernel, self._log = kernel, log
        self._register = Register()
        self._head_log = HeadLog(lists_checkpoints)
        self._inbox: dict[float, list[PendingRequest]] = {}
        self._asked = 0
        self._connection = 0  # number of restarts; each drops the replies in flight
        self._reached: dict[tuple[Replica, bool], float] = {}  # latest arrival, to and from a replica
        self._watchers: dict[Replica, Deliver] = {}
        self._missed: dict[Replica, dict[object, store.Change]] = {}
        self.slowdowns: list[float] = []
        self._down_until = 0.0
        self._cuts: list[Cut] = []
        self._answers_to_lose = 0
        self._stale: tuple[store.View, float] | None = None

    @property
    def head(self) -> Head | None:
        """The current head, read directly for reports. Replicas must send a request instead."""
        return self._register.head

    @property
    def backups(self) -> int:
        """The number of earlier heads from which the store could be restored."""
        return len(self._register.backups)

    # -- requests and answers ---------------------------------------------------------------------

    def submit(self, replica: Replica, request: store.Request, reply: Reply) -> None:
        """Send ``request`` on behalf of ``replica`` now. ``reply`` is called later, or never."""
        if self._is_cut(replica, requests=True):
            return
        self._asked += 1
        at = self._travel(replica, to_store=True)
        asked = PendingRequest(replica, self._asked, request, reply)
        waiting = self._inbox.get(at)
        if waiting is None:
            self._inbox[at] = [asked]
            self._kernel.afar(at, BEFORE_REPORTS, self._serve, None)
        else:
            waiting.append(asked)

    def _travel(self, replica: Replica, to_store: bool) -> float:
        """Return the arrival time of a message sent now to or from the store. Each direction is FIFO."""
        way = (replica, to_store)
        at = self._kernel.now + STORE_LATENCY_S * math.prod(self.slowdowns)
        at = self._reached[way] = max(at, self._reached.get(way, 0.0))
        return at

    def _serve(self, _: object, now: float) -> None:
        waiting = sorted(self._inbox.pop(now, ()), key=lambda asked: asked[:2])
        if now < self._down_until:
            return
        for asked in waiting:
            answer = self._execute(asked.request, now)
            if self._answers_to_lose and isinstance(asked.request, store.Cas):
                self._answers_to_lose -= 1
            elif not self._is_cut(asked.replica, answers=True):
                at = self._travel(asked.replica, to_store=False)
                self._kernel.at(at, self._arrive, (self._connection, asked.reply, answer))
            self._publish()
        self._register.expire_due(now)
        self._publish()

    def _arrive(self, which: tuple[int, Callable[[Any, float], object], object], now: float) -> None:
        """Hand an answer or a change to a replica, unless a restart has dropped it on the way."""
        connection, hear, message = which
        if connection == self._connection:
            hear(message, now)

    def _execute(self, request: store.Request, now: float) -> store.Answer:
        register, before = self._register, self._register.head
        answer = self._outdated(request, now) or register.execute(request, now)
        match request, answer:
            case store.Cas(head=head), store.CasDone(taken=True):
                for entry in self._head_log.entries(before, head, register.leased_records(), now):
                    self._log(entry)
            case store.Put(record=record), store.PutDone(fenced=True):
                self._log(["fenced", now, record.member.replica, record.member.incarnation])
            case store.Renew(member=member), store.Renewed(fenced=True):
                self._log(["fenced", now, member.replica, member.incarnation])
            case store.Renew(member=member), _:
                self._kernel.afar(register.leases[member].expires, BEFORE_REPORTS, self._serve, None)
        return answer

    def _outdated(self, request: store.Request, now: float) -> store.View | None:
        """Return the stale view with which a lagging server answers ``request``, or None."""
        if self._stale is not None and now >= self._stale[1]:
            self._stale = None
        if self._stale is None or not isinstance(request, store.Read) or request.linearizable:
            return None
        return self._stale[0]

    # -- watch ------------------------------------------------------------------------------------

    def watch(self, replica: Replica, deliver: Deliver) -> None:
        """Deliver every later change to ``replica``, replacing any earlier watch of it."""
        self._watchers[replica] = deliver
        self._missed.pop(replica, None)

    def unwatch(self, replica: Replica) -> None:
        self._watchers.pop(replica, None)
        self._missed.pop(replica, None)

    def _publish(self) -> None:
        changes, self._register.changes = self._register.changes, []
        for change in changes:
            for replica in sorted(self._watchers):
                self._tell(replica, change)

    def _tell(self, replica: Replica, change: store.Change) -> None:
        if self._is_cut(replica, answers=True):
            missed = self._missed.setdefault(replica, {})
            key = _key(change)
            missed.pop(key, None)  # the newest form goes to the end: order of the last change of each
            missed[key] = change
        else:
            delivery = (self._connection, self._watchers[replica], change)
            self._kernel.at(self._travel(replica, to_store=False), self._arrive, delivery)

    def _catch_up(self, _: object, now: float) -> None:
        """Deliver missed changes to replicas whose partition has ended."""
        self._cuts = [cut for cut in self._cuts if now < cut.until]
        for replica in sorted(self._missed):
            if not self._is_cut(replica, answers=True):
                for change in self._missed.pop(replica).values():
                    self._tell(replica, change)

    # -- faults -----------------------------------------------------------------------------------

    def unavailable(self, seconds: float) -> None:
        """Ignore all requests for the next ``seconds``. Afterwards every lease gets its full time again."""
        until = self._kernel.now + seconds
        if until > self._down_until:
            self._down_until = until
            self._kernel.at(until, self._back, None)

    def _back(self, _: object, now: float) -> None:
        if now >= self._down_until:
            self._register.prolong(now)
            for lease in self._register.leases.values():
                self._kernel.afar(lease.expires, BEFORE_REPORTS, self._serve, None)

    def lose_answers(self, count: int) -> None:
        """Carry out the next ``count`` changes of the head, and never answer them."""
        self._answers_to_lose += count

    def change_leader(self, down_s: float, stale_s: float) -> None:
        """Emulate an election among the store's servers, which makes the store unavailable for ``down_s``.

        For ``stale_s`` seconds, reads that are not linearizable go to a lagging server. That server answers
        with the content that the store had when the election began.
        """
        until = self._kernel.now + stale_s
        if self._stale is None or until >= self._stale[1]:
            self._stale = (self._register.view(), until)
        self.unavailable(down_s)

    def restart(self, down_s: float) -> None:
        """Restart the store, which takes ``down_s``. It keeps its content, and loses replies in flight."""
        self._connection += 1
        self._missed.clear()
        self.unavailable(down_s)

    def restart_empty(self, down_s: float) -> None:
        """Restart the store without its content, which takes ``down_s``."""
        self._register.wipe()
        self._restart(down_s)

    def restart_older(self, heads: int, down_s: float) -> None:
        """Restart the store, which takes ``down_s``, from a backup without the last ``heads`` head updates.

        Raises ValueError when the store keeps no backup as old as that.
        """
        self._register.go_back(heads)
        self._restart(down_s)

    def _restart(self, down_s: float) -> None:
        self.unavailable(down_s)
        self._stale = None
        self._missed.clear()

    def cut(
        self, replicas: Iterable[Replica], seconds: float, requests: bool = True, answers: bool = True
    ) -> None:
        """Partition ``replicas`` from the store for ``seconds``: their requests, the answers, or both.
        Messages in flight still arrive."""
        until = self._kernel.now + seconds
        self._cuts.append(Cut(frozenset(replicas), until, requests, answers))
        self._kernel.at(until, self._catch_up, None)

    def _is_cut(self, replica: Replica, requests: bool = False, answers: bool = False) -> bool:
        now = self._kernel.now
        return any(
            now < cut.until
            and replica in cut.replicas
            and ((cut.requests and requests) or (cut.answers and answers))
            for cut in self._cuts
        )


def _key(change: store.Change) -> object:
    """Return the key of an undelivered watch event. A newer event with the same key replaces it."""
    match change:
        case store.RecordChanged():
            return "record", change.record.member
        case store.LeaseChanged():
            return "lease", change.member
    return "head"
