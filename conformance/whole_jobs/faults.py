"""Writes the faults that take one job through the hard situations, one after another.

A feature can go wrong in any recovery, and a job's start costs more than its steps. So each job of the suite
gets all of these episodes in one run, unless it is brief. The seed chooses the replicas and ranks they hit.
"""

from collections.abc import Iterator
from random import Random
from typing import Any, Final

from faultinject import vocabulary as v
from faultinject._aims import FIRST_POINT, OUTAGE_CHUNKS
from faultinject._situations import Situation

from .recipe import Recipe

STEPS: Final = 44
BRIEF_STEPS: Final = 20
SAVE_EVERY: Final = 4
PAUSE_S: Final = 0.4
SLOW_S: Final = 3600.0  # a source stays slow until the job restarts as a whole
OF_A_ROLLBACK: Final = frozenset(
    {Situation.SAVE_CUT_OFF, Situation.RESTART_FROM_CHECKPOINT, Situation.LOST_IN_RESTORE}
)


class _Writer:
    """Writes the episodes for ``recipe``. The seed decides which replica is ``a``, ``b`` and ``c``."""

    def __init__(self, recipe: Recipe, seed: int) -> None:
        self._recipe = recipe
        self._random = Random(f"{seed} {recipe.as_json()}")
        self._a, self._b, self._c = self._random.sample(range(3), 3)
        self.outage_s = OUTAGE_CHUNKS * recipe.config.get("timeouts", {}).get("chunk", 0.0)

    def _crash(self, replica: int, step: int, point: str) -> v.Crash:
        return v.Crash(rank=(replica, self._random.randrange(self._recipe.ranks)), step=step, point=point)

    def recoveries(self) -> Iterator[Any]:
        """Yield the faults of steps 0 to 31, which some replica survives."""
        a, b, c, crash = self._a, self._b, self._c, self._crash
        # The NCCL of mock GPUs is gloo, which cannot be aborted. A death in it may leave a survivor behind
        # too, and then no source would be left for the long recovery.
        early, late = (
            ("ring.ack", FIRST_POINT) if self._recipe.sums == "nccl" else ("compute.bucket", "ring.ack")
        )
        yield crash(a, self._random.randrange(2), early)  # optimizers create their state here
        yield crash(a, 1, "start.warm_up")
        # A replica that has not died catches up in its old process, with all that this has cached.
        if self.outage_s:
            yield v.LinkFlap(replica=b, step=5, point=FIRST_POINT, duration=self.outage_s)
        else:
            yield v.Evaluation(replica=b, step=5, point=FIRST_POINT, duration=PAUSE_S)
        # The second replica dies when the round of the first has failed, so the survivor retries twice.
        yield crash(b, 10, FIRST_POINT)
        # It reuses its gradients only if the retry gives it the same samples.
        reuses = self._recipe.batch == "elastic" and "streams" not in self._recipe.config
        yield crash(c, 10, "compute.reuse" if reuses else "round.abort")
        yield v.CorruptRange(rank=(a, 0), step=10, point=FIRST_POINT)
        yield crash(c, 15, "apply.begin")
        yield crash(c, 15, self._random.choice(("fetch.stage", "install.begin")))
        for each in (b, c):  # from here on, each recovery replays three steps
            yield v.DonorSlow(replica=each, step=23, point=FIRST_POINT, factor=3.0, duration=SLOW_S)
        yield v.Crash(rank=(a, 0), step=23, point=late)
        yield v.DonorLost(rank=(a, 0), step=23, point=FIRST_POINT)

    def shrinking(self) -> Iterator[Any]:
        """Yield what replaces ``recoveries`` where a killed rank stays away as a lost GPU."""
        yield v.Crash(rank=(self._a, 1), step=2, point="compute.bucket")
        yield v.Crash(rank=(self._b, 1), step=12, point="apply.begin")
        yield v.GpuRepaired(replica=self._a, step=20, point=FIRST_POINT)

    def rollback(self) -> Iterator[Any]:
        """Yield the faults of step 32, after which the job returns to an older checkpoint."""
        if self._recipe.config.get("on_unreadable") == "skip":
            yield v.CheckpointDamaged(position=0, step=31, point=FIRST_POINT)
        yield v.JobKilled(step=32, point="checkpoint.save")
        yield v.AllReplicasCrash(step=32, point="restore.done")

    def last_save(self) -> Iterator[Any]:
        """Yield the faults of steps 34 to 36, after which the job saves while a replica's streams lag."""
        yield self._crash(self._b, 34, "round.reduced")
        yield v.StoreLostAnswer(step=35, point=FIRST_POINT)
        if self._recipe.has("buffers") and self._recipe.has("overflow", "damaged"):
            # They raise in their second microbatch, when the first has changed the buffers.
            for each in (self._a, self._c):
                yield v.OutOfMemory(rank=(each, 0), step=35, point="compute.bucket")
        else:
            yield v.Notice(step=36, point="apply.done")

    def ending(self) -> Iterator[Any]:
        """Yield the fault of the last steps that is hardest for this job."""
        recipe, a, c = self._recipe, self._a, self._c
        if recipe.config.get("not_finite") == "exclude":
            yield v.NanGradient(rank=(a, 0), step=39, point=FIRST_POINT)
        elif recipe.epochs:  # the others must finish its streams
            yield v.ReplicaLostForEver(replica=c, step=39, point="compute.bucket")
        elif recipe.has("early_stop"):  # it is away when the others stop the job
            yield self._crash(a, 39, FIRST_POINT)
        elif recipe.has("bytes", "mixture"):  # these feeds must read past the samples
            yield v.Order(replica=a, order="skip", step=37, point=FIRST_POINT)
            yield v.JobKilled(step=39, point="compute.bucket")  # it then comes to them a second time
        elif recipe.batch == "elastic" or recipe.has("carrying", "stateful_stream"):
            # A new job must find in a checkpoint its seeds, and how far each stream has come.
            yield v.JobKilled(step=42, point="apply.done", folder="begin_with")

    def edits(self) -> Iterator[Any]:
        """Yield the faults of a short job that is killed with unsaved steps, and resumed with other settings.
        That begins a new run with a new event log, which shows only the later situations."""
        yield self._crash(self._a, 5, "compute.bucket")
        yield v.JobKilled(step=11, point="apply.done")
        yield self._crash(self._b, 12, "compute.bucket")

    def brief(self) -> Iterator[Any]:
        """Yield a recovery, a return to a checkpoint, and another recovery. A replica without others also
        recovers from a checkpoint. A second edit gets a third submission."""
        recipe = self._recipe
        if recipe.has("corrupted"):  # the other two outvote it
            yield v.CorruptParameter(rank=(self._a, 0), step=4, point=FIRST_POINT, bits=2)
            yield v.CorruptOptimizer(rank=(self._b, 0), step=11, point=FIRST_POINT, bits=3)
            return
        yield self._crash(self._a % recipe.replicas, 5, "compute.bucket")
        loses_store = recipe.replicas == 1 and not recipe.edits
        yield v.JobKilled(step=10, point="apply.done", folder="checkpoints_only" if loses_store else "same")
        if recipe.edits[1:]:
            yield v.JobKilled(step=15, point="apply.done")
        elif recipe.has("sent_back"):
            yield v.Order(replica=0, order="go_back", step=14, point=FIRST_POINT)
        else:
            yield v.Crash(rank=(self._b % recipe.replicas, 0), step=14, point="apply.begin")


def episodes(recipe: Recipe, seed: int) -> tuple[tuple[Any, ...], frozenset[Situation]]:
    """Return the faults for ``recipe``, and the situations that it must meet by them. It is brief, or has
    three replicas and about ``STEPS`` steps."""
    write = _Writer(recipe, seed)
    if recipe.steps == BRIEF_STEPS:
        # An edit begins a new event log, which no longer shows the restart.
        restarts = not (recipe.edits or recipe.has("corrupted"))
        return (*write.brief(),), frozenset([Situation.RESTART_FROM_CHECKPOINT] * restarts)
    if recipe.has("new_rate", "new_batch"):
        return (*write.edits(),), frozenset({Situation.REPLICA_AWAY})
    if recipe.shrinks:
        return (*write.shrinking(), *write.rollback()), OF_A_ROLLBACK | {Situation.REPLICA_AWAY}
    situations = set(Situation)
    if not write.outage_s:
        situations.remove(Situation.LONG_OUTAGE)
    if "window" in recipe.config.get("catch_up", {}):  # a slow fetch may outlast it, and then begins anew
        situations.remove(Situation.LONG_RECOVERY)
    faults = (*write.recoveries(), *write.rollback(), *write.last_save(), *write.ending())
    return faults, frozenset(situations)
