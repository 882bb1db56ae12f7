"""Defines the settings that a crash test passes to a job's processes, and the log entries that they write.

Both travel through files in the folder of one run, and only the release that wrote them reads them. All
processes append to one log, so its order is the order in which things happened.

The job's Python may lack fthsdp, so this file and the probe need only Python 3.10, torch 2.6 and NumPy.
"""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

SETTINGS_VARIABLE: Final = "FTHSDP_CRASHTEST"  # holds the path of the submission's ProbeSettings
LOG: Final = "records.jsonl"
ENOUGH: Final = "enough"  # this file appears when the job has trained the steps that are tested
READ_FAILED: Final = "read-failed"  # this one when a Trainer could not restore a checkpoint
HOLD: Final = "hold"  # while this file exists an operator is at work, and the job's steps wait for that
REPAIRED: Final = "repaired"  # this one appears when the operator has removed what keeps a replica away
RETURNED: Final = "returned"  # a replica touches this one when it has started
AWAITED_STEPS: Final = 8  # that a Trainer slows down while a replica is away
SKETCH: Final = 8  # numbers in the sketch of a tensor
RESTORED: Final = "restore.done"  # the point at which a job has loaded its checkpoint
SAVING: Final = "checkpoint.save"  # the point before each file operation of a save
SAVED: Final = "checkpoint.saved"
AFTER_LOOP: Final = 1 << 62  # in place of the step of an export
TORCH_GENERATOR: Final = "torch's random generator"

Range: TypeAlias = tuple[int, int, int]  # stream, start and count of samples in the ledger


@dataclass(frozen=True, kw_only=True)
class ProbeSettings:
    """Settings of the probes in one submission of a job.

    folder:     the run's folder; it holds the log, and a marker for each fault that has struck
    work:       the scratch copy of the user's folder, in which the job runs
    faults:     the faults to inject, as they are written in a schedule
    steps:      the number of steps after which the job is stopped
    aligned:    shuffle and seed in a fixed way, so that two different scripts can be compared
    seed:       the seed of the global random generators; a script's own seeds override it
    saved_step: the number of updates in the newest checkpoint of a job without a Trainer
    known:      maps a digest of a rank's weights to the step that began with them in the undisturbed job
    warm_up:    the number of steps that the undisturbed job threw away before it began to train
    grouped:    optimizers that step once each count as one update, even with backward passes between them
    last_step:  the number of steps after which the undisturbed job ended by itself, or 0
    awaits_returns: a Trainer trains two steps without a replica that has died, and then waits for its start
    haste:      the factor by which a Trainer's timeouts are shortened
    """

    folder: str
    work: str
    submission: int
    faults: tuple[Any, ...]
    steps: int
    mock_gpu: str
    aligned: bool = False
    seed: int = 0
    saved_step: int = 0
    known: dict[str, int] = field(default_factory=dict)
    warm_up: int = 0
    grouped: bool = True
    last_step: int = 0
    awaits_returns: bool = False
    haste: float = 1.0


class Summary(NamedTuple):
    """A tensor or a value at one rank: a digest of it, and ``SKETCH`` random projections as float64 in hex.

    The mean of the ranks' sketches is the sketch of the whole tensor, however it is sharded. The distance
    between two sketches estimates the distance between the tensors.

    shown:  the value itself, if it is short
    exact:  it is a count, a text or the like, which rounding cannot change
    """

    digest: int
    sketch: str
    shown: str = ""
    exact: bool = False


@dataclass(kw_only=True)
class Record:
    """The base class of log records. Ranks that were started together share the id ``start``, and ``world``
    is the number of those ranks."""

    pid: int = 0
    submission: int = 0
    start: str = ""
    replica: int = 0
    position: int = 0
    world: int = 1


@dataclass(kw_only=True)
class Configured(Record):
    """Records that a process has created a fthsdp Trainer, and with which settings.

    launched:         whether the process runs under a launcher, and not as a job of its own
    hooks:            when the script's hooks run: "before" or "after" an update. The check of learning rates
                      needs this, because a hook may change the rates
    rounds_sums:      whether the Trainer's all-reduce rounds the gradients to 16 bits
    has_epochs:       whether its data is a dataset or a stream, and not made by a function
    """

    replicas: int
    ranks: int
    launched: bool
    constant_batch: bool
    stream_ends: tuple[int, ...]
    hooks: tuple[str, ...] = ()
    rounds_sums: bool = False
    on_cpu: bool = True
    has_epochs: bool = False


@dataclass(kw_only=True)
class Reached(Record):
    """Records that a process in a fault-free run has reached a point where a fault could be injected."""

    point: str
    step: int


@dataclass(kw_only=True)
class Attempt(Record):
    """Records that a Trainer starts computing gradients for the samples ``ranges``. ``base`` identifies the
    model state, and is "" if the gradients will be discarded.

    In any job, this record also means that the batches since the last update were discarded.
    """

    base: str
    ranges: tuple[Range, ...]
    number: int = 0  # counts the attempts of a Trainer's process


@dataclass(kw_only=True)
class Computed(Record):
    """Records the gradient buckets that a Trainer gave to the all-reduce in the attempt of that number."""

    buckets: list[Summary]
    attempt: int = 0


@dataclass(kw_only=True)
class FailedTrial(Record):
    """Records that an all-reduce has summed known values wrongly, so that the job has avoided it."""


@dataclass(kw_only=True)
class Raced(Record):
    """Records a race between two streams of a mock GPU."""

    text: str


@dataclass(kw_only=True)
class LeftOut(Record):
    """Records that the test does not cover a ``part`` of what the job runs on GPUs."""

    part: str


@dataclass(kw_only=True)
class Batch(Record):
    """Records that a batch was trained: a backward pass reached the output that ``module`` computed from it.
    ``backward`` and ``call`` are the serial numbers of the backward pass and of the forward call.

    rows:      a digest of the content of each sample
    gradient:  the norm of the gradient that has reached the call's output. It has the loss's scale
    has_own_unit: whether a Trainer has taken that scale from this rank's weight alone
    """

    backward: int
    call: int
    module: int
    rows: list[int]
    gradient: float = 0.0
    has_own_unit: bool = False


@dataclass(kw_only=True)
class Update(Record):
    """One update at one rank. All state is recorded as it was before the update.

    index:       counts the updates of this process; several optimizers each write a record with the same one
    step:        the job's own number for the step; -1 if only the weights can tell
    base, lineage: name the state before and after the update, if ``step`` is known
    shares:      the samples of each contributing replica, if a ledger assigns them
    optimizers:  those that step, numbered in the order of their creation
    rates:       for each parameter, the numeric settings of its optimizer group, such as ``lr``
    rate_factor: the factor by which a Trainer has multiplied ``lr`` for a batch that has shrunk
    buffers:     the trained models' buffers, as they were before the step's forward passes
    other:       frozen parameters, and the objects in a Trainer's state
    objects:     the ``state_dict`` of the script's untrained models and other objects, as "CLASS.KEY in PATH"
    unread:      the objects whose ``state_dict`` raised an error, or is not safe to call
    generators:  the global random generators and the script's own
    copies:      the script's tensors that have the shape of a parameter, by the path that leads to them
    sums:        the buckets that a Trainer has got from the all-reduce
    mean:        the actual and the expected norm of the gradients that the Trainer set from ``sums``
    after:       the state after the update, which a Trainer saves and gives to other replicas. Of any other
                 job, it has only the weights and the optimizer state
    epoch:       the epoch of a Trainer's step
    elastic:     a library such as torchft numbers the steps, and who trains a step varies between runs
    draws:       this process has drawn from torch's random generator while it trained
    coarse:      the job computes, sums or updates in 16 bits or fewer
    """

    index: int
    step: int = -1
    base: str = ""
    lineage: str = ""
    shares: dict[int, tuple[Range, ...]] = field(default_factory=dict)
    optimizers: list[int] = field(default_factory=list)
    weights: dict[str, Summary] = field(default_factory=dict)
    optimizer: dict[str, Summary] = field(default_factory=dict)
    buffers: dict[str, Summary] = field(default_factory=dict)
    other: dict[str, Summary] = field(default_factory=dict)
    objects: dict[str, Summary] = field(default_factory=dict)
    unread: list[str] = field(default_factory=list)
    generators: dict[str, Summary] = field(default_factory=dict)
    copies: dict[str, Summary] = field(default_factory=dict)
    gradients: dict[str, Summary] = field(default_factory=dict)
    rates: dict[str, dict[str, float]] = field(default_factory=dict)
    rate_factor: float = 1.0
    sums: list[Summary] = field(default_factory=list)
    mean: tuple[float, float] = (0.0, 0.0)
    after: Update | None = None
    epoch: int = 0
    elastic: bool = False
    draws: bool = False
    coarse: bool = False


@dataclass(kw_only=True)
class Ended(Record):
    """Records the final ``state`` of a Trainer's loop, after ``state.step`` updates."""

    state: Update


@dataclass(kw_only=True)
class WarmedUp(Record):
    """Records that the script has undone its first ``steps`` steps as a warm-up, and starts real training."""

    steps: int


@dataclass(kw_only=True)
class Operation(Record):
    """A process is about to change a file, in its ``number``-th file operation after ``step`` updates."""

    step: int
    number: int
    text: str


@dataclass(kw_only=True)
class Wrote(Record):
    """Records that the script begins to write a file of a checkpoint or an export.

    index:   the ``Update.index`` of the process's last update before the save
    step:    the number of updates that the checkpoint contains
    source:  the old path, if the file is created by a rename
    thread:  identifies the writing thread; 0 for the main thread
    """

    path: str
    index: int
    step: int = 0
    source: str = ""
    thread: int = 0
    has_optimizer: bool = False


@dataclass(kw_only=True)
class Exported(Record):
    """The script begins to write weights that are no checkpoint. ``weights`` summarises all their matrices,
    and is None if they cannot be compared. ``step`` counts a Trainer's updates, or is ``AFTER_LOOP``."""

    path: str
    weights: Summary | None = None
    step: int = 0


@dataclass(kw_only=True)
class Rested(Record):
    """Records that a thread or forked process that was writing a checkpoint has ended or become idle."""

    thread: int


@dataclass(kw_only=True)
class Read(Record):
    """Records that a job without a Trainer has opened a checkpoint file before training."""

    path: str


@dataclass(kw_only=True)
class Saved(Record):
    """Records that the consensus store lists a checkpoint taken after ``step`` updates."""

    step: int


@dataclass(kw_only=True)
class Struck(Record):
    """Records that the run's fault with the index ``fault`` was injected at ``point`` of ``step``."""

    fault: int
    point: str
    step: int


@dataclass(kw_only=True)
class ProbeFailed(Record):
    """A probe or a mock GPU has raised an exception in the job's process, and not to inject a fault."""

    text: str


def probe_settings() -> ProbeSettings | None:
    """Return the settings of the submission to which this process belongs, or None outside a crash test."""
    file = os.environ.get(SETTINGS_VARIABLE)
    return ProbeSettings(**json.loads(Path(file).read_bytes())) if file else None


def append(descriptor: int, record: Record) -> None:
    """Append a record in one write. The leading newline ends a record that a kill has cut short."""
    os.write(descriptor, f"\n{type(record).__name__} {json.dumps(record, default=vars)}".encode())


def weights_digest(update: Update) -> str:
    """Return one digest of all weights with which an update began at its rank."""
    return str(sum(summary.digest for summary in update.weights.values()))
