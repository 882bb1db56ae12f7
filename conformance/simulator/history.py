"""Describes a *history*, which is a job with its launches and their faults, and its outcome."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct

from faultinject.vocabulary.kinds import AnyFault, JobFault

FORMAT: Final = 1

Script = Literal["driver", "trainer"]
Way = Literal["launcher", "nodes", "alone"]
Change = Literal["comment", "typo", "go_back", "skip", "checkpoints_only"]
Seconds = Annotated[float, Meta(ge=0, le=3600)]
Size = Annotated[int, Meta(ge=1, le=4)]
Count = Annotated[int, Meta(ge=0, le=10_000)]


class Injection(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A fault, whose onset is a ``point`` or a time. Times count from the start of the launch.

    follows:  its onset counts only from the injection of the previous fault
    calls:    it comes so many system calls after its onset, which reaches moments that have no point
    """

    fault: AnyFault | JobFault
    follows: bool = False
    calls: Count = 0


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

    script:    a script with a Trainer, or one without torch that uses the driver
    seed:      fixes the delays of the operating system
    save_s:    how long a rank takes to write its part of a checkpoint
    settings:  those of ``JobConfig`` that differ from the defaults
    samples:   the size of the Trainer's data, which it trains for one epoch at most
    """

    script: Script
    launches: Annotated[tuple[Launch, ...], Meta(min_length=1)]
    seed: int = 0
    step_s: Seconds = 1.0
    save_s: Seconds = 0.0
    settings: dict[str, Any] = {}
    samples: Annotated[int, Meta(ge=1, le=100_000)] = 256
    format: int = FORMAT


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
    for start, indent in (('{"until"', 1), ('{"fault"', 2), ('"seed"', 1)):
        line = line.replace(f" {start}", start).replace(start, f"\n{' ' * indent}{start}")
    return line + "\n"
