"""Invariant 12, resources: recoveries leak nothing, so resource counters return to their earlier values.

Counters are compared only at quiet moments: for several commits all replicas have contributed, none has been
catching up, and no fault was active. The quiet moments between two disturbances (fault, crash, start or exit)
form a *period*, which the comments below call an epoch. The check uses a replica's *smallest* value in each
period, since normal use varies and a leak stays.

- That value must not exceed the *largest* value of any replica in the first period. Counters named
  ``..._bytes`` are measurements, and get a tolerance of 10 %.
- Even below that limit, the value must not grow in four consecutive periods of one life. Counters named
  ``..._bytes`` are exempt from this rule.
"""

import math
from collections import Counter

from .entries import Entry, Member
from .invariant import Invariant
from .world import HeadView, World

SETTLED = 3  # commits in a row with everybody on board, before a moment is quiet
SAMPLES = 2  # samples of a replica that make an epoch worth judging
GROWTH = 4  # epochs in a row in which a counter has grown


class Resources(Invariant):
    name = "resources"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._full = 0  # commits in a row with everybody on board
        self._baseline: dict[str, int] | None = None
        self._least: dict[Member, dict[str, int]] = {}
        self._most: dict[str, int] = {}
        self._samples: dict[Member, int] = {}
        self._trail: dict[Member, dict[str, list[int]]] = {}
        self._last: Entry | None = None
        self._sums: dict[Member, tuple[int, int, Counter[str]]] = {}  # a step, its ranks so far, their sum
        self._longest = [0, 0]  # commits in the two longest epochs, in rising order
        self._every = 0  # steps between samples; 0: there were none

    @property
    def due(self) -> bool:
        """Whether the run had two fault-free periods, around a recovery, long enough to be compared."""
        return self._longest[0] >= SETTLED + SAMPLES * max(1, self._every)

    def on_head(self, e: Entry, head: HeadView) -> None:
        everyone = self.world.config.replicas
        done, opens = head.done, head.opens
        if head.committed and done is not None and opens is not None:
            crowd = min(len(done.contributors), len(opens.contributors))
            quiet = crowd == everyone and not opens.catchers and not self.world.faults.active
            self._full = self._full + 1 if quiet else 0
        else:
            self._full = 0

    def on_resources(self, e: Entry) -> None:
        """Add up a replica's counters for one step. Once all ranks have reported, the sum is one sample."""
        who, step = (e[2], e[3]), e[5]
        self._every = math.gcd(self._every, step)
        last, ranks, counters = self._sums.pop(who, (step, 0, Counter()))
        if last != step:
            ranks, counters = 0, Counter()
        counters.update(e[7])
        if ranks + e[6] != self.world.config.ranks_per_replica:
            self._sums[who] = step, ranks + e[6], counters
        elif self._full >= SETTLED:
            self._sample(e, who, counters)

    def _sample(self, e: Entry, who: Member, counters: dict[str, int]) -> None:
        self._last = e
        self._samples[who] = self._samples.get(who, 0) + 1
        least = self._least.setdefault(who, {})
        for name, value in counters.items():
            least[name] = min(value, least.get(name, value))
            self._most[name] = max(value, self._most.get(name, value))

    def on_fault(self, e: Entry) -> None:
        """End a fault-free period. The first one sets the baseline, and later ones are checked against it."""
        self._longest = sorted([*self._longest, self._full])[1:]
        judged = [who for who, n in self._samples.items() if n >= SAMPLES]
        if judged and self._baseline is None:
            self._baseline = dict(self._most)
        elif judged:
            for who in judged:
                self._judge(who)
        for who in judged:
            self._follow(who)
        self._full = 0
        self._least, self._most, self._samples = {}, {}, {}
        for who in [who for who in self._sums if who not in self.world.lives]:
            del self._sums[who]

    on_heal = on_crash = on_start = on_exit = on_end = on_fault

    def _judge(self, who: Member) -> None:
        assert self._baseline is not None and self._last is not None
        for name, value in self._least[who].items():
            self.checked += 1
            before = self._baseline.get(name, 0)
            if value > before * (1.1 if name.endswith("_bytes") else 1):
                message = (
                    f"{who[0]}.{who[1]}: {name} never falls below {value}; before it was {before} at most"
                )
                self.fail(message, self._last, members=(who,))

    def _follow(self, who: Member) -> None:
        assert self._last is not None
        trails = self._trail.setdefault(who, {})
        for name, value in self._least[who].items():
            trail = trails.setdefault(name, [])
            if (trail and value <= trail[-1]) or name.endswith("_bytes"):
                trail.clear()
            trail.append(value)
            if len(trail) > GROWTH:
                self.fail(
                    f"{who[0]}.{who[1]}: {name} has grown over and over: {trail}", self._last, members=(who,)
                )
                del trail[0]
        if len(self._trail) > 4 * self.world.config.replicas:
            del self._trail[next(iter(self._trail))]
