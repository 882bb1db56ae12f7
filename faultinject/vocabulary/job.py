"""Events in the life of a whole job: submissions, notices, storage outages, nodes and an operator's actions.

They involve a scheduler, real files or the training script, which the emulator does not have. Only
``fthsdp crashtest`` injects all of them, and ``fthsdp run`` some.
"""

from typing import Literal

from ..shape import Rank
from .base import Fault


class AllReplicasCrash(Fault, frozen=True, kw_only=True, tag="all_replicas_crash"):
    """Every process that trains is killed at once. The launcher and the store survive."""


class AllReplicasRaise(Fault, frozen=True, kw_only=True, tag="all_replicas_raise"):
    """The training loop of every replica raises an exception once. No committed step may be lost."""


class StepAlwaysFails(Fault, frozen=True, kw_only=True, tag="step_always_fails"):
    """Every step raises an exception until the job has ended, saved, and is submitted again."""


class LauncherKilled(Fault, frozen=True, kw_only=True, tag="launcher_killed"):
    """The process that the scheduler started is killed, and the job is submitted again."""


class JobKilled(Fault, frozen=True, kw_only=True, tag="job_killed"):
    """Every process of the job is killed at once, and the job is submitted again.

    folder: the folder of the next submission. It is the ``same`` one, the old one ``moved`` elsewhere, or a
        new one with ``checkpoints_only``. With ``begin_with``, a new job starts from the old folder's
        checkpoints, and the old folder is deleted at the next fault. With ``unmounted``, the checkpoints'
        volume appears only after the job has started. With ``url``, a URL is first given as the folder, and
        must be refused
    operation: at the point ``checkpoint.save``, the job is killed just before this file operation of the
        step. Each process counts from 1. The default is the first operation that writes a checkpoint
    """

    folder: Literal["same", "moved", "checkpoints_only", "begin_with", "unmounted", "url"] = "same"
    operation: int = 0


class Notice(Fault, frozen=True, kw_only=True, tag="notice"):
    """The scheduler sends SIGTERM, kills the job after ``seconds``, and submits it again."""

    seconds: float = 60.0


class SecondSubmission(Fault, frozen=True, kw_only=True, tag="second_submission"):
    """The job is submitted a second time while it runs. The second submission must not train."""


class SecondJob(Fault, frozen=True, kw_only=True, tag="second_job"):
    """The same script runs as another job, with this job's folder of checkpoints. Neither may take or delete
    a checkpoint of the other."""


class ForeignFiles(Fault, frozen=True, kw_only=True, tag="foreign_files"):
    """An operator puts an export and a backup beside the checkpoints. The job must leave them alone."""


class KeysExpired(Fault, frozen=True, kw_only=True, tag="keys_expired"):
    """The job's credentials for the object store expire, and new ones are written to their file."""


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


class BadNode(Fault, frozen=True, kw_only=True, tag="bad_node"):
    """The rank dies, and fails at each later start on its node with a hardware error. The operator adds a
    node, or on one machine repairs it and revives the replica.

    symptom: with ``hang``, each life on that node hangs in its first step instead, and only a spare helps
    """

    rank: Rank
    symptom: Literal["uncorrectable_ecc", "hang"] = "uncorrectable_ecc"


class NodeLost(Fault, frozen=True, kw_only=True, tag="node_lost"):
    """The ``fthsdp node`` that runs the rank is killed, and a new one joins."""

    rank: Rank


class Order(Fault, frozen=True, kw_only=True, tag="order"):
    """An operator steers the job with ``fthsdp tell``, when ``replica`` reaches the onset.

    order: ``save`` a milestone; let the replica ``leave``; ``go_back`` to the newest checkpoint; ``stop`` the
        job and launch it again; or stop it, ``skip`` the samples of its last step, and go back before them
    """

    replica: int
    order: Literal["save", "leave", "go_back", "stop", "skip"]


class LivePage(Fault, frozen=True, kw_only=True, tag="live_page"):
    """An operator opens the live page of the status. It must not show a dead job as running."""
