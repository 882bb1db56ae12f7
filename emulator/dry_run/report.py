"""Defines the reports that a dry run's processes send to ``fthsdp run``. They go through a file, which that
command deletes at the end."""

import enum
import os
from functools import cache
from pathlib import Path
from typing import TypeAlias

import msgspec

from .planning import Caveat, ModelSize, Pause, Seeking

FILE = "reports"
SURVEY_S = 10.0  # for each process, to open other ranks' data shards before its first step


class Finding(msgspec.Struct, tag=True):
    """Reports a non-fatal problem that was found in the user's program."""

    rank: str
    text: str


class RankFailure(msgspec.Struct, tag="Failure"):
    """The error or exit status with which a rank ended."""

    rank: str
    text: str


class Stall(msgspec.Struct, tag=True):
    """Says why the job was ended for making no progress."""

    why: str


class Stopped(msgspec.Struct, tag=True):
    """Says that a signal from the user or a scheduler has told the job to end."""


class GpuUse(msgspec.Struct):
    """Says what one process has allocated on one of its host's GPUs.

    kept_bytes:    the most that it has reserved there since its first step, or without a step in all
    place, cause:  the line that has reserved the most, and why that may be the wrong GPU (``Machine.growth``)
    began_s, ended_s:  the life of the process, on the wall clock
    """

    rank: str
    local_rank: int
    host: str
    gpu: int
    peak_bytes: int
    reserved_bytes: int
    kept_bytes: int
    place: str
    cause: str
    began_s: float
    ended_s: float


class HostUse(msgspec.Struct):
    """Says how much host memory one process needs.

    peak_bytes:      at its fullest
    training_bytes:  at the end of a step
    growth_bytes:    what each step adds to its tensors
    """

    host: str
    local_rank: int
    peak_bytes: int
    training_bytes: int
    growth_bytes: int
    began_s: float
    ended_s: float


class Blame(enum.Enum):
    """Why a process has ended with an error. Under ``--steps`` it may be the ``SHORT_RUN``."""

    PROGRAM = "program"
    SHORT_RUN = "short run"
    OTHER_RANK = "other rank"


class Usage(msgspec.Struct, tag=True):
    """Reports a rank's use of its mock GPUs. ``peak_bytes`` is the peak memory of the fullest GPU.
    ``computed`` counts the operators that ran on the CPU, and ``skipped`` those that produced only shapes."""

    rank: str
    peak_bytes: int
    capacity_bytes: int
    computed: int
    skipped: int
    reserved_bytes: dict[str, int] = {}  # the peak on each GPU that the process used
    peak_by_purpose: dict[str, int] = {}
    communicators: int = 0  # of NCCL
    refused_bytes: int = 0  # what the tensors would have needed at a failed allocation that no step followed
    memory_errors: int = 0
    retries: int = 0  # how often the allocator has emptied its cache to make room
    unlimited: bool = False  # whether this run was to measure the need beyond the GPU's memory
    steps: int = 0
    covered: str = ""  # what has run, if ``--steps`` has ended the program
    last_step: int | None = None  # of the real job, if ``--steps`` has ended a Trainer that knows it
    growth_bytes: int = 0  # with each step
    shapes_differ: bool = False
    crashed: bool = False
    blame: Blame | None = None
    late_error: str = ""  # with which the code after the loop has ended, if ``--steps`` has cut that loop
    mock_error: str = ""  # the exception that ended the process, if the mock is to blame
    gpus: list[GpuUse] = []
    host: HostUse | None = None
    sharing: str = ""  # if this is the sum of the ranks that share a GPU: who they are, and the cause
    disturbed_steps: int = 0  # left out of the predicted step
    usual_bytes: int = 0  # the peak outside the steps that a fault has changed


class Optimizing(msgspec.Struct, tag=True):
    """Says that a process has made its first optimizer, or that it ``has_stepped`` one."""

    has_stepped: bool


class Job(msgspec.Struct, tag=True):
    """What a Trainer's job is like, as in ``Planning``. It comes once, and a ``Seen`` adds to it."""

    model: ModelSize
    steps: int | None
    buckets: int
    commit_seconds: float


class Seen(msgspec.Struct, tag=True):
    """Has one thing that a rank has seen of the job, and that a forecast must know."""

    stream: Seeking | None = None
    sharded_data: bool = False
    pause: Pause | None = None
    warning: Caveat | None = None
    asked_every: int = 0  # the script has called ``step.due`` with this period
    due_every: int = 0  # and that was true


class RealPart(msgspec.Struct, tag=True):
    """Reports a component of the runtime that was not mocked, and so ran as it would on a cluster."""

    part: str


class Substitute(msgspec.Struct, tag=True):
    """A part of the job that did not run as it would on a GPU, and what ran instead."""

    part: str
    instead: str


EXTENDED = Substitute("the last step", "moved, so that each replica trained after the faults")


class Sizes(msgspec.Struct, tag=True):
    """The sizes of the gradients and the state at one rank of a Trainer."""

    gradient_bytes: int
    state_bytes: int
    is_tracked: bool  # whether tracked elements stood for the gradients or for tensors of the state


class Unexamined(msgspec.Struct, tag=True):
    """Names a tensor of the state whose changes the mock could not follow: its loss would not show."""

    tensor: str


class Unfold(msgspec.Struct, tag=True):
    """Requests real processes for ``ranks``, because the program sends to them or receives from them."""

    ranks: list[int]


class OpenedShards(msgspec.Struct, tag=True):
    """Has a hash of the first batch of each shard that process ``index`` has opened, of ``shards`` in all."""

    index: int
    shards: int
    firsts: dict[int, str]


Report: TypeAlias = (
    Finding | RankFailure | Stall | Stopped | Usage | Sizes | RealPart | Substitute | Unfold | Unexamined
    | OpenedShards | Optimizing | Job | Seen
)  # fmt: skip


def own_rank() -> str:
    rank = os.environ.get("RANK") or os.environ.get("LOCAL_RANK", "0")  # Lightning sets only the latter
    return "/".join(filter(None, (os.environ.get("FTHSDP_REPLICA"), rank)))


def own_host() -> str:
    return "/".join(filter(None, (os.environ.get("FTHSDP_REPLICA"), os.environ.get("GROUP_RANK", "0"))))


def append_line(file: Path, content: object) -> None:
    """Append ``content`` to a file as a line of JSON. It takes one write, since all processes share the
    file."""
    with file.open("ab", buffering=0) as lines:
        lines.write(msgspec.json.encode(content) + b"\n")


def report(folder: Path, content: Report) -> None:
    append_line(folder / FILE, content)


@cache
def note_optimizer(folder: Path, *, has_stepped: bool) -> None:
    report(folder, Optimizing(has_stepped))


def read_reports(folder: Path) -> list[Report]:
    file = folder / FILE
    return msgspec.json.Decoder(Report).decode_lines(file.read_bytes() if file.exists() else b"")


def take_reports(folder: Path) -> list[Report]:
    reports = read_reports(folder)
    (folder / FILE).unlink(missing_ok=True)
    return reports


def rank_name(rank: str) -> str:
    """Return a report's ``rank``, which is "1/0" or without replicas "0", in words."""
    replica, _, position = rank.rpartition("/")
    return f"rank {position} of replica {replica}" if replica else f"rank {position}"
