"""The rule that attributes lost time to the phases of a stall (``emulator/virtual/README.md``).

The time between two commits is a *gap*. The duration of one undisturbed step counts as useful. The rest of
the gap is lost, and is attributed to the phase in which it falls. ``StallClock`` applies that live, commit by
commit; the emulator applies it to a whole event log (``emulator/virtual/results/lost_time.py``).
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import Final, Literal, TypeAlias

from ftruntime.protocol.ids import MemberId, Round

PHASES: Final = ("detect", "reconfigure", "retry", "join", "other")
TOLERANCE: Final = 0.1  # share of a step by which a gap may be longer before its excess counts as lost
REMEMBERED: Final = 64  # undisturbed steps whose median is the expected one
MARKS: Final = 256  # kept for one gap; later ones are ignored
_CAUSE_WORDS: Final = {
    "start": "start-up",
    "detect": "failure detection",
    "reconfigure": "reconfiguration",
    "retry": "retried steps",
    "join": "replica rejoining",
    "missing replicas": "replica down",
}

# (time, kind, round). "close": the round was closed or given up; "work": one of its gradients is ready.
Mark: TypeAlias = tuple[float, Literal["fault", "close", "work"], Round]


def cause_words(cause: str) -> str:
    """Return what a message calls a cause of lost time. JSON and metrics have the ``cause`` itself."""
    return _CAUSE_WORDS.get(cause, cause)


def lost_time(
    begin: float, end: float, expected: float, marks: Sequence[Mark], joining: bool, unnoticed: bool
) -> Iterator[tuple[str, float]]:
    """Yield the lost seconds by phase for a gap between commits that took longer than ``expected`` seconds.
    An excess within ``TOLERANCE`` yields nothing.

    joining:   whether a replica contributes for the first time in this gap
    unnoticed: whether a fault in the previous gap closed no round (``still_unnoticed``), and may yet do so
    """
    due = begin + expected
    if end - begin <= expected * (1 + TOLERANCE):
        return
    if joining and not unnoticed and all(what != "fault" for _, what, _ in marks):
        yield "join", end - due
        return
    for since, until, phase in _stretches(begin, end, marks, unnoticed):
        if until > max(since, due):
            yield phase, until - max(since, due)


def still_unnoticed(marks: Sequence[Mark]) -> bool:
    """Whether ``marks``, the events between two commits, have a fault that has not yet closed any round."""
    found = {what for _, what, _ in marks}
    return "fault" in found and "close" not in found


def _stretches(
    begin: float, end: float, marks: Sequence[Mark], unnoticed: bool
) -> Iterator[tuple[float, float, str]]:
    """Divide the gap between two commits into phases, and yield the begin, end and name of each."""
    phase, since, closed = ("detect" if unnoticed else "other"), begin, -1
    found: list[tuple[float, float, str]] = []
    for time, what, round in marks:
        after = phase
        if what == "fault" and phase in ("other", "retry"):
            after = "detect"
        elif what == "close" and round > closed:
            after, closed = "reconfigure", round
        elif what == "work" and phase == "reconfigure" and round > closed:
            after = "retry"
        if after != phase:
            found.append((since, time, phase))
            phase, since = after, time
    found.append((since, end, phase))
    # Without a close the round was only slow, so no time counts as detection. Nor does time after a fault
    # that follows the last close.
    for number, (since, until, phase) in enumerate(found, 1):
        if phase == "detect" and closed < 0:
            yield since, until, "other"
        elif phase == "detect" and number == len(found):
            yield since, until, "retry"
        else:
            yield since, until, phase


class StallClock:
    """Adds up the training time lost to stalls. Call it in chronological order, with times of one clock.

    lost:     the total seconds lost in each phase of a stall
    expected: seconds of an undisturbed step, 0 before the first
    """

    def __init__(self) -> None:
        self.lost = dict.fromkeys(PHASES, 0.0)
        self.expected = 0.0
        self._quiet_steps: deque[float] = deque(maxlen=REMEMBERED)
        self._begin: float | None = None
        self._marks: list[Mark] = []
        self._quiet = True
        self._before: frozenset[MemberId] = frozenset()
        self._known: frozenset[MemberId] = frozenset()
        self._unnoticed = False
        self._outage_s = 0.0

    def fault(self, now: float) -> None:
        """Note that a peer, a lease or this rank's own device was lost."""
        self._mark((now, "fault", -1))

    def close(self, now: float, round: Round) -> None:
        """Note that ``round`` was closed or given up."""
        self._mark((now, "close", round))

    def work(self, now: float, round: Round) -> None:
        """Note that a gradient of ``round`` is ready."""
        if self._marks:
            self._mark((now, "work", round))

    def held_up(self, seconds: float) -> None:
        """Note that the coming commit has waited for an outage of ``seconds``, in which no round failed."""
        self._quiet, self._outage_s = False, seconds

    def _mark(self, mark: Mark) -> None:
        self._quiet = False
        if len(self._marks) < MARKS:
            self._marks.append(mark)

    def commit(self, now: float, contributors: Iterable[MemberId], round: Round = -1) -> float | None:
        """Count the time lost before this commit. Returns the seconds since the last, or None if first.
        A rank passes the ``round``, because one that it has given up may still commit."""
        who = frozenset(contributors)
        seconds = None
        if self._begin is not None:
            seconds = now - self._begin
            if self._quiet and who == self._before:
                self._quiet_steps.append(seconds)
            # Until a step is undisturbed, the round that has committed stands for one.
            failed = (time for time, what, closed in self._marks if what == "close" and closed != round)
            last_round_s = min(now - max(failed, default=self._begin), max(0.0, seconds - self._outage_s))
            self.expected = median(self._quiet_steps or [last_round_s])
            joining = bool(self._known) and not who <= self._known
            parts = lost_time(self._begin, now, self.expected, self._marks, joining, self._unnoticed)
            for phase, lost in parts:
                self.lost[phase] += lost
        self._unnoticed = still_unnoticed(self._marks)
        self._begin, self._marks, self._quiet, self._before = now, [], True, who
        self._known |= who
        self._outage_s = 0.0
        return seconds
