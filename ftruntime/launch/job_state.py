"""Tells the store what only a launcher knows: which lives have ended, which replicas will not return, and
whether the job is new."""

import time
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.catalogue import durable
from ftruntime.health.limits import hang_seconds
from ftruntime.log.noted_config import has_config
from ftruntime.observe import say
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import gone
from ftruntime.stores import StoreCallbacks, StoreUnavailable, Where, where
from ftruntime.stores.durable import LOG
from ftruntime.stores.query import Connect
from ftruntime.stores.where import read_content
from ftruntime.wire import Loop, checked_token
from ftruntime.wire.handshake import is_refusal

from ..control.earlier_stop import REPEAT_S
from ..control.leader_requests import tell_leader
from .rules.job_view import JobView

TICK_S: Final = 1.0
READ_S: Final = 2.0  # for the last look at the store
READ: Final = 1  # the number of the calls whose answers are used
WRITE: Final = 2


class Absences:
    """Tells the store which processes no longer exist, so that the other replicas do not wait for them.

    It ends the leases that processes of an earlier launch have left behind, and records each absent replica
    as ``gone``. While there may be something to do, it checks the store against ``job`` on every tick, so a
    lost request is repeated.

    founds:    whether a store without a head since this launch proves that the job is new. If so, later lives
               are told to create the job. Otherwise only a replica's first life creates one, and all first
               lives may fail before they join
    """

    def __init__(self, loop: Loop, at: Connect, job: JobView, founds: bool) -> None:
        self._loop = loop
        self._job = job
        self._leases_are_clean = False
        self._founds = founds
        self._tell = partial(tell_leader, loop, at)
        self._client = at.client(loop, "launcher", StoreCallbacks(self._answered, None, job.see_leaders))
        loop.soon(self._tick)

    def _tick(self) -> None:
        self._loop.after(TICK_S, self._tick)
        if self._founds or not self._leases_are_clean or self._job.absent(self._loop.now()):
            self._client.ask(READ, s.Read(linearizable=True))

    def _found_job(self, view: s.View) -> None:
        """If the job is certainly new, tell its leaders to create it instead of waiting for a stored head."""
        self._founds &= is_empty(view)
        for record in view.records if self._founds else ():
            replica = self._job.replicas.get(record.member.replica)
            leader = replica.leader if replica else None
            if leader is not None and not self._job.is_over(leader.replica, leader.life):
                self._tell(leader, "rebuild", lambda refusal: None)

    def _answered(self, call: int, view: s.Answer) -> None:
        if not isinstance(view, s.View):
            return
        self._found_job(view)
        if (head := view.head) is None:
            self._leases_are_clean = True
            return
        stale = [member for member in view.leased if self._has_ended(head, member)]
        self._leases_are_clean = not stale
        for member in stale:
            self._client.ask(WRITE, s.Expire(member))
        for replica in self._job.absent(self._loop.now()):
            latest = head.latest(replica)
            if latest >= 0 and not self._job.runs(replica, latest - 1):  # it may have registered just now
                record = gone(MemberId(replica, latest))
                if record not in view.records and record.member not in view.leased:
                    self._client.ask(WRITE, s.Put(record))

    def _has_ended(self, head: Head, member: MemberId) -> bool:
        """Return whether the life ``member`` has certainly ended. A life's incarnation is its number plus one
        (``registry.register``)."""
        return not head.current(member) or self._job.is_over(member.replica, member.incarnation - 1)

    def close(self) -> None:
        self._client.close()


def has_lost_store(folder: Path) -> bool:
    """Return whether the job in ``folder`` may have had a head that its store no longer has. It cannot if the
    store's log is there, or if no rank has ever come far enough to register."""
    return has_config(folder / "journals") and not (folder / "store" / LOG).exists()


def read_head(at: Connect) -> Head | None:
    """Return the store's head, or None if it has none or does not answer at once."""
    try:
        return read_content(where(at.store), checked_token(at.token), at.job, READ_S)[0].head
    except StoreUnavailable:
        return None


def await_view(store: Where, token: bytes, job: str) -> s.View:
    """Return the content of a store that may still be starting. Raises ConfigError and TimeoutError."""
    deadline = time.monotonic() + hang_seconds()
    while True:
        try:
            return read_content(store, token, job, REPEAT_S)[0]
        except StoreUnavailable as away:
            (reason,) = away.args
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
