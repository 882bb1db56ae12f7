"""Events in the life of a whole job: submissions, notices, storage outages and evaluations.

They involve a scheduler, real files or the training script, which the emulator does not have. Only
``fthsdp crashtest`` injects them.
"""

from __future__ import annotations

from typing import Literal

from .base import Fault


class AllReplicasCrash(Fault, frozen=True, kw_only=True, tag="all_replicas_crash"):
    """Every process that trains is killed at once. The launcher and the store survive."""


class LauncherKilled(Fault, frozen=True, kw_only=True, tag="launcher_killed"):
    """The process that the scheduler started is killed, and the job is submitted again."""


class JobKilled(Fault, frozen=True, kw_only=True, tag="job_killed"):
    """Every process of the job is killed at once, and the job is submitted again.

    folder: what the next submission gets: the ``same`` folder, the folder ``moved`` elsewhere, a new one with
        ``checkpoints_only``, or a new one that is to ``begin_with`` the old one's checkpoints. The old
        one is then deleted at the next fault
    """

    folder: Literal["same", "moved", "checkpoints_only", "begin_with"] = "same"


class Notice(Fault, frozen=True, kw_only=True, tag="notice"):
    """The scheduler sends SIGTERM, kills the job after ``seconds``, and submits it again."""

    seconds: float = 60.0


class SecondSubmission(Fault, frozen=True, kw_only=True, tag="second_submission"):
    """The job is submitted a second time while it runs. The second submission must not train."""


class CheckpointUnreadable(Fault, frozen=True, kw_only=True, tag="checkpoint_unreadable"):
    """Reads of checkpoints fail with an I/O error, at one replica or by default at all."""

    replica: int | None = None
    duration: float


class DiskSlow(Fault, frozen=True, kw_only=True, tag="disk_slow"):
    """Each file of a checkpoint takes ``seconds`` longer to write."""

    seconds: float
    duration: float


class Evaluation(Fault, frozen=True, kw_only=True, tag="evaluation"):
    """The replica spends ``duration`` inside ``job.pause()``, as it would for an evaluation."""

    replica: int
    duration: float
