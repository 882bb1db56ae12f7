"""Writes the faults that take one job through the hard situations, one after another.

A feature can go wrong in any recovery, and a job's start costs more than its steps. So each job of the suite
gets all of these episodes in one run. The seed chooses the replicas and ranks that they hit.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final, NamedTuple

from faultinject import vocabulary as v
from faultinject._aims import FIRST_POINT, OUTAGE_CHUNKS
from faultinject._situations import Situation

from .recipe import Recipe

STEPS: Final = 44
SAVE_EVERY: Final = 4
PAUSE_S: Final = 0.4
SLOW_S: Final = 3600.0  # a source stays slow until the job restarts as a whole


class Episodes(NamedTuple):
    """Holds a job's faults, and the situations that it must meet by them."""

    faults: tuple[Any, ...]
    situations: frozenset[Situation]


def episodes(recipe: Recipe, seed: int) -> Episodes:
    """Return the faults for ``recipe``, which has three replicas and trains about ``STEPS`` steps."""
    r = Random(f"{seed} {recipe.as_json()}")
    a, b, c = r.sample(range(3), 3)

    def crash(replica: int, step: int, point: str) -> v.Crash:
        return v.Crash(rank=(replica, r.randrange(recipe.ranks)), step=step, point=point)

    def pause(replica: int, step: int) -> v.Evaluation:
        return v.Evaluation(replica=replica, step=step, point=FIRST_POINT, duration=PAUSE_S)

    restart = (
        v.JobKilled(step=32, point="checkpoint.save"),
        v.AllReplicasCrash(step=32, point="restore.done"),
    )
    restarts = {Situation.SAVE_CUT_OFF, Situation.RESTART_FROM_CHECKPOINT, Situation.LOST_IN_RESTORE}
    if recipe.shrinks:  # a killed rank stays away as a lost GPU
        shrunk = (
            v.Crash(rank=(a, 1), step=2, point="compute.bucket"),
            v.Crash(rank=(b, 1), step=12, point="apply.begin"),
            v.GpuRepaired(replica=a, step=20, point=FIRST_POINT),
        )
        return Episodes((*shrunk, *restart), frozenset({Situation.REPLICA_AWAY, *restarts}))
    faults: list[Any] = [
        # Optimizers create their state in the first update.
        crash(a, r.randrange(2), "compute.bucket"),
        crash(a, 1, "start.warm_up"),
        # A paused replica catches up in its old process, with all that this has cached.
        pause(b, 5),
        # The survivor computes the step three times.
        crash(b, 10, FIRST_POINT),
        crash(c, 10, "round.abort" if recipe.batch == "constant" else "compute.bucket"),
        crash(c, 15, "apply.begin"),
        crash(c, 15, r.choice(("fetch.stage", "install.begin"))),
        # From here on each recovery replays three steps.
        *(
            v.DonorSlow(replica=each, step=23, point=FIRST_POINT, factor=3.0, duration=SLOW_S)
            for each in (b, c)
        ),
        v.Crash(rank=(a, 0), step=23, point="ring.ack"),
        v.DonorLost(rank=(a, 0), step=23, point=FIRST_POINT),
        *restart,
        # The checkpoint after the notice has streams that lag.
        crash(b, 34, "round.reduced"),
        v.Notice(step=36, point="apply.done"),
    ]
    situations = set(Situation) - {Situation.LONG_OUTAGE}
    if "window" in recipe.config.get("catch_up", {}):  # its slow fetch may outlast that, and then begins anew
        situations.remove(Situation.LONG_RECOVERY)
    if chunk_s := recipe.config.get("timeouts", {}).get("chunk"):
        faults[2] = v.LinkFlap(replica=b, step=5, point=FIRST_POINT, duration=OUTAGE_CHUNKS * chunk_s)
        situations.add(Situation.LONG_OUTAGE)
    if recipe.config.get("not_finite") == "exclude":
        faults.append(v.NanGradient(rank=(a, 0), step=39, point=FIRST_POINT))
    elif recipe.epochs:  # the others must finish its streams
        faults.append(v.ReplicaLostForEver(replica=c, step=39, point="compute.bucket"))
    elif recipe.has("bytes", "workers"):  # these feeds must read past the samples
        faults.append(v.Order(replica=a, order="skip", step=40, point=FIRST_POINT))
    elif recipe.batch == "elastic" or recipe.has("carrying", "stateful_stream"):
        # A new job must find in a checkpoint its seeds, and how far each stream has come.
        faults.append(v.JobKilled(step=42, point="apply.done", folder="begin_with"))
    return Episodes(tuple(faults), frozenset(situations))
