"""Computes a run's lost time and effective training time from its event log.

``expected`` is the median time between two commits in steady training: the contributors stay the same, nobody
catches up, no fault occurs, and no process starts or ends. The run is cut at each commit into *gaps*. The
first gap begins when the first training round opens, and the last one ends with the run. The first
``expected`` seconds of a gap are the normal step. If the gap exceeds them by more than ``TOLERANCE``, the
rest is lost time. Each lost second belongs to one phase:

detect       from a fault, crash or exit until a round is closed, or a contributor drops it
reconfigure  from the close to the first gradient (computed or reused) of a later round
retry        from that gradient to the commit, or to the next fault or close. The normal time of a step that
             is trained again after a rollback also counts here
join         all lost time of a gap in which a restarted replica first contributes, or tries to and is
             refused, unless a fault struck in that gap
other        the rest: waiting for the store, slow links, ...

Each gap is split into phases by ``ftruntime.observe.stalls``, as in a real job. The phases add up to the lost
time exactly. A step counts as effective by its share of contributors, unless a rollback took it away:
effective = sum(contributors / R x expected) / virtual seconds.

With a constant batch every step counts in full. If a replica trains more than its usual share of samples, the
step is expected to take proportionally longer. The extra time is the cost of the missing replica, and does
not count as lost.

A shrunk replica counts in proportion to its samples. Its expected time follows from its lower speed.
"""

from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Any, Literal

from ftruntime.observe.stalls import PHASES, Mark, lost_time, still_unnoticed

Entry = Any  # [kind, seconds, ...fields]
Member = tuple[int, int]


@dataclass(slots=True)
class Gap:
    """The virtual time from one commit to the next."""

    begin: float
    contributors: tuple[Member, ...] = ()  # of the round that was committed at the end
    tried: set[Member] = field(default_factory=set)  # contributors of every round in it
    end: float = 0.0
    stretch: float = 1.0  # the largest share of samples in it, as a multiple of the usual one
    again: bool = False  # the step had been committed before
    quiet: bool = True  # nothing but rounds happened
    marks: list[Mark] = field(default_factory=list)
    shares: float = 0.0  # that its commit trained; a whole replica's step is 1
    lacking: float = 0.0  # shares that shrunk replicas cost it

    @property
    def seconds(self) -> float:
        return self.end - self.begin


@dataclass(frozen=True, slots=True)
class Stalls:
    """A run's ``lost`` virtual seconds for each phase, and the ``effective`` share of its time."""

    expected: float
    lost: dict[str, float]
    effective: float
    rolled_back: int
    shrunk: float = 0.0  # lost, beside the stalls, because contributors lacked GPUs


class Timeline:
    """Reads a run's log entries in order, and collects the timing of each round to compute lost time.

    steps: the number of steps that the run was asked for. Time after the last step's commit is not lost
    """

    def __init__(self, steps: int | None = None) -> None:
        self._steps = steps
        self.replicas = 1
        self.now = 0.0
        self.gaps: list[Gap] = []
        self.kept: list[tuple[int, float]] = []  # (step, shares trained) of commits not rolled back
        self.rolled_back = 0
        self._gap: Gap | None = None
        self._plan: tuple[Member, ...] = ()  # contributors of the open round
        self._round = -1
        self._worked = -1  # the newest round of which a gradient was seen
        self._given_up = -1  # the newest round that a contributor dropped while it was open
        self._highest = 0
        self._constant_share = 0  # samples_per_step, if the batch is constant
        self._usual_samples = 0
        self._speeds: dict[Member, float] = {}  # of shrunk lives
        self._shares = 0.0  # that the open round trains; a whole replica's step is 1
        self._lacking = self._lacked = 0.0  # shares that shrunk lives cost the open round, and all commits
        self._handlers = {
            "shrunk": self._on_shrunk,
            "meta": self._on_meta,
            "head": self._on_head,
            "computed": self._on_work,
            "reused": self._on_work,
            "dropped": self._on_dropped,
            **{kind: self._on_fault for kind in ("fault", "crash", "exit")},
            **{kind: self._on_disturbance for kind in ("heal", "start", "register")},
        }

    def observe(self, entry: Entry) -> None:
        self.now = max(self.now, entry[1])  # "last_fault" has an earlier time
        handler = self._handlers.get(entry[0])
        if handler is not None:
            handler(entry)

    def _on_meta(self, entry: Entry) -> None:
        self.replicas = entry[2]["replicas"]
        self._usual_samples = entry[2].get("samples_per_step", 0)
        if entry[2].get("batch") == "constant":
            self._constant_share = entry[2]["samples_per_step"]

    def _on_shrunk(self, entry: Entry) -> None:
        self._speeds[entry[2], entry[3]] = entry[5]

    def _on_fault(self, entry: Entry) -> None:
        self._on_disturbance(entry)
        self._mark("fault", self._round)

    def _on_disturbance(self, entry: Entry) -> None:
        if self._gap is not None:
            self._gap.quiet = False

    def _on_dropped(self, entry: Entry) -> None:
        """Mark the open round as failed when a contributing replica drops it. Other drops cost no time."""
        if entry[5] == self._round and (entry[2], entry[3]) in self._plan and self._given_up < self._round:
            self._given_up = self._round
            self._mark("close", self._round)

    def _on_work(self, entry: Entry) -> None:
        if entry[5] > self._worked:
            self._worked = entry[5]
            self._mark("work", entry[5])

    def _mark(self, kind: Literal["fault", "close", "work"], round: int) -> None:
        if self._gap is not None:
            self._gap.marks.append((self.now, kind, round))

    def _on_head(self, entry: Entry) -> None:
        _, _, _, _, round, _, _, closed, plan, rollback = entry
        if closed is not None:
            self._on_closed(closed)
        if rollback is not None:
            self._on_rollback(rollback)
        self._round = round
        if plan is not None:
            self._on_plan(plan)

    def _on_closed(self, closed: dict[str, Any]) -> None:
        gap = self._gap
        if gap is None:
            return
        if closed["outcome"] != "committed":
            gap.quiet = False
            if self._given_up < closed["round"]:
                self._mark("close", closed["round"])
            return
        gap.contributors = self._plan
        gap.again = closed["step_after"] <= self._highest
        self._highest = max(self._highest, closed["step_after"])
        self.kept.append((closed["step_after"], self._shares))
        gap.shares, gap.lacking = self._shares, self._lacking
        self._lacked += self._lacking
        self._end_gap(gap)
        self._gap = Gap(self.now)

    def _end_gap(self, gap: Gap) -> None:
        gap.end = self.now
        self.gaps.append(gap)

    def _on_rollback(self, rollback: dict[str, Any]) -> None:
        before = len(self.kept)
        self.kept = [(step, n) for step, n in self.kept if step <= rollback["to_step"]]
        self.rolled_back += before - len(self.kept)
        if self._gap is not None:
            self._gap.quiet = False

    def _on_plan(self, plan: dict[str, Any]) -> None:
        self._plan = tuple((replica, incarnation) for replica, incarnation in plan["contributors"])
        if self._gap is None and self._plan:
            self._gap = Gap(self.now)
        if self._gap is not None:
            self._gap.tried.update(self._plan)
            self._gap.quiet = self._gap.quiet and not plan["catchers"]
            self._shares = len(self._plan)
            if self._plan and (self._constant_share or self._speeds):
                self._weigh(self._gap, plan["ranges"])

    def _weigh(self, gap: Gap, ranges: list[list[list[int]]]) -> None:
        """Compare the open round with a usual one, given the sample ``ranges`` of each contributor.

        Store the factor by which the round should take longer, which the slowest contributor determines. Also
        store how many samples the round trains, as a multiple of one replica's usual number.
        """
        samples = [sum(count for _, _, count in owned) for owned in ranges]
        speeds = [self._speeds.get(member, 1.0) for member in self._plan]
        longest = max(round(count / speed, 6) for count, speed in zip(samples, speeds, strict=True))
        gap.stretch, self._shares = longest / self._usual_samples, sum(samples) / self._usual_samples
        self._lacking = len(speeds) * gap.stretch - self._shares if min(speeds) < 1 else 0.0

    def finish(self, step_s: float = 0.0) -> Stalls:
        """Compute the result. No entries may follow. ``step_s`` is an undisturbed step's time, if known."""
        steps = undisturbed(self.gaps) or [gap.seconds / gap.stretch for gap in self.gaps]
        expected = step_s or median(steps or [0.0])
        gap, self._gap = self._gap, None
        if gap is not None and self._highest != self._steps:
            self._end_gap(gap)
        useful = sum(contributors for _, contributors in self.kept) / self.replicas * expected
        effective = min(1.0, useful / self.now) if self.now > 0 else 0.0
        lost, shrunk = _lost(self.gaps, expected), self._lacked / self.replicas * expected
        return Stalls(expected, lost, effective, self.rolled_back, shrunk)


def undisturbed(gaps: list[Gap]) -> list[float]:
    """Return the seconds of each step of steady training."""
    steady = (gap for before, gap in pairwise(gaps) if gap.contributors == before.contributors)
    return [gap.seconds for gap in steady if gap.quiet and gap.stretch == 1]


def _lost(gaps: list[Gap], expected: float) -> dict[str, float]:
    lost = dict.fromkeys(PHASES, 0.0)
    known: set[Member] = set()
    unnoticed = False
    for gap in gaps:
        if not known:
            known = set(gap.tried)
        joining = not gap.tried <= known
        known.update(gap.contributors)
        due = expected * gap.stretch
        if gap.again:
            lost["retry"] += min(due, gap.seconds)
        for phase, seconds in lost_time(gap.begin, gap.end, due, gap.marks, joining, unnoticed):
            lost[phase] += seconds
        unnoticed = still_unnoticed(gap.marks)
    return lost
