"""The file in a dry run's folder from which ``fthsdp validate`` takes the job's sizes."""

from pathlib import Path
from typing import Annotated

import msgspec

from ftruntime.system.files import read_bounded
from ftruntime.system.formats import checked_json

FILE = "planning.json"
FORMAT = 2  # 1 ends with ``step_high_seconds``


class ModelSize(msgspec.Struct, frozen=True):
    """The size of one replica's model, in which a value counts once however many ranks hold it.

    state_bytes:  of the weights, the optimizer's state and the buffers, which is the size of a checkpoint
    mesh:         the sizes of the replica's dimensions that have more than one rank
    """

    parameters: int
    trained_parameters: int
    state_bytes: int
    mesh: dict[str, int] = {}


class Seeking(msgspec.Struct, frozen=True):
    """What it takes to reach a position in a stream that has no state.

    seconds_per_step:  for a rank to read past its data of one step, on the dry run's machine
    epoch_steps:       the length of an epoch, if one has ended
    """

    seconds_per_step: float
    epoch_steps: int | None = None


class Pause(msgspec.Struct, frozen=True):
    """A ``job.pause()`` of the script: its period, if that is known, and the predicted time of its work."""

    every_steps: int | None
    seconds: float


class Caveat(msgspec.Struct, frozen=True):
    """A reason why the real job may do worse than the dry run. ``code`` names its kind."""

    code: str
    text: str


class Planning(msgspec.Struct, frozen=True, kw_only=True):
    """The memory sizes and step time from a run on mock GPUs. Sizes are in bytes, the maximum over ranks.

    problem:         why the figures must not be used, or empty
    timeout_factor:  by how much the timeouts in the job's configuration were lengthened
    step_seconds:    the predicted time of a step, if there is one; the next two fields bound its interval
    needed_bytes:    ``peak_bytes`` with the CUDA context and NCCL; ``growth_bytes`` is what each step adds
    host_needed_bytes:  what all ranks of the fullest host need, of its ``host_memory_bytes``
    steps:           the script's last step
    buckets:         of its gradients
    commit_seconds:  the part of the predicted step that is the commit
    stream:          None if the data can seek
    sharded_data:    whether it is ``Sharded``, so that a constant batch waits for each seek and each pause
    """

    format: int = FORMAT
    problem: str
    gpus_per_host: int
    memory_bytes: int
    peak_bytes: int
    state_bytes: int
    gradient_bytes: Annotated[int, msgspec.Meta(ge=1)]
    timeout_factor: Annotated[float, msgspec.Meta(gt=0)]
    step_seconds: float | None = None
    step_low_seconds: float | None = None
    step_high_seconds: float | None = None
    model: ModelSize | None = None
    needed_bytes: int | None = None
    growth_bytes: int = 0
    host_needed_bytes: int | None = None
    host_memory_bytes: int | None = None
    host_memory_is_given: bool = False
    steps: int | None = None
    buckets: int | None = None
    commit_seconds: float | None = None
    stream: Seeking | None = None
    sharded_data: bool = False
    pauses: list[Pause] = []
    warnings: list[Caveat] = []


def read_planning(folder: Path) -> Planning | None:
    """Return the folder's figures, if it has any. Raises ConfigError, OSError and msgspec's errors."""
    path = folder / FILE
    if not path.exists():
        return None
    return msgspec.json.decode(checked_json(read_bounded(path), FORMAT, path), type=Planning)
