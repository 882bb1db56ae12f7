"""What the crash test tells the processes of a job, and what they record for it.

Both travel through files in the folder of one run, and only the release that wrote them reads them. All
processes append to one log, so its order is the order in which things happened.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter, defaultdict
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from emulator.rehearsal.faults import NETWORK_KINDS, STORE_KINDS
from faultinject import AnyFault, kind_of
from faultinject.vocabulary import JobFault

SETTINGS_VARIABLE: Final = "FTHSDP_CRASHTEST"  # holds the path of the submission's ProbeSettings
LOG: Final = "records.jsonl"
ENOUGH: Final = "enough"  # this file appears when the job has trained the steps that are tested
READ_FAILED: Final = "read-failed"  # this one when a Trainer could not restore a checkpoint
HOLD: Final = "hold"  # while this file exists an operator is at work, and the job's steps wait for that
REPAIRED: Final = "repaired"  # this one appears when the operator has dealt with a bad node
START: Final = "launcher.start"  # the point at which a rank's process begins
SKETCH: Final = 8  # numbers in the sketch of a tensor

TestFault: TypeAlias = AnyFault | JobFault
Range: TypeAlias = tuple[int, int, int]  # stream, start and count of samples in the ledger


class ProbeSettings(msgspec.Struct, frozen=True):
    """Settings of the probes in one submission of a job.

    folder:    of the run; it holds the log, and a marker for each fault that has struck
    work:      the scratch copy of the user's folder, in which the job runs
    writable:  folders in which the job may change files
    steps:     the job is stopped before it trains more
    known:     maps a digest of a rank's weights to the step that began with them in the undisturbed job
    aligned:   read data in order and seed from its content, so that two different scripts can be compared
    """

    folder: str
    work: str
    writable: tuple[str, ...]
    submission: int
    faults: tuple[TestFault, ...]
    steps: int
    known: dict[int, int]
    mock_gpu: str
    aligned: bool


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """A tensor at one rank: a digest of its bytes, and ``SKETCH`` random projections as float64.

    The mean of the ranks' sketches is the sketch of the whole tensor, however it is sharded. The distance
    between two sketches estimates the distance between the tensors.
    """

    digest: int
    sketch: bytes


class Record(msgspec.Struct, tag=True, kw_only=True, omit_defaults=True):
    """The base of all records. ``start`` is equal in the ``world`` ranks that were started together."""

    pid: int = 0
    submission: int = 0
    start: str = ""
    replica: int = 0
    position: int = 0
    world: int = 1


class Configured(Record, kw_only=True):
    """A process has made a fthsdp Trainer.

    launched:         it runs under a launcher, and not as a job of its own
    seeds_by_lineage: its random numbers depend on the failures that came before, as with a ``source``
    """

    replicas: int
    ranks: int
    launched: bool
    seeds_by_lineage: bool
    constant_batch: bool
    stream_ends: tuple[int, ...]


class Reached(Record, kw_only=True):
    """An undisturbed process has reached a fault point."""

    point: str
    step: int


class Attempt(Record, kw_only=True):
    """A Trainer begins the gradient of ``ranges`` on the state ``base``; "" if it will be thrown away.

    Any job has thrown away the batches since its last update if it records this.
    """

    base: str
    ranges: tuple[Range, ...]


class Batch(Record, kw_only=True):
    """Backward pass number ``backward`` has reached forward call number ``call``, made on ``module``.

    ``rows`` has a digest of the content of each sample.
    """

    backward: int
    call: int
    module: int
    rows: list[int]


class Update(Record, kw_only=True):
    """One update at one rank. All state is recorded as it was before the update.

    index:     counts the updates of this process; several optimizers each write a record with the same one
    step:      the job's own number for the step; -1 if only the weights can tell
    base, lineage: name the state before and after the update, if ``step`` is known
    shares:    the samples of each contributing replica, if a ledger assigns them
    rates:     the numbers in the optimizer's group of each parameter
    other:     buffers, untrained models, and the objects in a Trainer's state
    copies:    the script's tensors that have the shape of a parameter, by the path that leads to them
    elastic:   a library other than fthsdp numbers the steps, and lets other replicas train in each run
    random:    a digest of torch's random generator at the first forward pass; for a Trainer, 1 if a
               body has drawn from it
    coarse:    the job computes in 16 bits or fewer
    """

    index: int
    step: int = -1
    base: str = ""
    lineage: str = ""
    shares: dict[int, tuple[Range, ...]] = {}
    weights: dict[str, Summary] = {}
    optimizer: dict[str, Summary] = {}
    other: dict[str, Summary] = {}
    copies: dict[str, Summary] = {}
    gradients: dict[str, Summary] = {}
    rates: dict[str, dict[str, float]] = {}
    elastic: bool = False
    random: int = 0
    coarse: bool = False


class Wrote(Record, kw_only=True):
    """A job without a Trainer begins to write a file of a checkpoint, after its update number ``index``."""

    path: str
    index: int
    in_background: bool
    has_optimizer: bool = False


class Read(Record, kw_only=True):
    """A restarted job without a Trainer opens a file of a checkpoint, before its first update."""

    path: str


class Saved(Record, kw_only=True):
    """The store lists a checkpoint that holds ``step`` updates."""

    step: int


class Struck(Record, kw_only=True):
    """The fault with this index has begun."""

    fault: int
    point: str
    step: int


class Refused(Record, kw_only=True):
    """The job has tried to change a file outside the scratch folder."""

    path: str


AnyRecord: TypeAlias = (
    Configured | Reached | Attempt | Batch | Update | Wrote | Read | Saved | Struck | Refused
)


def is_for_driver(fault: TestFault) -> bool:
    """Return whether a Trainer's driver injects the fault, as it does in a rehearsal."""
    return kind_of(fault) in (*NETWORK_KINDS, *STORE_KINDS)


def probe_settings() -> ProbeSettings | None:
    """Return the settings of the submission to which this process belongs, or None outside a crash test."""
    file = os.environ.get(SETTINGS_VARIABLE)
    return msgspec.json.decode(Path(file).read_bytes(), type=ProbeSettings) if file else None


def append(descriptor: int, record: Record) -> None:
    """Append a record in one write. The leading newline ends a record that a kill has cut short."""
    os.write(descriptor, b"\n" + msgspec.json.encode(record))


def read_records(folder: Path) -> list[AnyRecord]:
    """Read the log of the run in ``folder``, without the records that a kill has cut short."""
    decoder = msgspec.json.Decoder(AnyRecord)
    records = []
    for line in (folder / LOG).read_bytes().splitlines():
        with contextlib.suppress(msgspec.DecodeError):
            records.append(decoder.decode(line))
    _tell_restarts_apart(records)
    return records


def _tell_restarts_apart(records: list[AnyRecord]) -> None:
    """Give a new ``start`` to processes that a job has restarted itself, as a shell's loop does."""
    restarts: Counter[str] = Counter()
    pids: dict[str, dict[int, int]] = defaultdict(dict)  # of the latest start, by position
    for record in records:
        start = record.start
        if isinstance(record, Update) and not record.shares:
            if pids[start].setdefault(record.position, record.pid) != record.pid:
                restarts[start] += 1
                pids[start] = {record.position: record.pid}
        record.start += "+" * restarts[start]


def weights_digest(update: Update) -> int:
    """Return one digest of all weights with which an update began at its rank."""
    return sum(summary.digest for summary in update.weights.values()) % 2**63
