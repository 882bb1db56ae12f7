"""Decides when a replica of a Trainer's job is stuck. It does no I/O.

A *stall* lasts while a rank is busy or silent, and no rank or child of the replica advances
(``ftruntime/heartbeat.py``). Ranks that wait for other replicas or for the store are idle, and not stalled.
The first row that applies gives its limit:

    the replica                                               is ended after
    --------------------------------------------------------  ---------------------------------------------
    has a rank that a signal has stopped                      ``timeouts.round``
    was ended at this place before                            ``hang_s``
    is busy, and the job's first step is yet to be measured   ``hang_s``
    is needed, and its control thread is blocked              ``hang_s``
    is needed, and the user has raised only ``hang_s``        ``hang_s``
    any other                                                 ``timeouts.round``, or what sound work has taken

A wait for a slow server looks like a hang. So the first end at a place is *early*: it uses up no retry, and
if the next attempt passes, its stall counts as sound work from then on.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Final, NamedTuple

from ftruntime.heartbeat import Condition, Vitals
from ftruntime.limits import HANG_S, full_limit_s
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Position, Replica, Step
from ftruntime.protocol.step_time import ROUND_STEPS, TIMED_STEPS

POLL_S: Final = 1.0
LEAST_S: Final = 10.0  # it takes several polls to see that a child advances
MARGIN: Final = 2.0  # on a stall that has turned out to be sound work
FROZEN: Final = (Condition.SILENT, Condition.SUSPENDED)
STALLED: Final = (Condition.BUSY, Condition.BLOCKED, *FROZEN)


class Stuck(NamedTuple):
    """Says that a replica must be ended. If it ``can_save``, its ranks are told to, and else killed."""

    reason: str
    can_save: bool
    culprit: Position | None = None


@dataclass(frozen=True)
class SoundStalls:
    """The longest stalls that have turned out to be sound work. A job keeps them from launch to launch.

    start_s:    up to a life's first commit
    retried_s:  that a second attempt has got past
    """

    start_s: float = 0.0
    retried_s: float = 0.0


@dataclass
class _Life:
    vitals: Vitals = field(default_factory=Vitals)
    stalled_s: float = 0.0
    longest_s: float = 0.0  # of its stalls since it has last trained
    has_trained: bool = False
    is_told: bool = False  # to save and exit
    is_early: bool = False


class _Place(NamedTuple):
    """The steps at which a replica gets the full limit; all if it ``was_left_out``, until it trains again."""

    first: Step
    last: Step
    was_left_out: bool


class Stalls:
    """Times the stalls of a job's replicas in calls of ``poll``, so time stops with a suspended launcher."""

    def __init__(self, hang_s: float) -> None:
        self._hang_s = hang_s
        self._head: Head | None = None
        self._lives: dict[Replica, _Life] = {}
        self._places: dict[Replica, _Place] = {}
        self._per_sample_s = deque[float](maxlen=TIMED_STEPS)  # the stalls of the last steps
        self._is_start_measured = False  # in this launch, whose script may compile more than the last one's
        self.sound = SoundStalls()

    def started(self, replica: Replica) -> None:
        self._lives[replica] = _Life()

    def is_early(self, replica: Replica) -> bool:
        """Whether the present life was found stuck, and that was the first time at its place."""
        return self._lives[replica].is_early

    def see(self, head: Head) -> None:
        """Take in the job's newest head. A commit shows that its contributors' stalls were sound work."""
        before, self._head = self._head, head
        if before is None or head.end.step <= before.end.step:
            return
        usual = []
        for replica in (member.replica for member in head.end.contributors):
            if (life := self._lives.get(replica)) is None:
                continue
            if life.has_trained:
                usual.append(life.longest_s / _samples(before))
            else:
                self._is_start_measured = True
                self.sound = replace(self.sound, start_s=max(self.sound.start_s, life.longest_s))
            place = self._places.get(replica)
            if place is not None and not life.is_told and head.end.step > place.last:
                self.sound = replace(self.sound, retried_s=max(self.sound.retried_s, life.longest_s))
                del self._places[replica]
            life.has_trained = True
            life.stalled_s = life.longest_s = 0.0
        if usual:
            self._per_sample_s.append(max(usual))

    def poll(self, replica: Replica, vitals: Vitals) -> Stuck | None:
        """Take in the replica's ``vitals``, every ``POLL_S``. Return why it must be ended, if it must."""
        life, head = self._lives[replica], self._head
        before, life.vitals = life.vitals, vitals
        is_suspended = vitals.condition is Condition.SUSPENDED
        has_advanced = vitals.advances != before.advances and not is_suspended
        is_same = (vitals.condition in FROZEN) == (before.condition in FROZEN)
        if head is None or vitals.condition not in STALLED or has_advanced or not is_same:
            if life.is_told and vitals.condition is Condition.IDLE:  # it has got on just in time
                life.is_told = life.is_early = False
            life.stalled_s = 0.0
            return None
        life.stalled_s += POLL_S
        if not is_suspended:
            life.longest_s = max(life.longest_s, life.stalled_s)
        if life.stalled_s < LEAST_S or life.stalled_s < self._limit_s(replica, head):
            return None
        if vitals.condition is Condition.BUSY:  # the ranks know better which of them only wait
            stuck = Stuck(_describe(life), can_save=not life.is_told)
        else:
            stuck = Stuck(_describe(life), can_save=False, culprit=vitals.position)
        if not life.is_told:
            life.is_early = life.stalled_s < self._hang_s and not self._is_second_attempt(replica, head)
            self._note_place(replica, head)
        life.is_told = True
        life.stalled_s = 0.0
        return stuck

    def _limit_s(self, replica: Replica, head: Head) -> float:
        life = self._lives[replica]
        condition, round_s = life.vitals.condition, life.vitals.round_s or Timeouts().round
        is_default = round_s == Timeouts().round
        if condition is Condition.SUSPENDED or life.is_told:
            return min(round_s, self._hang_s)
        usual_s = median_low(self._per_sample_s or [0.0]) * _samples(head)
        full_s = full_limit_s(self._hang_s, usual_s)
        may_compile = condition is Condition.BUSY and not self._is_start_measured
        if may_compile or self._is_second_attempt(replica, head):
            return full_s
        if condition is Condition.BLOCKED or (is_default and self._hang_s > HANG_S):
            if not _is_left_out(replica, head):
                return full_s
        limits = [round_s, MARGIN * self.sound.retried_s]
        if not (life.has_trained and self._per_sample_s):
            limits.append(MARGIN * self.sound.start_s)
        if is_default or usual_s > round_s:  # a limit that every step exceeds would allow no training
            limits.append(ROUND_STEPS * usual_s)
        return min(max(limits), full_s)

    def _is_second_attempt(self, replica: Replica, head: Head) -> bool:
        place = self._places.get(replica)
        return place is not None and (place.was_left_out or place.first <= head.end.step <= place.last)

    def _note_place(self, replica: Replica, head: Head) -> None:
        step = head.end.step
        if (earlier := self._places.get(replica)) is None:
            self._places[replica] = _Place(step, step, _is_left_out(replica, head))
        else:  # work that goes by the clock comes at another step each time
            self._places[replica] = _Place(0, max(step, earlier.last), _is_left_out(replica, head))


def _samples(head: Head) -> int:
    """Return the most samples of a replica in the open round. They grow when it stands in for others."""
    return max([1, *map(sample_count, head.plan.ranges)])


def _is_left_out(replica: Replica, head: Head) -> bool:
    """Whether other replicas have committed the newest step, and go on without this one."""
    members = (*head.end.contributors, *head.plan.contributors)
    return bool(head.end.contributors) and all(member.replica != replica for member in members)


def _describe(life: _Life) -> str:
    rank, duration = f"rank {life.vitals.position}", f"for {life.stalled_s:g} s"
    if life.vitals.condition is Condition.SUSPENDED:
        return f"{rank} is frozen: a signal has stopped it {duration}; check its host"
    if life.vitals.condition is Condition.SILENT:
        remedy = "if a long call holds the interpreter's lock, put it into `with job.pause():`"
        return f"{rank} is frozen: it has had no heartbeat {duration}; {remedy}"
    if life.vitals.condition is Condition.BLOCKED:
        return f"{rank} hangs: its control thread has been blocked {duration}; check its GPU and its disks"
    return f"no rank has advanced {duration}"
