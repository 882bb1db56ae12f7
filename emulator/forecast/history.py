"""A run's history, derived from its event log: each replica's states, the faults, and the stalls."""

import msgspec

from emulator.virtual.results.lost_time import Stalls, Timeline
from faultinject.checker import Entry
from ftruntime.observe.stalls import TOLERANCE

TRAINING, CATCHING_UP, DOWN = "training", "catching up", "down"


class Span(msgspec.Struct, frozen=True, array_like=True):
    """Records that ``replica`` was in ``state`` from ``begin`` to ``end``, in virtual seconds."""

    replica: int
    state: str
    begin: float
    end: float


class Strike(msgspec.Struct, frozen=True, array_like=True):
    """Records that a fault took effect at time ``at``. ``replica`` is -1 if it targets no single replica."""

    at: float
    replica: int
    cause: str


class Stall(msgspec.Struct, frozen=True, array_like=True):
    """A pause of all replicas, which lost ``seconds`` between the commit at time ``at`` and the next one."""

    at: float
    seconds: float


class History(msgspec.Struct, frozen=True):
    """Holds the replicas' states, faults, stalls and catch-ups in one run. Times are virtual seconds.

    spans:      the periods that each replica spent in each state, in order and without gaps
    catch_ups:  how long each return took, from the new incarnation's registration until it trained
    stalls:     the pauses of all replicas that lasted longer than a tenth of a step
    """

    seconds: float
    replicas: int
    spans: list[Span]
    strikes: list[Strike]
    stalls: list[Stall]
    catch_ups: list[float]


class Watcher:
    """Builds a run's ``History`` from its event log: call ``observe`` with each entry, then ``finish``."""

    def __init__(self, steps: int | None = None) -> None:
        self.timeline = Timeline(steps)
        self.has_rolled_back = False
        self._since: dict[int, tuple[str, float]] = {}
        self._spans: list[Span] = []
        self._strikes: list[Strike] = []
        self._catch_ups: list[float] = []
        self._fell: set[int] = set()  # replicas that were down since they last trained

    def observe(self, entry: Entry) -> None:
        """Add the next entry of the log to the history."""
        self.timeline.observe(entry)
        kind, now = entry[0], entry[1]
        self.has_rolled_back |= kind == "head" and entry[9] is not None
        if kind == "head" and entry[8] is not None:
            for replica, _ in entry[8]["contributors"]:
                self._turn(replica, TRAINING, now)
        elif kind == "register":
            self._turn(entry[2], CATCHING_UP, now)
        elif kind in ("crash", "exit"):
            self._turn(entry[2], DOWN, now)
        elif kind == "fault" and (fault := entry[2]).get("cause"):
            place = next((fault[name] for name in ("rank", "host", "rack") if fault.get(name)), None)
            replica = place[0] if place else fault.get("replica")
            self._strikes.append(Strike(now, -1 if replica is None else replica, fault["cause"]))

    def _turn(self, replica: int, state: str, now: float) -> None:
        before, since = self._since.setdefault(replica, (CATCHING_UP, 0.0))
        if before == state:
            return
        if state == DOWN:
            self._fell.add(replica)
        elif state == TRAINING and replica in self._fell:
            self._fell.remove(replica)
            self._catch_ups.append(now - since)
        self._spans.append(Span(replica, before, since, now))
        self._since[replica] = (state, now)

    def finish(self, step_s: float = 0.0) -> tuple[History, Stalls]:
        """Return the history, and the lost time by phase. ``step_s`` is an undisturbed step's time."""
        stalls = self.timeline.finish(step_s)
        now = self.timeline.now
        for replica, (state, since) in sorted(self._since.items()):
            self._spans.append(Span(replica, state, since, now))
        late = stalls.expected * (1 + TOLERANCE)
        found = [
            Stall(gap.begin, gap.seconds - stalls.expected * gap.stretch)
            for gap in self.timeline.gaps
            if gap.seconds > late * gap.stretch
        ]
        spans = sorted(self._spans, key=lambda span: (span.replica, span.begin))
        history = History(now, self.timeline.replicas, spans, self._strikes, found, self._catch_ups)
        return history, stalls
