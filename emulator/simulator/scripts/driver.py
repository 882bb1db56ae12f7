"""Trains a few integers with the shipped driver and all its threads, but without torch.

The gradient's second bucket carries the numbers of the samples, so each update shows what it has trained.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np

from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver import Settings, Work
from ftruntime.log.noted_config import CONFIG
from ftruntime.log.rank_files import rank_name
from ftruntime.protocol.config import load
from ftruntime.protocol.plan import Plan
from ftruntime.train.membership.environment import environment

from ..observer import STREAM_SAMPLES
from ..plain_loops import ELEMENTS, MODULUS, first_shard, sample_gradient
from ..probe import BATCH, Probe, ProbedDriver

STREAMS: Final = 6
SLOTS: Final = 16  # for each stream; no step trains two samples that are so far apart


class Shard:
    """The driver's ``Trainee``."""

    dtype = "float32"

    def __init__(self, probe: Probe) -> None:
        self._probe = probe
        self.weights = first_shard(probe.rank.position)

    def backward(self, work: Work) -> None:
        """Fill the first bucket with the gradient, and the second with the numbers of its samples."""
        samples = [STREAM_SAMPLES * r.stream + r.start + i for r in work.ranges for i in range(r.count)]
        gradient, slots = (bucket.view(np.float32) for bucket in work.grads)
        gradient[:] = sum(sample_gradient(self.weights, sample) for sample in samples)
        work.ready(0)
        slots[:] = 0
        for sample in samples:
            slots[sample // STREAM_SAMPLES * SLOTS + sample % SLOTS] += sample + 1
        work.ready(1)

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        before = self.weights.copy()
        gradient, slots = (bucket.view(np.float32) for bucket in sums)
        self.weights[:] = (before + gradient + plan.divisor) % MODULUS
        samples = [int(slot) - 1 for slot in slots.tolist() if slot]
        self._probe.updated(plan.base.step + 1, before, samples, self.weights)

    def state(self) -> list[Any]:
        return [self.weights.view(np.uint8).data]

    def names(self) -> list[str]:
        return ["weights"]

    def installed(self) -> None:
        """Do nothing, since no value is derived from the weights."""

    def warm_up(self) -> None:
        """Do nothing, since the script compiles before it joins the job, as a Trainer does."""


def main(probe: Probe) -> None:
    """Train until the launch's last step."""
    me = environment()
    assert me.journals is not None, "a launcher starts this script"
    ftar = {"buckets": (4 * ELEMENTS, 4 * STREAMS * SLOTS), "chunk_bytes": 128}
    ftar |= probe.settings.get("ftar", {})
    shape = {"replicas": me.replicas, "ranks_per_replica": me.ranks, "samples_per_step": BATCH}
    config = load({**shape, "streams": STREAMS, "save_last": True, **probe.settings, "ftar": ftar})
    settings = Settings(
        config,
        me.replica,
        me.position,
        me.life,
        me.store,
        me.token,
        me.interface,
        journal=me.journals / f"{rank_name(me.replica, me.position)}-{me.life}.log",
        audit=True,
        checkpoints=me.checkpoints,
        observe=me.observe,
    )
    shard = Shard(probe)
    probe.compile()
    driver = ProbedDriver(probe, settings, shard)
    if me.position == 0:
        durable(me.journals / CONFIG, msgspec.json.encode(config))
    driver.start(probe.until)
    try:
        for work in driver.worker.works():
            probe.begin_step(work.step, shard.weights)
            probe.compute()
            shard.backward(work)
    except Exception:
        driver.hand_over()
        raise
    driver.stop()
    probe.export(driver.device.state.step, shard.weights, is_main=me.position == 0)
