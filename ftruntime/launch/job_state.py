"""Tells the store what only a launcher knows: which lives have ended, which replicas will not return, and
whether the job is new."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.catalogue import durable
from ftruntime.limits import hang_seconds
from ftruntime.log.noted_config import has_config
from ftruntime.observe import say
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId, Replica
from ftruntime.protocol.record import gone
from ftruntime.stores import RankEndpoint, StoreCallbacks, Where, connect
from ftruntime.stores.durable import LOG
from ftruntime.wire import Loop, PeerIdentity
from ftruntime.wire.handshake import is_refusal

from .orders.earlier_stop import REPEAT_S
from .orders.leader_requests import tell_leader

TICK_S: Final = 1.0
READ_S: Final = 2.0  # for the last look at the store
READ: Final = 1  # the number of the calls whose answers are used
WRITE: Final = 2


class Absences:
    """Tells the store which processes no longer exist, so that the other replicas do not wait for them.

    It ends the leases that processes of an earlier launch have left behind, and records each absent replica
    as ``gone``. While there may be something to do, it checks the store against ``is_over`` and ``absent`` on
    every tick, so a lost request is repeated.

    is_over:   takes a replica and a life number, and returns whether that life has certainly ended
    absent:    returns the replicas that have no process and must not be waited for
    founds:    whether a store without a head since this launch proves that the job is new. If so, later lives
               are told to create the job. Otherwise only a replica's first life creates one, and all first
               lives may fail before they join
    runs:      returns whether a life has processes. It may register before ``absent`` knows of that
    """

    def __init__(
        self,
        loop: Loop,
        store: Where,
        token: bytes,
        job: str,
        is_over: Callable[[Replica, int], bool],
        absent: Callable[[], list[Replica]],
        founds: bool,
        runs: Callable[[Replica, int], bool] = lambda replica, life: False,
    ) -> None:
        self._loop = loop
        self._is_over = is_over
        self._absent = absent
        self._runs = runs
        self._leases_are_clean = False
        self._founds = founds
        self._leaders: dict[Replica, RankEndpoint] = {}
        self._tell = partial(tell_leader, loop, token, job)
        callbacks = StoreCallbacks(self._answered, None, self._listed)
        self._client = connect(loop, store, token, PeerIdentity("launcher", job), callbacks)
        loop.soon(self._tick)

    def _tick(self) -> None:
        self._loop.after(TICK_S, self._tick)
        if self._founds or not self._leases_are_clean or self._absent():
            self._client.ask(READ, s.Read(linearizable=True))

    def _listed(self, ranks: tuple[RankEndpoint, ...]) -> None:
        self._leaders |= {rank.replica: rank for rank in ranks if rank.position == 0}

    def _found_job(self, view: s.View) -> None:
        """If the job is certainly new, tell its leaders to create it instead of waiting for a stored head."""
        self._founds &= is_empty(view)
        for record in view.records if self._founds else ():
            leader = self._leaders.get(record.member.replica)
            if leader is not None and not self._is_over(leader.replica, leader.life):
                self._tell(leader, "rebuild", lambda refusal: None)

    def _answered(self, call: int, view: s.Answer) -> None:
        if not isinstance(view, s.View):
            return
        self._found_job(view)
        head = view.head
        stale = [] if head is None else [member for member in view.leased if self._has_ended(head, member)]
        self._leases_are_clean = not stale
        for member in stale:
            self._client.ask(WRITE, s.Expire(member))
        for replica in self._absent():
            if (
                head is not None
                and head.latest(replica) >= 0
                and not self._runs(replica, head.latest(replica) - 1)
            ):
                record = gone(MemberId(replica, head.latest(replica)))
                if record not in view.records and record.member not in view.leased:
                    self._client.ask(WRITE, s.Put(record))

    def _has_ended(self, head: Head, member: MemberId) -> bool:
        """Return whether the life ``member`` has certainly ended. A life's incarnation is its number plus one
        (``registry.register``)."""
        return not head.current(member) or self._is_over(member.replica, member.incarnation - 1)

    def close(self) -> None:
        self._client.close()


def has_lost_store(folder: Path) -> bool:
    """Return whether the job in ``folder`` may have had a head that its store no longer has. It cannot if the
    store's log is there, or if no rank has ever come far enough to register."""
    return has_config(folder / "journals") and not (folder / "store" / LOG).exists()


def read_head(store: Where, token: bytes, job: str) -> Head | None:
    """Return the store's head, or None if it has none or does not answer at once."""
    view = _read_view(store, token, job, READ_S)[0]
    return view.head if view else None


def await_view(store: Where, token: bytes, job: str) -> s.View:
    """Return the content of a store that may still be starting. Raises ConfigError and TimeoutError."""
    deadline = time.monotonic() + hang_seconds()
    while True:
        view, reason = _read_view(store, token, job, REPEAT_S)
        if view is not None:
            return view
        if is_refusal(reason):
            raise ConfigError(f"the store at {store}: {reason}")
        if time.monotonic() > deadline:
            raise TimeoutError(f"the store at {store} has not answered within FTHSDP_HANG_SECONDS: {reason}")
        say(f"no replica starts until the store answers: {reason}")


def is_empty(view: s.View) -> bool:
    """Return whether a store has no head, and no replica has offered it one."""
    return view.head is None and not any(record.seen for record in view.records)


def count_lives_from(head: Head, lives: Path) -> None:
    """Let a new folder continue the counts of an external store, which refuses a life with an old number."""
    for replica, (incarnation, _) in enumerate(head.incarnations):
        durable(lives / f"replica-{replica}.lives", str(incarnation).encode())


def _read_view(store: Where, token: bytes, job: str, seconds: float) -> tuple[s.View | None, str]:
    """Return the store's content, or None and the reason."""
    loop = Loop()
    views: list[s.View] = []

    def answered(call: int, view: s.Answer) -> None:
        assert isinstance(view, s.View)
        views.append(view)
        loop.stop()

    def ask() -> None:
        if is_refusal(client.reason):
            loop.stop()
        client.ask(READ, s.Read(linearizable=True))
        loop.after(READ_S / 10, ask)

    callbacks = StoreCallbacks(answered, None, lambda endpoints: None)
    client = connect(loop, store, token, PeerIdentity("observer", job), callbacks)
    loop.after(seconds, loop.stop)
    ask()
    loop.run()
    client.close()
    return (views[0], "") if views else (None, client.reason or "it is silent")
