"""What connects a Trainer to its job. A rehearsal on mock GPUs puts a subclass in ``Trainer.execution``."""

from __future__ import annotations

from collections.abc import Iterator

from ftruntime.driver import Driver, Settings, Work
from ftruntime.protocol.config import JobConfig

from .checkpoints.dcp_storage import TorchShelf
from .membership.environment import Environment
from .state.trainee import TorchTrainee


class Execution:
    """All ranks of a replica make one together.

    audit:         audit the job even if the script does not ask for it
    state_digest:  names a state that the driver gets in place of the trainee's, which is then neither hashed
                   nor saved; "": it gets the trainee's
    """

    audit = False
    state_digest = ""

    def __init__(self, me: Environment, trainee: TorchTrainee, config: JobConfig) -> None:
        self.me, self.trainee, self.config = me, trainee, config

    def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
        return Driver(settings, self.trainee, shelf, self.trainee.place)

    def works(self, ordered: Iterator[Work]) -> Iterator[Work]:
        """What the body computes for the warm-up and for each work that the driver has ordered."""
        return ordered
