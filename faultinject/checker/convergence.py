"""Invariant 7, convergence: after the last fault all live replicas reach one lineage within a bound.

A replica counts as live if the run reports it as healthy at the end, or if it has finished the job. All ranks
of these replicas must hold the same lineage at some time after the last fault. They need not hold it at the
same instant, since a training job never stands still. A lineage from before the last fault counts only if the
job has not moved since, and all these replicas still hold it at the end. A run that has not converged, but
ends before the bound has passed, gets no verdict.

Equal states do not show that a replica can train, so its *recovery* counts only when it is part of a commit.
"""

from .entries import Entry, Member
from .faults import touched
from .invariant import Invariant
from .lives import Life
from .rounds import Book
from .world import HeadView, World

WINDOW = 256  # lineages for which it is remembered who has been there
GROUPS = 4_096  # sets of lives that have met, remembered with the time of their first meeting


class Convergence(Invariant):
    name = "convergence"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._reached: dict[str, set[Member]] = {}
        self._met: dict[frozenset[Member], float] = {}
        self._finished: dict[Member, tuple[int, str]] = {}  # with their last state
        self.due = False  # the run was long enough to tell
        self._trained: set[int] = set()  # replicas
        self._contributors: set[Member] = set()  # of the last commit
        self._out: set[int] = set()
        self._drained: set[int] = set()
        self._ended_well: set[int] = set()

    def finish(self) -> None:
        self.world.evidence.unreturned = sorted(self._out - self._drained)

    def on_crash(self, e: Entry) -> None:
        if not self.world.final and e[3] >= self.world.registered[e[2]]:
            self._out.add(e[2])

    def on_register(self, e: Entry) -> None:
        if e[2] in self._trained - self._ended_well and not self.world.final:
            self._out.add(e[2])
        self._ended_well.discard(e[2])
        self._drained.discard(e[2])

    def on_head(self, e: Entry, head: HeadView) -> None:
        if not head.committed or head.done is None:
            return
        world = self.world
        planned = {replica for replica, _ in head.done.contributors}
        # A round can still commit with the gradients of a life that has just ended.
        lives = filter(None, map(world.lives.get, head.done.contributors))
        running = {v.key[0] for v in lives if v.crashed is None and v.key[1] >= world.registered[v.key[0]]}
        # If that was its first commit, then it has recovered, and is out again.
        new = {replica for replica, _ in set(head.done.contributors) - self._contributors} & self._trained
        self._contributors = set(head.done.contributors)
        world.evidence.recoveries += len(self._out & (running | new))
        self._out -= running
        if world.faults.seen:
            self._out |= self._trained - planned
        self._trained |= planned

    def on_fault(self, e: Entry) -> None:
        """Forget earlier agreement between replicas: they must reach one state again after this fault."""
        if e[2].get("kind") == "drain":
            self._drained.update(touched(e[2]))
        self._met.clear()
        self._reached.clear()
        for life in self.world.lives.values():
            if (state := life.level) is not None:
                self._reached.setdefault(state[1], set()).add(life.key)

    on_heal = on_fault

    def on_installed(self, e: Entry, life: Life, book: Book | None = None) -> None:
        if life.at_top != life.width or (state := life.level) is None or not self.world.faults.seen:
            return
        here = self._reached.setdefault(state[1], set())
        here.add(life.key)
        if len(self._reached) > WINDOW:
            del self._reached[next(iter(self._reached))]
        world = self.world
        current = (v for v in world.lives.values() if v.key[1] >= world.registered[v.key[0]])
        well = {v.key for v in current if v.crashed is None} - world.lost.lives
        if here >= well and len(self._met) < GROUPS:
            self._met.setdefault(frozenset(here), e[1])

    on_initial = on_applied = on_installed

    def on_over(self, e: Entry, life: Life) -> None:
        self._finished[life.key] = e[5], e[6]
        self._ended_well.add(life.key[0])

    def on_goes_on(self, e: Entry) -> None:
        self._finished.clear()

    def on_end(self, e: Entry) -> None:
        world = self.world
        healthy = {(r, k) for r, k, _, _, well in e[2] if well or (r, k) in self._finished}
        healthy -= world.lost.lives
        if not world.faults.seen or not healthy or world.lacks_heads:
            return
        fault = max(world.faults.last, world.last_fault or 0.0)
        bound = world.config.convergence_bound_s
        times = [t for group, t in self._met.items() if group >= healthy]
        if not times and self._together(healthy):
            times = [fault]
        self.due = e[1] >= fault + bound
        if times or self.due:
            self.checked += 1
        if times and min(times) > fault + bound:
            late = min(times) - fault
            self.fail(f"replicas met {late:.3f} s after the last fault; the bound is {bound:g} s", e)
        elif not times and self.due:
            waited = e[1] - fault
            message = (
                f"healthy replicas have not met in the {waited:.3f} s since the last fault; the bound is"
            )
            self.fail(f"{message} {bound:g} s", e, members=tuple(sorted(healthy)))

    def _together(self, healthy: set[Member]) -> bool:
        lives = self.world.lives
        states = {lives[key].level if key in lives else self._finished.get(key) for key in healthy}
        return len(states) == 1 and None not in states
