"""Writes a rank's journal: the log of computations and state changes that the checker verifies (design 4)."""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from ftruntime.driver.device.rank_device import RankDevice
from ftruntime.driver.job import Settings
from ftruntime.driver.journal import Journal, delete_journal
from ftruntime.driver.worker import Work
from ftruntime.health.limits import LIVES_KEPT, log_bytes
from ftruntime.log.layoutlog import shrunk_fields
from ftruntime.log.rank_files import top_folder
from ftruntime.observe import say
from ftruntime.observe._uncheckable import loss_in
from ftruntime.observe.sample_log import SampleLog
from ftruntime.protocol import effects as f
from ftruntime.protocol.head import Checkpoint
from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.plan import NO_STATE, Plan
from ftruntime.protocol.rank import Rank
from ftruntime.seams import Ranges

_LOOK_ENTRIES: Final = 32  # between two looks for the mark of a job that cannot be checked: eight steps
# By these ``fthsdp validate`` tells a job's stops from its failures, while the store has its history.
_OF_A_START: Final = ("start", "fault", "over")


class AuditFacts(NamedTuple):
    """Describes a rank's samples, gradient layout and state parts, so that the checker can compare data and
    name parameters. ``faultinject/checker/entries.py`` gives the format."""

    samples: dict[str, str]
    gradients: list[tuple[str, int, int, int]]
    parts: list[str]


class EventJournal:
    """Writes a rank's journal for the checker, with one method for each kind of entry. Once the job cannot be
    checked (``observe/_uncheckable.py``), it writes nothing for a step any more.

    source:  where the state that is to be installed came from, such as "checkpoint"
    facts:   set before an audited rank starts, so that the checker can compare data and name parameters
    """

    def __init__(self, settings: Settings, device: RankDevice, rank: Rank) -> None:
        self._device = device
        self._state = device.state
        self._rank = rank
        self._position = settings.position
        self._audit = settings.audit
        self._journals = None if settings.journal is None else top_folder(settings.journal)
        self._log = _open(settings)
        self._is_whole = self._log is not None
        self._entries = 0
        self._look_for_loss()
        self._samples: SampleLog | None = None
        if settings.journal is not None and settings.position == 0:
            self._samples = SampleLog(settings.journal.parent, settings.replica)
        self._shrunk = [] if settings.layout is None else shrunk_fields(settings.config, settings.layout)
        self._growing = False
        self.source = ""
        self.facts: AuditFacts | None = None

    def _write(self, kind: str, *fields: object) -> None:
        self._append(kind, *self._who(), *fields)

    def _append(self, kind: str, *fields: object) -> None:
        """Append one entry. If the disk is full, the journal ends and the rank trains on, because all
        replicas may share that disk."""
        if self._log is None or not (self._is_whole or kind in _OF_A_START):
            return
        try:
            self._log([kind, self._log.now(), *fields])
        except OSError as error:
            say(f"the journal of this rank ends: {error}")
            self._end()
        self._entries += 1
        if self._entries % _LOOK_ENTRIES == 0:
            self._look_for_loss()

    def _look_for_loss(self) -> None:
        if self._is_whole and self._journals is not None and (loss := loss_in(self._journals)) is not None:
            self._is_whole = False
            if loss.is_of_store:
                self._end()

    def _end(self) -> None:
        log, self._log, self._is_whole = self._log, None, False
        if log is not None:
            log.close()

    def _who(self) -> tuple[int, int, int]:
        me = self._rank.member.me
        return me.replica, me.incarnation, self._position

    def note(self, note: f.Note) -> None:
        """Add journal entries for two kinds of ``note``: that the replica has registered, and that it was
        told to restart with more GPUs. When a shrunk replica registers, its layout is recorded too."""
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
        """Record that an operator takes this replica out, so that the checker knows why it ends."""
        self._append("fault", {"kind": "drain", "replica": self._who()[0]})

    def paused(self, paused: bool) -> None:
        """Record the start or end of ``job.pause()`` as a fault, so that the checker accepts a failed round
        and a period without steps.
        """
        if self._is_whole and self._position == 0:
            self._append("fault" if paused else "heal", {"kind": "script_pause", "replica": self._who()[0]})

    def _parts(self) -> None:
        if self.facts is not None and self.facts.parts:
            self._write("parts", self._state.lineage, self._state.part_digests)

    def initial(self) -> None:
        if self.facts is not None:
            self._write("audit", *self.facts)
        if self._state.lineage != NO_STATE:
            self._parts()
            self._write("initial", self._state.step, self._state.lineage, self._state.digest)

    def computed(self, work: Work) -> None:
        """Record that all gradients of ``work`` are computed. This happens before its last bucket is sent."""
        if self._is_whole:
            if work.sample_digests:
                self._write("samples", work.sample_digests)
            if (fed := work.fed) is not None:
                self._write("fed", fed.part, fed.runs, fed.is_stream)
                if self._audit and fed.tally is not None:
                    self._write("tally", *fed.tally)
            samples = (_rows(work.ranges), work.corpus_digest)
            self._write("computed", work.round, work.base, self._state.digest, *samples, self._as_lists(work))

    def reused(self, round: Round) -> None:
        work = self._device.gradients.work
        if self._is_whole and work is not None:
            self._write("reused", round, _rows(self._device.gradients.launched), self._as_lists(work))

    def applied(
        self, plan: Plan, scalars: Sequence[float], base: tuple[Lineage, int], sums: Sequence[Any]
    ) -> Callable[[], None]:
        """Return a function that records the update, to be called once the device holds the new state."""
        if self._samples is not None:
            self._samples.committed(plan, self._rank.member.me)
        if not self._is_whole:
            return lambda: None
        numbers = (list(scalars), plan.divisor, plan.lr_factor)
        contributing = self._rank.member.me in plan.contributors
        lists = self._device.gradients.as_lists(sums) if self._audit else []

        def written() -> None:
            after = (self._state.step, self._state.lineage, self._state.digest)
            self._parts()
            self._write("applied", plan.round, contributing, *base, lists, *numbers, *after)
            # Whether the next round has begun by now, or this one is still served, is a matter of timing.
            left_over = sum(share < plan.round for share in self._rank.member.shares)
            self._write("resources", self._state.step, 1, {**self._device.resources(), "shares": left_over})

        return written

    def dropped(self, round: Round) -> None:
        self._write("dropped", round)

    def installed(self, step: Step, lineage: Lineage) -> None:
        self._parts()
        self._write("installed", step, lineage, self._state.digest, self.source)

    def over(self, step: Step, lineage: Lineage) -> None:
        self._write("over", step, lineage)

    def sealed(self, checkpoint: Checkpoint) -> None:
        self._write("sealed", checkpoint.name, checkpoint.step, checkpoint.lineage)

    def shard(self, name: str, step: Step, lineage: Lineage) -> Callable[[], None]:
        """Return a function that records the current state as a shard of checkpoint ``name``, to be called
        once the shard is durable."""
        digest = self._state.digest
        return lambda: self._write("shard", name, step, lineage, digest)

    def _as_lists(self, work: Work) -> list[list[float]]:
        return self._device.gradients.work_as_lists(work) if self._audit else []

    def close(self) -> None:
        if self._samples is not None:
            self._samples.close()
        if self._log is not None:
            self._log.close()


def _open(settings: Settings) -> Journal | None:
    """Open the rank's journal, if it has one. Unless the job is audited, a journal's size is bounded and
    those of old lives are deleted."""
    if settings.journal is None:
        return None
    limit_bytes = math.inf if settings.audit else log_bytes()
    if limit_bytes < math.inf:
        old = f"{settings.replica}-{settings.position}-{settings.life - LIVES_KEPT}.log"
        delete_journal(settings.journal.with_name(old))
    loss = loss_in(top_folder(settings.journal))
    return None if loss is not None and loss.is_of_store else Journal(settings.journal, limit_bytes)


def _rows(ranges: Ranges) -> list[list[int]]:
    return [[r.stream, r.start, r.count] for r in ranges]
