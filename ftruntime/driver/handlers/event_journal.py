"""The entries of the event log that one real rank writes, from what its device did (design 4)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from ftruntime.driver.device.host import Host
from ftruntime.driver.job import Settings
from ftruntime.driver.journal import Journal, delete_journal
from ftruntime.driver.worker import Work
from ftruntime.limits import LIVES_KEPT, log_bytes
from ftruntime.log.layoutlog import shrunk_fields
from ftruntime.observe import say
from ftruntime.protocol import effects as f
from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.rank import Rank
from ftruntime.seams import Ranges


class EventJournal:
    """``source``: where the staged state comes from."""

    def __init__(self, settings: Settings, host: Host, rank: Rank) -> None:
        self._host, self._rank, self._position = host, rank, settings.position
        self._audit = settings.audit
        self._log = _open(settings)
        self._shrunk = [] if settings.layout is None else shrunk_fields(settings.config, settings.layout)
        self._growing = False
        self.source = ""

    def _write(self, kind: str, *fields: object) -> None:
        self._append(kind, *self._who(), *fields)

    def _append(self, kind: str, *fields: object) -> None:
        """A full disk costs the journal, not the rank: all replicas may share that disk."""
        if self._log is None:
            return
        try:
            self._log([kind, self._log.now(), *fields])
        except OSError as error:
            say(f"the journal of rank {self._who()[0]}/{self._position} ends: {error}")
            self._log.close()
            self._log = None

    def _who(self) -> tuple[int, int, int]:
        me = self._rank.member.me
        return me.replica, me.incarnation, self._position

    def note(self, note: f.Note) -> None:
        """The start of a life, its layout, and that it is to grow."""
        if note.what == "registered" and self._log is not None:
            replica, life, _ = self._who()
            first = "first" if life == 1 else "restarted"
            self._append("start", replica, life, first)
            if self._shrunk:
                self._append("shrunk", replica, life, *self._shrunk)
        self._growing |= note.what == "growing"  # it may be told before it has an incarnation
        if note.what in ("registered", "growing") and self._growing and self._who()[1]:
            self._append("grows", *self._who()[:2])

    def drained(self) -> None:
        """The operator takes this replica out: who reads the log must know why it ends."""
        self._append("fault", {"kind": "drain", "replica": self._who()[0]})

    def paused(self, paused: bool) -> None:
        """To the checker a pause is a fault: it explains a failed round, and a time without steps."""
        if self._log is not None and self._position == 0:
            fault = {"kind": "script_pause", "replica": self._who()[0]}
            self._log(["fault" if paused else "heal", self._log.now(), fault])

    def initial(self) -> None:
        self._write("initial", self._host.step, self._host.lineage, self._host.digest)

    def computed(self, work: Work) -> None:
        """Every gradient of ``work`` is there, and none has left yet but those of earlier buckets."""
        if self._log is not None:
            state = (work.base, self._host.digest)
            self._write(
                "computed",
                work.round,
                *state,
                _rows(work.ranges),
                work.corpus_digest,
                self._lists(work.grads),
            )

    def reused(self, round: Round) -> None:
        work = self._host.work
        if self._log is not None and work is not None:
            self._write("reused", round, _rows(self._host.launched), self._lists(work.grads))

    def applied(
        self, plan: Plan, scalars: Sequence[float], base: tuple[Lineage, int], sums: Sequence[Any]
    ) -> Callable[[], None]:
        """What to write once the device holds the new state."""
        if self._log is None:
            return _nothing
        numbers = (list(scalars), plan.divisor, plan.lr_factor)
        contributing = self._rank.member.me in plan.contributors
        lists = self._lists(sums)

        def written() -> None:
            after = (self._host.step, self._host.lineage, self._host.digest)
            self._write("applied", plan.round, contributing, *base, lists, *numbers, *after)
            self._resources()

        return written

    def dropped(self, round: Round) -> None:
        self._write("dropped", round)

    def installed(self, step: Step, lineage: Lineage) -> None:
        self._write("installed", step, lineage, self._host.digest, self.source)

    def over(self, step: Step, lineage: Lineage) -> None:
        self._write("over", step, lineage)

    def _resources(self) -> None:
        counters = {**self._host.resources(), "shares": len(self._rank.member.shares)}
        self._write("resources", self._host.step, 1, counters)

    def shard(self, name: str, step: Step, lineage: Lineage) -> Callable[[], None]:
        """What to write once the shard of checkpoint ``name`` is durable: of the state that is held now."""
        digest = self._host.digest
        return lambda: self._write("shard", name, step, lineage, digest)

    def _lists(self, buffers: Sequence[Any]) -> list[list[float]]:
        return self._host.in_lists(buffers) if self._audit else []

    def close(self) -> None:
        if self._log is not None:
            self._log.close()


def _open(settings: Settings) -> Journal | None:
    """An audit keeps everything. Otherwise the size of a journal and the number of lives are bounded."""
    if settings.journal is None:
        return None
    limit_bytes = math.inf if settings.audit else log_bytes()
    if limit_bytes < math.inf:
        old = f"{settings.replica}-{settings.position}-{settings.life - LIVES_KEPT}.log"
        delete_journal(settings.journal.with_name(old))
    return Journal(settings.journal, limit_bytes)


def _rows(ranges: Ranges) -> list[list[int]]:
    return [[r.stream, r.start, r.count] for r in ranges]


def _nothing() -> None:
    """There is no log."""
