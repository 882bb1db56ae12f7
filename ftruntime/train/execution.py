"""Connects a Trainer to its driver. A run on mock GPUs overrides this by setting ``Job.execution``."""

from collections.abc import Iterator
from pathlib import Path

from ftruntime.driver import Driver, Settings, Work
from ftruntime.protocol.config import JobConfig

from .checkpoints.dcp_storage import TorchShelf
from .feeds import Feed
from .loop.body import Body
from .membership.environment import Environment
from .model.layout import ReplicaLayout
from .state.trainee import TorchTrainee


class Execution:
    """Creates a rank's driver and passes its work to the loop. All ranks of a replica construct it together.

    audit:         whether to record data for ``fthsdp check`` even if the script does not ask for it
    resumes:       whether the job may continue with other settings (``resumption.py``)
    has_phases:    whether another Trainer may follow this one in the script
    scratch:       in a dry run, the folder for an adapter's output, so that the user's files stay as they are
    state_digest:  the hash of a mock state that a subclass gives the driver instead of the trainee's, or "".
                   If it is set, the trainee's own state is neither hashed nor saved
    """

    audit = False
    resumes = True
    has_phases = True
    scratch: Path | None = None
    state_digest = ""

    def __init__(self, me: Environment, trainee: TorchTrainee, config: JobConfig) -> None:
        self.me = me
        self.trainee = trainee
        self.config = config

    @classmethod
    def adapt(cls, trainee: TorchTrainee, config: JobConfig) -> JobConfig:
        """Return the configuration to run in place of the script's. All ranks of a replica call this
        together, before ``resumes`` is read."""
        return config

    def watch(self, body: Body, layout: ReplicaLayout, feed: Feed) -> None:
        """Learn how the loop is fed. All ranks of a replica call this together, before ``driver``."""

    def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
        return Driver(settings, self.trainee, shelf, self.trainee.place)

    def works(self, ordered: Iterator[Work]) -> Iterator[Work]:
        """Return the work items that the training loop computes. By default these are ``ordered`` unchanged:
        the warm-up, and then each step that the driver requests."""
        return ordered
