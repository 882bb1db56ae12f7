"""Counts the commit, which is part of each step of a Trainer, and which a synchronous job does not have.

Goodput counts whole steps, as the status of a running job does. Systems can only be compared without it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from emulator.timing._commit import commit_seconds

from .compare import IN_MEMORY, SYNCHRONOUS, System
from .job import PlannedJob

MAX_COMMIT_SHARE: Final = 0.5  # of a step; a shorter step cannot have the usual model's commit


def commit_share(job: PlannedJob) -> float:
    """Return the share of the job's step that its commit takes."""
    return min(MAX_COMMIT_SHARE, commit_seconds(job.layout.replicas) / job.model.step_seconds)


def has_commit(system: System) -> bool:
    return system.name not in (SYNCHRONOUS, IN_MEMORY)


def with_commit(job: PlannedJob, system: System) -> System:
    """Return ``system`` with the time of its commits taken out of its training time."""
    share = system.effective * commit_share(job) if has_commit(system) else 0.0
    return msgspec.structs.replace(system, effective=system.effective - share, commit=share)
