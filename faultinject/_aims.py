"""Draws the faults that aim at a hard situation (``_situations.py``), and says at which ones faults aim.

Faults that are drawn one by one seldom overlap. Whether a job has then met the situation, only its log says.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from ._situations import WRITING_POINTS, Course, Situation
from .live.injector import DEVICE_ERRORS
from .points import POINTS
from .run_faults import (
    COMMIT_POINTS,
    DRAWN_KINDS,
    ENDS_A_REPLICA,
    FETCH_POINTS,
    KILLS_A_RANK,
    KILLS_THE_JOB,
    RESTART_POINTS,
    RESTORE_POINTS,
    STEP_POINTS,
    SUMMING_POINT,
    draw_fault,
)
from .vocabulary import DiskSlow, DonorSlow, LinkFlap, Partition, kind_of

FIRST_POINT: Final = "compute.launch"
BEFORE_SUMS: Final = (FIRST_POINT, "compute.bucket")  # after its all-reduce, a step commits without the rank
SAVES_FIRST: Final = ("notice", "all_replicas_raise")  # the job then restarts from its newest step
CUTS: Final = ("partition", "link_flap")
LOSSES: Final = (*KILLS_A_RANK, *DEVICE_ERRORS)  # a hang takes a minute more
RETURN_STEPS: Final = 5  # that a script must have left for a replica to return, catch up and train
SLOW_RETURN_STEPS: Final = 8
LISTED_STEPS: Final = 3  # after which a checkpoint that is written in the background is on record
OUTAGE_CHUNKS: Final = 2.5  # a peer is given up after twice ``timeouts.chunk``
SLOW_CHUNKS: Final = 12  # a source must stay slow until a replica has restarted
Faults: TypeAlias = tuple[Any, ...]


class Bounded(Course, frozen=True):
    """A course whose ``steps`` bound only the faults. The script goes on after them."""


class _NoKind(Exception):
    """None of the kinds of faults that an aim needs may be drawn."""


def aim_at(situation: Situation, course: Course, r: Random, kinds: Collection[str] = DRAWN_KINDS) -> Faults:
    """Draw one or two faults of ``kinds`` that aim at ``situation``. Return () if there are none."""
    try:
        faults = AIMS[situation](_Aim(course, r, kinds)) if situation in course.can_meet() else ()
    except _NoKind:
        return ()
    return tuple(replace(fault, step=min(fault.step, course.steps - 1)) for fault in faults)


def step_between(r: Random, first: int, last: int) -> int:
    """Draw a step. Unlike ``randint``, this uses ``r`` alike for all bounds, so that a longer script gets the
    same faults at later steps."""
    first = max(0, min(first, last))
    return first + int(r.random() * (max(first, last) - first + 1))


class _Aim:
    """Draws the faults of each aim. The ``victim`` is the replica that is lost first."""

    def __init__(self, course: Course, r: Random, kinds: Collection[str]) -> None:
        self._course = course
        self._r = r
        self._kinds = kinds
        self._victim, *self._others = r.sample(range(course.shape.replicas), course.shape.replicas)

    def _kind(self, among: Sequence[str]) -> str:
        if not (allowed := [kind for kind in among if kind in self._kinds]):
            raise _NoKind
        return self._r.choice(allowed)

    def _step(self, left: int = RETURN_STEPS) -> int:
        left = 1 if isinstance(self._course, Bounded) else left
        return step_between(self._r, 1, max(1, self._course.steps - left))

    def _fault(self, kinds: Sequence[str], step: int, points: Sequence[str], replica: int) -> Any:
        fault: Any = draw_fault(self._r, self._kind(kinds), step, self._course.shape)
        fault = replace(fault, point=self._r.choice(points))
        if getattr(fault, "rank", None) is None:
            return fault
        return replace(fault, rank=(replica, fault.rank[1] if POINTS[fault.point].where == "rank" else 0))

    def _loss(self, left: int = RETURN_STEPS) -> Any:
        return self._fault(LOSSES, self._step(left), STEP_POINTS + COMMIT_POINTS, self._victim)

    def _kill_after(self, first: Any, points: Sequence[str], replica: int) -> Faults:
        return first, self._fault(KILLS_A_RANK, first.step, points, replica)

    def replica_away(self) -> Faults:
        return (self._loss(),)

    def two_lost(self) -> Faults:
        first = self._fault(KILLS_A_RANK, self._step(), BEFORE_SUMS, self._victim)
        return self._kill_after(first, [first.point], self._others[0])

    def retry_after_sums(self) -> Faults:
        # A dry run's placeholder ranks have one bucket, and its leaders always run the script.
        fault = self._fault(KILLS_A_RANK, self._step(), [SUMMING_POINT], self._victim)
        return (replace(fault, rank=(self._victim, 0)),)

    def lost_after_vote(self) -> Faults:
        return (self._fault(KILLS_A_RANK, self._step(), ["apply.begin"], self._victim),)

    def lost_in_start(self) -> Faults:
        return self._kill_after(self._loss(), RESTART_POINTS, self._victim)

    def lost_in_catch_up(self) -> Faults:
        return self._kill_after(self._loss(), FETCH_POINTS, self._victim)

    def source_lost(self) -> Faults:
        return self._kill_after(self._loss(), ["donor.send"], self._others[0])

    def long_recovery(self) -> Faults:
        self._kind(["donor_slow"])
        loss = self._loss(SLOW_RETURN_STEPS)
        factor, seconds = self._r.choice((3.0, 100.0)), SLOW_CHUNKS * self._course.chunk_s
        onset = {"step": loss.step, "point": FIRST_POINT}
        return loss, DonorSlow(replica=self._others[0], factor=factor, duration=seconds, **onset)

    def save_cut_off(self) -> Faults:
        # Which replica saves depends on timing, so the fault must hit any.
        saves = self._course.saves[:-1] or self._course.saves
        step = saves[step_between(self._r, 0, len(saves) - 1)]
        # The script may not save after all, and a dry run in which no fault strikes fails.
        if "disk_slow" in self._kinds:
            sure: Any = DiskSlow(step=0, point=FIRST_POINT, seconds=0.01, duration=1.0)
        else:
            sure = self._fault(KILLS_THE_JOB, 0, [FIRST_POINT], self._victim)
        return sure, self._fault(KILLS_THE_JOB, step, WRITING_POINTS, self._victim)

    def restart_from_checkpoint(self) -> Faults:
        listed, last = self._course.saves[0] + LISTED_STEPS, self._course.steps - 1
        kinds: Sequence[str]
        if listed <= last:
            kinds, step = (*KILLS_THE_JOB, *SAVES_FIRST), step_between(self._r, listed, last)
        else:
            kinds, step = SAVES_FIRST, step_between(self._r, 1, last)
        fault = self._fault(kinds, step, STEP_POINTS + COMMIT_POINTS, self._victim)
        if kind_of(fault) in SAVES_FIRST:  # it acts in a later step, which must exist
            fault = replace(fault, step=min(step, max(1, last - 2)))
        return (fault,)

    def lost_in_restore(self) -> Faults:
        (restart,) = self.restart_from_checkpoint()
        # Only one replica reads the checkpoint, but all install it.
        fault = self._fault((*KILLS_A_RANK, *KILLS_THE_JOB), restart.step, RESTORE_POINTS, self._victim)
        return restart, replace(fault, point="install.begin") if kind_of(fault) in KILLS_A_RANK else fault

    def long_outage(self) -> Faults:
        fields: dict[str, Any] = {"step": self._step(), "point": FIRST_POINT}
        fields["duration"] = OUTAGE_CHUNKS * self._course.chunk_s
        if self._kind(CUTS) == "link_flap":
            return (LinkFlap(replica=self._victim, **fields),)
        others: tuple[Any, ...] = (*sorted(self._others), *self._r.choice([(), ("store",)]))
        return (Partition(groups=((self._victim,), others), **fields),)

    def late_fault(self) -> Faults:
        step = step_between(self._r, self._course.last_third, self._course.steps - 1)
        # A replica might not return in time, but the whole job must.
        kinds = KILLS_A_RANK if set(self._kinds).isdisjoint(KILLS_THE_JOB) else KILLS_THE_JOB
        return (self._fault(kinds, step, BEFORE_SUMS, self._victim),)


AIMS: Final[dict[Situation, Callable[[_Aim], Faults]]] = {each: getattr(_Aim, each) for each in Situation}


def aimed_at(faults: Sequence[Any], course: Course) -> set[Situation]:
    """Return the situations that ``faults`` lead to, if each takes effect as it is planned."""
    in_steps = [fault for fault in faults if fault.point in (*STEP_POINTS, *COMMIT_POINTS, SUMMING_POINT)]
    losses = [fault for fault in in_steps if kind_of(fault) in ENDS_A_REPLICA]
    lost = {fault.target().replica for fault in losses}
    kills = [fault for fault in faults if kind_of(fault) in KILLS_A_RANK]
    job_kills = [fault for fault in faults if kind_of(fault) in KILLS_THE_JOB]
    lost_by_step = defaultdict(set)
    for fault in kills:
        if fault.point in BEFORE_SUMS:
            lost_by_step[fault.step].add(fault.target().replica)
    listed = course.saves[0] + LISTED_STEPS if course.saves else course.steps
    restarts = any(
        (kind_of(f) in SAVES_FIRST and f.step) or (kind_of(f) in KILLS_THE_JOB and (f.step or 0) >= listed)
        for f in in_steps
    )
    cuts = (fault for fault in in_steps if kind_of(fault) in CUTS and _isolates(fault))
    aims = {
        Situation.REPLICA_AWAY: losses,
        Situation.TWO_LOST: any(2 <= len(each) < course.shape.replicas for each in lost_by_step.values()),
        Situation.RETRY_AFTER_SUMS: any(fault.point == SUMMING_POINT for fault in kills),
        Situation.LOST_AFTER_VOTE: any(fault.point == "apply.begin" for fault in kills),
        Situation.LOST_IN_START: any(
            f.point in RESTART_POINTS and (f.target().replica in lost or not f.step) for f in kills
        ),
        Situation.LOST_IN_CATCH_UP: any(
            f.point in FETCH_POINTS and f.target().replica in lost for f in kills
        ),
        Situation.SOURCE_LOST: any(f.point == "donor.send" and lost - {f.target().replica} for f in kills),
        Situation.LONG_RECOVERY: any(
            kind_of(fault) == "donor_slow" and lost - {fault.target().replica} for fault in faults
        ),
        Situation.SAVE_CUT_OFF: any(fault.point in WRITING_POINTS for fault in job_kills),
        Situation.RESTART_FROM_CHECKPOINT: restarts,
        Situation.LOST_IN_RESTORE: restarts
        and (
            any(f.point in RESTORE_POINTS for f in job_kills)
            or any(f.point == "install.begin" for f in kills)
        ),
        Situation.LONG_OUTAGE: any(fault.duration >= OUTAGE_CHUNKS * course.chunk_s for fault in cuts),
        Situation.LATE_FAULT: any(
            (f.step or 0) >= course.last_third for f in job_kills or kills if f.point in BEFORE_SUMS
        ),
    }
    return {situation for situation in course.can_meet() if aims[situation]}


def _isolates(fault: Any) -> bool:
    """Return whether a cut in the network keeps one replica from sending to all others."""
    groups = getattr(fault, "groups", None)
    if groups is None:
        return bool(fault.target().name == "replica")
    return len(groups[0]) == 1 and "store" not in groups[0] and set(groups[1]) != {"store"}
