"""Names the hard situations of a fault-tolerant job, and recognises them in what the job has logged.

A verdict covers only the situations that its jobs have met, and a planned fault may come too late or hit
nothing. So the evidence is the job's event log, and the ``Injection`` that each fault has left where it took
effect. ``_aims.py`` draws faults that aim at each situation.
"""

import enum
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from ftruntime.protocol.config import JobConfig, Timeouts

from .live.effects import NETWORK_KINDS, STORE_KINDS
from .run_faults import KILLS_A_RANK, KILLS_THE_JOB, RESTART_POINTS, SUMMING_POINT
from .shape import JobShape

LONG_RECOVERY: Final = 3  # steps
UNVOTED_POINTS: Final = ("round.reduced", "round.measured")  # with all sums, but before the rank's vote
WRITING_POINTS: Final = ("checkpoint.save", "checkpoint.saved")  # before a checkpoint is sealed
Entry: TypeAlias = Sequence[Any]  # of the event log (``faultinject/checker/entries.py``)


class Situation(enum.StrEnum):
    """A state in which fault tolerance is hard. Its value is its key in JSON."""

    REPLICA_AWAY = enum.auto()
    TWO_LOST = enum.auto()
    RETRY_AFTER_SUMS = enum.auto()
    LOST_AFTER_VOTE = enum.auto()
    LOST_IN_START = enum.auto()
    LOST_IN_CATCH_UP = enum.auto()
    SOURCE_LOST = enum.auto()
    LONG_RECOVERY = enum.auto()
    SAVE_CUT_OFF = enum.auto()
    RESTART_FROM_CHECKPOINT = enum.auto()
    LOST_IN_RESTORE = enum.auto()
    LONG_OUTAGE = enum.auto()
    LATE_FAULT = enum.auto()

    @property
    def words(self) -> str:
        return TABLE[self].words


class Row(NamedTuple):
    """Describes a situation, and what a job needs to meet it.

    replicas, buckets:  the fewest that the job must have
    spare:              how many replicas it must be able to train without
    """

    words: str
    replicas: int = 1
    spare: int = 0
    saves: bool = False
    buckets: int = 1


TABLE: Final = {
    Situation.REPLICA_AWAY: Row("a step is trained without a replica", spare=1),
    Situation.TWO_LOST: Row("two replicas are lost in one step", replicas=3),
    Situation.RETRY_AFTER_SUMS: Row(
        "a step is retried after some of its buckets were reduced", replicas=2, buckets=2
    ),
    Situation.LOST_AFTER_VOTE: Row("a rank dies between its vote and the update"),
    Situation.LOST_IN_START: Row("a replica dies while it starts"),
    Situation.LOST_IN_CATCH_UP: Row("a replica dies while it catches up", replicas=2),
    Situation.SOURCE_LOST: Row("the source of a state transfer dies", replicas=2),
    Situation.LONG_RECOVERY: Row("a recovery replays three steps or more", spare=1),
    Situation.SAVE_CUT_OFF: Row("a save is cut off", saves=True),
    Situation.RESTART_FROM_CHECKPOINT: Row("the whole job restarts from a checkpoint", saves=True),
    Situation.LOST_IN_RESTORE: Row("a replica dies while the job loads a checkpoint", saves=True),
    Situation.LONG_OUTAGE: Row("an outage of the network or the store makes a step fail", replicas=2),
    Situation.LATE_FAULT: Row("a fault comes in the script's last third"),
}


class Course(msgspec.Struct, frozen=True):
    """What a job does without faults, which decides the situations that it can meet and where they lie.

    saves:    the steps of its checkpoints, ascending
    chunk_s:  its ``timeouts.chunk``
    buckets:  the number of a rank's gradient buckets
    """

    shape: JobShape
    steps: int
    saves: tuple[int, ...] = ()
    chunk_s: float = Timeouts().chunk
    buckets: int = 2

    @property
    def last_third(self) -> int:
        return _last_third(self.steps)

    def can_meet(self) -> list[Situation]:
        replicas = self.shape.replicas
        spare = replicas - self.shape.min_replicas
        return [
            situation
            for situation, row in TABLE.items()
            if replicas >= row.replicas and spare >= row.spare
            if self.buckets >= row.buckets and (self.saves or not row.saves)
        ]


class Injection(NamedTuple):
    """Says that a fault of ``kind`` has taken effect, and at which ``point`` and ``step`` it began."""

    kind: str
    point: str
    step: int


def _last_third(steps: int) -> int:
    """Return the first step of the last third."""
    return min(-(-2 * steps // 3), steps - 1)


def unmet_line(counts: Mapping[str, int], steps: int = 0) -> list[str]:
    """Return one line that names the situations with a count of 0, or says that there is none. ``steps`` is
    the script's length, if that is known."""
    where = {Situation.LATE_FAULT: f", from step {_last_third(steps)} on"} if steps else {}
    missed = (Situation(name) for name, count in counts.items() if not count)
    unmet = [each.words + where.get(each, "") for each in missed]
    if unmet:
        return [f"Situations not met ({len(unmet)} of {len(counts)}): {'; '.join(unmet)}"]
    return [f"Situations met: all {len(counts)} that this job can meet"] if counts else []


@dataclass
class _Life:
    """Holds what the log has said about one start of a replica.

    step:       the step of the last plan that named it, or -1
    recovers:   the situation that its loss would be, until a plan lets it train
    committed:  the last committed round that it trained
    applied:    the last round that each of its ranks has applied
    behind:     the steps that the job had committed beyond the state that it fetched, when that arrived
    replayed:   the steps that it has applied since then without training them
    """

    is_lost: bool = False
    step: int = -1
    has_trained: bool = False
    recovers: Situation = Situation.LOST_IN_START
    committed: int = 0
    applied: dict[int, int] = field(default_factory=dict)
    behind: int = 0
    replayed: int = 0
    unsealed: set[str] = field(default_factory=set)


class _Retry(NamedTuple):
    """A round of ``step`` that was closed after ``seconds``."""

    step: int
    seconds: float
    members: list[_Life]


class Recogniser:
    """Reads the merged event log of one job, and counts the situations that the job has met."""

    def __init__(self) -> None:
        self._lives: defaultdict[tuple[int, int], _Life] = defaultdict(_Life)
        self._counts: Counter[Situation] = Counter()
        self._retries: list[_Retry] = []
        self._saves: set[int] = set()
        self._ranks = self._replicas = self._step = 0
        self._trainers: list[_Life] = []  # of the open round
        self._opened_s = 0.0
        self._is_restoring = self._has_restored = False

    def watch(self, log: Iterable[Any]) -> Iterator[Any]:
        """Yield the entries of ``log`` while reading them, so that the checker can share the pass."""
        for entry in log:
            self.read(entry)
            yield entry

    def read(self, entry: Entry) -> None:
        match entry:
            case ["applied", _, replica, incarnation, position, round, is_contributing, *_]:
                life = self._lives[replica, incarnation]
                life.applied[position] = round
                if position == 0 and not is_contributing and life.behind >= LONG_RECOVERY - 1:
                    life.replayed += 1
                    self._counts[Situation.LONG_RECOVERY] += life.replayed == LONG_RECOVERY
            case ["head", time_s, _, _, _, _, _, closed, plan, _]:
                self._end_round(time_s, closed)
                self._open_round(time_s, plan)
            case ["installed", _, replica, incarnation, 0, step, _, _, source]:
                life = self._lives[replica, incarnation]
                life.behind, life.replayed = self._step - step, 0
                self._has_restored |= source == "checkpoint"
            case ["register", _, replica, incarnation]:
                for (other, earlier), life in self._lives.items():
                    life.is_lost |= other == replica and earlier < incarnation
                self._lives[replica, incarnation] = _Life()
            case ["crash", _, replica, incarnation, *_] | ["exit", _, replica, incarnation, _, True]:
                self._lives[replica, incarnation].is_lost = True
            case ["shard", _, replica, incarnation, _, name, *_]:
                self._lives[replica, incarnation].unsealed.add(name)
            case ["sealed", _, replica, incarnation, _, name, step, _]:
                self._lives[replica, incarnation].unsealed.discard(name)
                self._saves.add(step)
            case ["meta", _, meta]:
                self._replicas = meta["replicas"]
                self._ranks = len(meta.get("positions") or range(meta["ranks_per_replica"]))

    def _end_round(self, time_s: float, closed: Mapping[str, Any] | None) -> None:
        if closed is None or not self._trainers:
            return
        if closed["outcome"] != "committed":
            self._retries.append(_Retry(self._step, time_s - self._opened_s, self._trainers))
            return
        for life in self._trainers:
            life.committed = closed["round"]
        self._counts[Situation.REPLICA_AWAY] += len(self._trainers) < self._replicas
        self._counts[Situation.RESTART_FROM_CHECKPOINT] += self._has_restored
        self._has_restored = False

    def _open_round(self, time_s: float, plan: Mapping[str, Any] | None) -> None:
        self._opened_s = time_s
        self._trainers = [self._lives[tuple(member)] for member in plan["contributors"]] if plan else []
        if plan is None:
            return
        self._step = plan["base_step"]
        for life in self._trainers:
            life.step, life.has_trained = self._step, True
        # One replica reads a checkpoint, and the others then fetch its state.
        reads = any(step > 0 and not donors for _, _, step, donors in plan["catchers"])
        self._is_restoring = not self._trainers and (self._is_restoring or reads)
        for replica, incarnation, _, donors in plan["catchers"]:
            life = self._lives[replica, incarnation]
            if self._is_restoring:
                life.recovers = Situation.LOST_IN_RESTORE
            elif donors:
                life.recovers = Situation.LOST_IN_CATCH_UP

    def course(self, config: JobConfig, steps: int = 0) -> Course:
        """Return the course of the job. ``steps`` is its script's length, if the job has gone beyond that."""
        shape = JobShape(
            replicas=config.replicas,
            ranks_per_replica=config.ranks_per_replica,
            min_replicas=config.min_replicas,
        )
        steps = steps or self._step
        saves = tuple(sorted({min(step, steps) for step in self._saves}))
        return Course(shape, steps, saves, config.timeouts.chunk, len(config.ftar.buckets))

    def met(self, course: Course, injections: Sequence[Injection]) -> Counter[Situation]:
        """Return how often the job has met each situation. The log must have been read to its end."""
        lost = [life for life in self._lives.values() if life.is_lost]
        counts = self._counts + Counter(life.recovers for life in lost if not life.has_trained)
        counts[Situation.LOST_AFTER_VOTE] = sum(
            sum(round >= life.committed for round in life.applied.values()) < self._ranks
            for life in lost
            if life.committed
        )
        # The others commit a step whose sums they have, also without a dead rank's vote.
        counts[Situation.LOST_AFTER_VOTE] -= sum(
            each.kind in KILLS_A_RANK and each.point in UNVOTED_POINTS for each in injections
        )
        counts[Situation.SAVE_CUT_OFF] = sum(bool(life.unsealed) for life in lost)
        # A retry is counted once for its step, and only if some replica has lived through it.
        for step in {retry.step for retry in self._retries}:
            retries = [retry for retry in self._retries if retry.step == step]
            ended = {id(life): life.is_lost and life.step == step for r in retries for life in r.members}
            if all(ended.values()):
                continue
            losses = sum(ended.values())
            counts[Situation.TWO_LOST] += losses >= 2
            counts[Situation.RETRY_AFTER_SUMS] += any(
                each.step == step
                and each.point in (SUMMING_POINT, *UNVOTED_POINTS)
                and each.kind in KILLS_A_RANK
                for each in injections
            )
            is_long = not losses and any(retry.seconds >= course.chunk_s for retry in retries)
            counts[Situation.LONG_OUTAGE] += is_long and any(
                each.kind in (*NETWORK_KINDS, *STORE_KINDS) and 0 <= step - each.step <= 1
                for each in injections
            )
        return counts | shown_by(injections, course)


def shown_by(injections: Sequence[Injection], course: Course) -> Counter[Situation]:
    """Count the situations that the place of an injection shows. A killed process logs nothing else there."""
    counts: Counter[Situation] = Counter()
    for kind, point, step in injections:
        kills = kind in (*KILLS_A_RANK, *KILLS_THE_JOB)
        counts[Situation.SOURCE_LOST] += kind == "donor_lost" or (
            kind in KILLS_A_RANK and point == "donor.send"
        )
        counts[Situation.LOST_IN_START] += kills and point in RESTART_POINTS
        counts[Situation.SAVE_CUT_OFF] += kills and point in WRITING_POINTS
        counts[Situation.LATE_FAULT] += step >= course.last_third
    return +counts
