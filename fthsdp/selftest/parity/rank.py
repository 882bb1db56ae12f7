"""The process of one rank: ``ftruntime.launch`` runs it as ``python -m fthsdp.selftest.parity.rank FILE``.

It trains a few numbers by gradient descent, and dies at the scheduled step.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from faultinject.live.driver import StrikingDriver
from faultinject.live.injector import Injector, Written
from ftruntime.data import sample_ids
from ftruntime.driver import FOR_GOOD, Settings
from ftruntime.driver.journal import Journal
from ftruntime.protocol.plan import Plan
from ftruntime.train.membership.environment import environment

from .orders import ELEMENTS, Orders

# Duration of forward and backward: long enough for all to apply the previous round before a rank dies.
FORWARD_S = 0.1


class Numbers:
    """A toy model (``ftruntime.driver.Trainee``) with ``ELEMENTS`` float32 parameters per gradient bucket."""

    dtype = "float32"

    def __init__(self, buckets: int) -> None:
        self.params = np.zeros((buckets, ELEMENTS), np.float32)

    def state(self) -> Sequence[memoryview]:
        """The parameters, as bytes."""
        return [self.params.reshape(-1).view(np.uint8).data]

    def names(self) -> Sequence[str]:
        """The names of the parts of ``state``."""
        return ["parameters"]

    def gradient(self, bucket: int, samples: Sequence[Any]) -> Any:
        """Return the gradient summed over ``samples``. Each pulls the parameters towards its own target."""
        pull = np.float32(sum(stream + 3 * index for stream, index in samples))
        return self.params[bucket] * np.float32(len(samples)) - pull

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        """Take one step of gradient descent with the all-reduced gradients ``sums``."""
        for bucket, total in enumerate(sums):
            rate = np.float32(0.1 * plan.lr_factor / plan.divisor)
            self.params[bucket] -= rate * np.asarray(total).view(np.float32)

    def installed(self) -> None:
        """Do nothing after a state is loaded, since this model derives nothing from its parameters."""

    def warm_up(self) -> None:
        """Do nothing, since this model needs no warm-up."""


def _die(journal_path: Path, injector: Injector, fault: Written) -> None:
    """Note the fault for the checker, and end this process."""
    journal = Journal(journal_path.with_suffix(".fault.log"))
    journal(["fault", time.monotonic(), {"kind": "crash", "rank": list(injector.address())}])
    journal.close()
    if fault.kind == "replica_lost_for_ever":
        os._exit(FOR_GOOD)  # the launcher does not restart the replica
    injector.crash()


def main(file: Path) -> None:
    """Train as one rank until the last step, or until a scheduled fault kills this process."""
    orders = msgspec.json.decode(file.read_bytes(), type=Orders)
    model = Numbers(len(orders.config.ftar.buckets))
    me = environment()
    assert me.journals is not None, "ftruntime.launch names a folder"
    journal = me.journals / f"{me.replica}-{me.position}-{me.life}.log"
    settings = Settings(
        orders.config,
        me.replica,
        me.position,
        me.life,
        me.store,
        me.token,
        me.interface,
        journal=journal,
        audit=True,
    )
    driver = StrikingDriver(settings, model)
    effects = dict.fromkeys(("crash", "replica_lost_for_ever"), partial(_die, journal))
    driver.arm(Injector(orders.faults, file.parent, lambda: driver.address, effects))
    driver.start(orders.steps)
    for work in driver.worker.works():
        time.sleep(FORWARD_S)
        samples = list(sample_ids(work.ranges))
        for bucket, block in enumerate(work.grads):
            block.view(np.float32)[:] = model.gradient(bucket, samples)
            work.ready(bucket)
    driver.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
