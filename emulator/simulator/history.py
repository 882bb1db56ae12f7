"""Describes a *history*, which is a job with its launches and their faults, and its outcome."""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct

from faultinject.vocabulary.kinds import AnyFault, JobFault

FORMAT: Final = 5

Script = Literal["driver", "trainer"]
Way = Literal["launcher", "nodes", "alone"]
Change = Literal["comment", "typo", "go_back", "skip", "checkpoints_only"]
Habit = Literal[
    "scheduler",
    "dropout",
    "buffers",
    "frozen",
    "unseeded",
    "teacher",
    "overlap",
    "second_pass",
    "scarce_memory",
    "late_metric",
    "late_buffers",
    "scaler",
    "accumulation",
    "epochs",
    "stream",
    "shards",
    "evaluation",
    "destroy",
    "thread",
    "exit",
    "upload",
]
WaitTrait = Literal["gil", "hook", "server", "storage"]
Seconds = Annotated[float, Meta(ge=0, le=3600)]
Size = Annotated[int, Meta(ge=1, le=4)]
Count = Annotated[int, Meta(ge=0, le=10_000)]


class Injection(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A fault, whose onset is a ``point`` or a time. Times count from the start of the launch.

    follows:  its onset counts only from the injection of the previous fault
    calls:    it comes so many system calls after its onset, which reaches moments that have no point
    wait:     ``hook`` moves an ``out_of_memory`` into a hook of the update, which changes no state. A
              ``hang`` or ``loader_stuck`` may wait there too, or with the ``gil``. The
              latter kind may wait for a ``server``, as all ranks and their restarts then do, which may
              also be the ``storage`` of the checkpoints
    """

    fault: AnyFault | JobFault
    follows: bool = False
    calls: Count = 0
    wait: tuple[WaitTrait, ...] = ()


class Launch(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One command of a user, which trains the job ``until`` a step.

    way:         ``fthsdp launch`` with local ranks or with nodes, or the script alone under a scheduler
    hosts:       the nodes of each replica; there are also ``spares``
    elastic:     the launcher gets ``--replicas 1:N``, and the last replica's nodes come late
    changes:     what the user does first
    requeues:    the command is repeated whenever a fault has ended it. Otherwise the next launch follows
    experiment:  launches with different numbers are different jobs, which share a folder of checkpoints
    is_trial:    without the launcher, it has the command and the Slurm job of the other trials of a sweep
    """

    until: Annotated[int, Meta(ge=1, le=2000)]
    way: Way = "launcher"
    replicas: Size = 1
    ranks: Size = 1
    hosts: Size = 1
    spares: Annotated[int, Meta(ge=0, le=4)] = 0
    elastic: bool = False
    changes: tuple[Change, ...] = ()
    requeues: bool = True
    experiment: Count = 0
    is_trial: bool = False
    faults: tuple[Injection, ...] = ()


class History(Struct, frozen=True, forbid_unknown_fields=True):
    """All that a simulation depends on.

    script:      a script with a Trainer, or one without torch that uses the driver
    seed:        fixes the delays of the operating system
    save_s:      how long a rank takes to write its part of a checkpoint
    settings:    those of ``JobConfig`` that differ from the defaults
    samples:     the size of the Trainer's data
    start_s:     how long a script takes to import and to build its model
    compile_s:   by how much the first step of a process is longer than the others
    fetch_s:     how long a rank takes to get a state from one replica, or from a checkpoint
    replay_s:    how long it takes to apply a step that it has not trained
    habits:      what the Trainer's script has beyond a model and an optimizer (``scripts/trainer.py``)
    calm_steps:  if fewer steps follow the last fault, the user launches the job again for so many
    has_bucket:  the hosts share no folder, and checkpoints are in an object store. A Trainer's launcher that
                 is killed, or is down for long, is replaced by one on a new host
    """

    script: Script
    launches: Annotated[tuple[Launch, ...], Meta(min_length=1)]
    seed: int = 0
    step_s: Seconds = 1.0
    save_s: Seconds = 0.0
    settings: dict[str, Any] = {}
    samples: Annotated[int, Meta(ge=1, le=100_000)] = 256
    format: int = FORMAT
    start_s: Seconds = 0.0
    compile_s: Seconds = 0.0
    fetch_s: Seconds = 0.0
    replay_s: Seconds = 0.0
    habits: tuple[Habit, ...] = ()
    calm_steps: Annotated[int, Meta(ge=0, le=2000)] = 0
    has_bucket: bool = False

    @property
    def has_ftar(self) -> bool:
        return bool(self.settings.get("ftar", {}).get("sums") == "ftar")

    @property
    def has_stream(self) -> bool:
        return "stream" in self.habits or "shards" in self.habits

    @property
    def epochs(self) -> int:
        """How often each sample is trained. The rows of a stream are other samples in each epoch."""
        return 3 if "epochs" in self.habits else 1


class Finding(Struct, frozen=True):
    """A broken promise. Findings with one ``label`` count as the same while a history is reduced."""

    label: str
    detail: str

    def __str__(self) -> str:
        return f"{self.label}: {self.detail}"


class Outcome(Struct, frozen=True):
    """The result of a simulation.

    injected:    the kinds of the faults whose onset was reached
    unexamined:  why ``fthsdp check`` did not judge the job, or "" if it did
    trace:       a checksum of all bytes and times, which a replay must repeat
    log:         what the processes printed, with the faults, steps and exits
    """

    findings: tuple[Finding, ...]
    injected: tuple[str, ...] = ()
    unexamined: str = ""
    virtual_s: float = 0.0
    trace: str = ""
    log: tuple[str, ...] = ()

    @property
    def labels(self) -> tuple[str, ...]:
        return tuple(sorted({finding.label for finding in self.findings}))


def dumps(history: History) -> str:
    """Return ``history`` as JSON, with a line for each launch and fault."""
    line = msgspec.json.format(msgspec.json.encode(history), indent=0).decode()
    for start, indent in (('{"until"', 1), ('{"fault"', 2), ('"seed"', 1), ('"start_s"', 1)):
        line = line.replace(f" {start}", start).replace(start, f"\n{' ' * indent}{start}")
    return line + "\n"
