"""Invariant 10, blast radius: a fault in one replica restarts no rank of another, and costs the others at
most the stall time that the run's settings allow.

- A life ends only for a reason of its own: one of its ranks crashed, a fault touched its replica (or the
  whole job) while it lived, a successor replaced it, or it restarts with more GPUs. Lives are exempt if the
  job is over or stops as a whole. Any other exit counts as caused by another replica's fault.
- An injected fault must explain every crash; any other crash is a bug of the runtime. A crash ends its
  replica's life: a replica does not run on with a rank missing.
- A replica with a rank that hangs is ended within ``hang_bound_s`` after the rank has stopped. That clock
  restarts at each fault and each heal, because the bound is for one disturbance, and while the job cannot
  act, for lack of healthy replicas or of its store.
- An undisturbed step takes at most twice the usual time plus ``calm_bound_s``. A plan may wrongly presume
  that a returning replica holds the state, but that mistake may cost the others only one attempt.
- A healthy contributor soon starts computing or votes no. The others must not have to wait for a timeout.
- While enough replicas are healthy and hold the newest state, a disturbance costs a step only a few attempts,
  because unreachable replicas are left out.
- The time between two commits is at most the usual time (the median of undisturbed steps) plus
  ``stall_bound_s`` for each disturbance in between. A disturbance is a crash, or the start or end of a fault.
  If there was none, a fault that is still active counts as one. The bound holds only while enough replicas
  are healthy and there is no rollback: the time that a job loses with too few replicas is not the cost of one
  fault.
"""

import statistics
from collections import deque

from .entries import Entry, Member
from .invariant import Invariant
from .lives import Life
from .rounds import Book
from .world import UNNAMED_S, HeadView, World

TRIES = 8  # of a step that one disturbance may cost
USUAL = 64  # undisturbed intervals between commits that the usual time is taken from


class BlastRadius(Invariant):
    name = "blast_radius"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._usual: deque[float] = deque(maxlen=USUAL)
        self._commit: float | None = None
        self._disturbed = 0
        self._before = 0  # disturbances of the interval before: one at its very end is felt in this one
        self._restless = False  # a replica came or went
        self._excused = False
        self._unexplained: list[Entry] = []
        self._hung_since: dict[Member, float] = {}
        self._tries = 0  # of the open step that failed
        self._stretch = 1.0  # the time of its longest share, as a multiple of the usual one
        self._given_up: tuple[Book, float] | None = None  # an open round that a rank has dropped, and when

    # -- who leaves, and why ---------------------------------------------------------------------

    def on_exit(self, e: Entry) -> None:
        self._restless = True
        self._look()
        life = self.world.gone.get((e[2], e[3]))
        if life is None:
            return
        self.checked += 1
        if not self.world.explains_exit(life) and not (e[5] and life.key in self.world.growing):
            if e[5]:
                self.fail(f"{life} restarts, but no fault was its own", e)
            elif not self.world.final:
                self._unexplained.append(e)
        if not (e[5] or self.world.lives):
            self._unexplained.clear()  # the whole job has stopped, and any later life is a new launch's

    def on_crash(self, e: Entry) -> None:
        self.checked += 1
        self._disturbed += 1
        self._look()
        life = self.world.lives.get((e[2], e[3]))
        if life is None:
            self.fail(f"{e[2]}.{e[3]} crashes, but it is not alive", e)
        elif not self.world.faults.touched_since(e[2], life.since - UNNAMED_S):
            self.fail(f"{life} crashes, but no fault was its own", e)

    def on_hangs(self, e: Entry) -> None:
        if (e[2], e[3]) in self.world.lives:
            self._hung_since.setdefault((e[2], e[3]), e[1])

    def _end_hangs(self, e: Entry) -> None:
        world, bound = self.world, self.world.config.hang_bound_s
        for life, since in list(self._hung_since.items()):
            if bound is None or life not in world.lives or world.registered[life[0]] > life[1]:
                del self._hung_since[life]  # it is gone, or another has its place
            elif not world.enough():
                self._hung_since[life] = e[1]
            elif e[1] - since > bound:
                del self._hung_since[life]
                message = (
                    f"{life[0]}.{life[1]} has a rank that hangs, and was not ended in {e[1] - since:.0f} s"
                )
                self.fail(message, e, members=(life,))

    def on_end(self, e: Entry) -> None:
        self._end_hangs(e)
        bound = self.world.config.progress_bound_s
        for life in self.world.lives.values():
            self.checked += 1
            if life.crashed is not None and e[1] - life.crashed > bound:
                message = f"{life} has lost a rank {e[1] - life.crashed:.3f} s ago and has not left"
                self.fail(message, e, members=(life.key,))
        if any(healthy for *_, healthy in e[2]):
            for left in self._unexplained:
                message = f"{left[2]}.{left[3]} leaves for good, but no fault was its own, and others go on"
                self.fail(message, left)

    # -- what it costs the others ------------------------------------------------------------------

    def on_fault(self, e: Entry) -> None:
        self._hung_since = dict.fromkeys(self._hung_since, float(e[1]))
        self._disturbed += 1
        self._look()

    on_heal = on_fault

    def on_start(self, e: Entry) -> None:
        self._restless = True
        self._look()

    def on_head(self, e: Entry, head: HeadView) -> None:
        self._end_hangs(e)
        self._look()
        if head.recovering or head.rollback or (head.opens and head.opens.kind != "train"):
            self._excused = True
        if (self.world.config.batch == "constant" or self.world.shrunk) and head.done is not None:
            most = max((n / self.world.speed(member) for member, n in head.done.shares().items()), default=0)
            self._stretch = max(self._stretch, most / self.world.config.samples_per_step)
        if not head.committed:
            self._tried(e, head)
            return
        if self._commit is not None and self.world.config.timed:
            self._interval(e, (head.t - self._commit) / self._stretch)
        self._commit = head.t
        self._before, self._disturbed = self._disturbed, 0
        self._restless = False
        self._excused = not self.world.enough()  # a commit may overtake the fault that stops the job
        self._tries, self._stretch = 0, 1.0

    def _tried(self, e: Entry, head: HeadView) -> None:
        """Count a failed attempt at the current step, and report a step that needs too many."""
        if head.closed is None or head.done is None or head.done.kind != "train":
            return
        self._silent(e, head.done)
        if self._excused or self._able(head) < self.world.config.min_replicas:
            return
        self.checked += 1
        self._tries += 1
        disturbances = max(1, self._disturbed + self._before)
        if self._tries == 1 + TRIES * disturbances:
            message = f"{self._tries} tries of a step have failed with {disturbances} disturbances"
            self.fail(message, e, round=head.done.round)

    def _able(self, head: HeadView) -> int:
        """Count the healthy replicas that could train the open step. A replica must hold the newest state. It
        must also have trained before, since otherwise it may not be ready."""
        return len({v.key[0] for v in self.world.well() if v.base_round >= 0 and v.level == head.end})

    def on_dropped(self, e: Entry, life: Life, book: Book | None) -> None:
        first = self._given_up is None or self._given_up[0] is not book
        if book is not None and book is self.world.open and first:
            self._given_up = (book, e[1])

    def _silent(self, e: Entry, book: Book) -> None:
        """Report contributors that stayed idle for too long in a round, although no fault touched them.

        Idle time counts only until some rank drops the round, which is how a no vote shows in the log. If the
        round stays open after that, the cause is not the idle contributor but perhaps a hung leader.
        """
        bound, world = self.world.config.calm_bound_s, self.world
        dropped = self._given_up
        found_out = dropped[1] if dropped is not None and dropped[0] is book else e[1]
        if bound is None or found_out - book.opened <= bound:
            return
        for member, missing in zip(book.contributors, book.missing, strict=True):
            life = world.lives.get(member)
            idle = missing == len(world.positions) and life is not None and life.crashed is None
            if (
                idle
                and world.registered[member[0]] == member[1]
                and world.faults.clean_since(member[0], book.opened)
            ):
                message = (
                    f"{life} was to contribute for {e[1] - book.opened:.0f} s, and neither began nor said no"
                )
                self.fail(message, e, round=book.round, members=(member,))

    def _look(self) -> None:
        if not self.world.enough():
            self._excused = True

    def _interval(self, e: Entry, took: float) -> None:
        disturbances = self._disturbed + self._before
        if self.world.faults.active:
            disturbances = max(1, disturbances)
        if not disturbances:
            self._calm(e, took)
            if not self._restless and not self._excused:
                self._usual.append(took)
            return
        if self._excused or not self._usual:
            return
        self.checked += 1
        usual, stall = statistics.median(self._usual), self.world.config.stall_bound_s
        if took > usual + stall * disturbances:
            message = f"a step took {took:.3f} s with {disturbances} disturbances; usual are {usual:.3f} s"
            self.fail(f"{message}, the stated stall is {stall:g} s each", e, round=e[7]["round"])

    def _calm(self, e: Entry, took: float) -> None:
        bound = self.world.config.calm_bound_s
        if bound is None or self._excused or not self._usual:
            return
        self.checked += 1
        usual = statistics.median(self._usual)
        if took > 2 * usual + bound:
            message = f"a step took {took:.3f} s though nothing disturbed it; usual are {usual:.3f} s"
            self.fail(message, e, round=e[7]["round"])
