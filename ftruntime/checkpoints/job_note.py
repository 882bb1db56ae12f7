"""The records by which stored jobs are told apart. ``jobs.py`` reads and writes them."""

import enum
import time
from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from ftruntime.protocol.description import LAYOUT, SYSTEM_SEED, Program, differing
from ftruntime.protocol.proof import Result

from .catalogue import checksum_of

# Names in a ``Description``.
ARGUMENTS: Final = "the arguments"
NAME: Final = "the name"
TASK: Final = "the task"  # of srun
RANKS: Final = "the number of ranks"
VARIABLE: Final = "the variable"  # of the environment
WEIGHTS: Final = "the initial weights"
SEED: Final = "the seed"
OUTPUT_DIR: Final = "output_dir"
EXPORT: Final = "resume_from_checkpoint"
UNSTEADY: Final = "the schedule's repeatability"  # a setting if it has none, as when it reads the clock
DAY_S: Final = 86_400
MOST_EARLIER: Final = (
    64  # stages or attempts of one job; a date in its arguments makes a stage of each requeue
)


def latest[T](history: Iterable[T]) -> tuple[T, ...]:
    """Return what a note keeps of the stages or attempts that a job has had."""
    return tuple(history)[-MOST_EARLIER:]


class Description(msgspec.Struct, frozen=True):
    """Describes the experiment of a job without a launcher. A name that only one of two has is ignored.

    command:   the arguments, ``job=`` and srun's task
    settings:  what the Trainer is given, such as the optimizer's options
    values:    digests of the shapes and of some samples
    hints:     the seed, an adapter's folders, and digests of the environment variables that the source names
    weights:   a digest of a seeded script's initial weights, by one of the libraries that have made them
    files:     for each source file, digests of its bytes and of its code; None up to format 5

    Formats up to 5 also have the other fields, and further names, from a tracer of the script.
    """

    command: dict[str, str] = {}
    settings: dict[str, str] = {}
    hints: dict[str, str] = {}
    values: dict[str, str] = {}
    weights: dict[str, str] = {}
    files: dict[str, str] | None = None
    source: str | msgspec.UnsetType = msgspec.UNSET
    may_repeat: bool | msgspec.UnsetType = msgspec.UNSET
    is_testable: bool | msgspec.UnsetType = msgspec.UNSET
    is_unread: bool | msgspec.UnsetType = msgspec.UNSET
    is_looped: bool | msgspec.UnsetType = msgspec.UNSET
    is_in_loop: bool | msgspec.UnsetType = msgspec.UNSET


def described(
    start: Description, script: Mapping[str, str], program: Program | None, ranks: int
) -> Description:
    """Return ``start`` with what a Trainer is given: ``Run.script`` and ``Run.program``."""
    # A later start may extend the job, and the script's own state may begin with the time or a random name.
    schedulers = script.get("the scheduler", "").split()
    names = [name for name in script if "." not in name or name.partition(".")[0] in schedulers]
    names = [name for name in names if not (UNSTEADY in script and name.startswith("lr at step"))]
    settings = {name: script[name] for name in names if name not in (LAYOUT, "epochs")} | {RANKS: str(ranks)}
    own = msgspec.structs.replace(start, settings=settings)
    if program is None:
        return own
    shapes = sorted(text for text in program.tensors.values() if "[" in text)
    values = {f"the tensors on {ranks} ranks": checksum_of(repr(shapes).encode())} | program.data
    if program.seed >= SYSTEM_SEED or abs(program.seed - time.time()) < DAY_S:  # nobody has chosen it
        return msgspec.structs.replace(own, values=values)
    # One job makes the same weights again only with the same layout and libraries.
    made = checksum_of(repr((ranks, sorted(program.versions.items()))).encode())
    weights = {made: program.weights} if program.weights else {}
    return msgspec.structs.replace(
        own, values=values, hints=own.hints | {SEED: str(program.seed)}, weights=weights
    )


class HookEffect(enum.IntEnum):
    """What a job's update hooks have changed. No gradient shows whether a restart's hooks do the same."""

    NONE = 0
    STATE = 1  # only tensors in ``state=``, such as an average
    MODEL = 2  # weights, gradients, or options of the optimizer


class RecordedStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """A gradient that a job has computed (``admission/_repeated_step.py``). Its weights are in a ``folder``,
    where the ranks share them if each file ``has_table``, or up to format 5 in a ``checkpoint``."""

    gradient: Result
    hooks: HookEffect
    checkpoint: str = ""
    folder: str = ""
    has_table: bool = False


class JobNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says how a job was last started. It is stored as ``job-ID.json`` beside the job's checkpoints.

    A launcher fills ``host`` to ``variables``, with checksums for what may hold secrets, and ``stages``, the
    commands that have run the job before. Other jobs have:

    attempts:  for each Slurm job or torchrun agent that has run the job, its last attempt to do so
    process:   names the process that has made the job. One that continues it takes that name over
    loop:      whether the training loop has ``ended``, and was then ``followed`` by another Trainer
    key:       ``Job.key``; "" for a job of release 0.4, which derives it from its initial state
    exported:  the last step that a framework has saved in its own format, into ``folder``
    number:    how many jobs that process had made before
    step:      one that a restart repeats if the loop has ended, also by ``break``
    offered:   what a refusal has noted, up to format 5
    parent:    the checkpoint from which FTHSDP_BEGIN_WITH has made it begin
    left:      how the script has left the training loop early
    replaces:  the id of a job of the same experiment that no start takes any more
    array_task:  its index in a Slurm array
    goes_on:     whether it is not the first job of its process, and has begun its loop
    """

    host: str = ""
    folder: str = ""
    place: str = ""
    command: str = ""
    variables: tuple[tuple[str, str], ...] = ()
    attempts: dict[str, str] = {}
    description: Description = Description()
    process: str = ""
    loop: Literal["open", "ended", "followed"] = "open"
    key: str = ""
    exported: int = 0
    started_unix_s: float = 0.0
    number: int = 0
    step: RecordedStep | None = None
    offered: int | None = None
    parent: str = ""
    left: Literal["", "break", "error"] = ""
    replaces: str = ""
    stages: tuple[str, ...] = ()
    array_task: str = ""
    goes_on: bool = False

    @property
    def stage(self) -> str:
        """Names the command of a launch with its variables."""
        return " ".join([self.command, *map("=".join, sorted(self.variables))])

    def after(self, former: JobNote) -> JobNote:
        """Return this note of a launch that continues ``former``. A new pod may run any of its stages."""
        stages = dict.fromkeys([*former.stages, *self.stages, former.stage])
        return replace(self, stages=latest(one for one in stages if one != self.stage))

    def has_variables_of(self, other: JobNote) -> bool:
        return not differing(dict(self.variables), dict(other.variables))

    def has_home_of(self, other: JobNote) -> bool:
        """Whether both were launched in one folder. Containers on one host may have the same paths, so the
        environment variables must match too."""
        return (self.host, self.folder) == (other.host, other.folder) and self.has_variables_of(other)

    def shares(self, other: JobNote, *names: str) -> bool:
        """Whether the commands agree in all of ``names``."""
        return set(names).isdisjoint(differing(self.description.command, other.description.command))


class Saved(NamedTuple):
    """A state from which a job can go on. They sort from the oldest to the newest: a later phase or run may
    have lower steps. A run that is not known to have begun comes first, since it may have failed to."""

    has_begun: bool
    phase: int
    run: int
    step: int
    path: str


class StoredJob(NamedTuple):
    """What ``place`` holds under one job's id.

    links:           names that it shares with the ids that it continues, or that continue it
    folder_is_gone:  whether this host sees that the folder in ``note`` no longer holds the job
    stopped_at:      the step at which its script has ended its newest run with ``job.stop()``, or 0
    name:            the ``job`` in the settings of its newest run, or ""
    attempts:        the ``Run.attempts`` of that run
    is_alive:        whether a process without a launcher trains it now
    is_old:          whether its note is of a release up to 0.11
    """

    id: str
    place: str = ""
    note: JobNote = JobNote()
    saved: tuple[Saved, ...] = ()
    links: frozenset[str] = frozenset()
    folder_is_gone: bool = False
    stopped_at: int = 0
    name: str = ""
    attempts: dict[str, str] = {}  # noqa: RUF012
    is_alive: bool = False
    is_old: bool = False
