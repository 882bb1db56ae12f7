"""Invariant 8, progress: with enough replicas healthy and the store reachable, steps are committed.

A clock measures how long the job goes without a commit, which must not exceed ``progress_bound_s``. The clock
runs while at least ``min_replicas`` replicas are up and untouched by a fault, and no fault affects the store.
It restarts when that condition becomes true, at each commit, and at each fault and each heal, since the bound
is for one disturbance. A replica's own crashes and restarts do not restart the clock: the others must make
progress even if one replica keeps crashing.

Under a launcher, timeouts allow for a long first step until a replica has timed its steps. One round that is
planned before then may add its duration to the bound, up to ``untimed_s``.
"""

from collections import Counter

from .entries import Entry, Member
from .invariant import Invariant
from .lives import Life
from .world import HeadView, World

TIMED_STEPS = 3  # a replica times two steps, and publishes the result during the third


class Progress(Invariant):
    name = "progress"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._running = False
        self._since = 0.0
        self._ran = 0.0  # seconds that the clock ran altogether
        self._last = 0.0
        self._finished: set[Member] = set()
        self._steps: Counter[Member] = Counter()  # to which each replica's newest life has contributed
        self._untimed_since: float | None = None  # when the open round began, if no step was timed then
        self._untimed_s = 0.0  # the longest such round since the last commit

    @property
    def due(self) -> bool:
        """Whether the run should have exercised this invariant: it committed a step, and either had no fault
        or was able to train for longer than ``progress_bound_s``."""
        world = self.world
        return world.commits > 0 and (not world.faults.seen or self._ran > world.config.progress_bound_s)

    def on_head(self, e: Entry, head: HeadView) -> None:
        self._tick(e, again=head.committed)
        if head.committed and self._running:
            self.checked += 1
        if head.committed and head.done is not None:
            self._steps.update(head.done.contributors)
            self._untimed_s = 0.0
        for member in [member for member in self._steps if member[1] < self.world.registered[member[0]]]:
            del self._steps[member]
        if head.opens is not None:
            self._untimed_since = None if max(self._steps.values(), default=0) >= TIMED_STEPS else e[1]

    def on_fault(self, e: Entry) -> None:
        self._tick(e, again=True)

    on_heal = on_goes_on = on_fault

    def on_rebuilt(self, e: Entry) -> None:
        self._running = False

    def on_start(self, e: Entry) -> None:
        self._tick(e, again=False)

    on_register = on_crash = on_exit = on_end = on_start

    def on_over(self, e: Entry, life: Life) -> None:
        """A replica that has finished its loop cannot train again, even if the job is told to go on."""
        self._finished.add(life.key)
        self._tick(e, again=False)

    def _tick(self, e: Entry, again: bool) -> None:
        """Report a violation if a commit is overdue, then update the timer. ``again`` restarts the timer."""
        t, config = e[1], self.world.config
        if self._untimed_since is not None:
            self._untimed_s = max(self._untimed_s, min(config.untimed_s, t - self._untimed_since))
        bound = config.progress_bound_s + self._untimed_s
        self._ran += (t - self._last) * self._running
        self._last = t
        if self._running and t - self._since > bound and not self.world.lacks_heads:
            waited = t - self._since
            message = f"no commit for {waited:.3f} s with enough replicas well; the bound is {bound:g} s"
            members = tuple(sorted(life.key for life in self.world.well()))
            self.fail(message, e, members=members)
            again = True
        running = self.world.enough(without=self._finished)
        if again or not self._running:
            self._since = t
        self._running = running
