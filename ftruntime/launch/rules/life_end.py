"""Describes how a life of a replica has ended, and names the causes that the restart policy tells apart.

cause       when                                        uses up
----------  ------------------------------------------  ------------------------------------------
JOB_ENDS    the whole job was told to end               nothing
PLANNED     the replica grows, or begins a phase        nothing
PREEMPTED   it was asked to leave, or has lost a host   ``max_restarts``, only without a Trainer
STALLED     it was ended early (``stalls.py``)          nothing
EXTERNAL    a GPU broke, or a Trainer died of SIGTERM   ``tries`` at its first start, and for the
                                                        GPU ``max_restarts``
UNREADY     it could not join yet, or not while shrunk  ``max_restarts``, and ``tries`` if it has
                                                        never run and cannot be spawned
FAILURE     anything else, which may be the job's own   ``max_restarts`` and ``tries``
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from ftruntime._failure_causes import FailureCause, Limit
from ftruntime.failure_record import BROKEN_GPU, FailureRecord


class Cause(enum.Enum):
    JOB_ENDS = enum.auto()
    PLANNED = enum.auto()
    PREEMPTED = enum.auto()
    STALLED = enum.auto()
    EXTERNAL = enum.auto()
    UNREADY = enum.auto()
    FAILURE = enum.auto()


class Ended(enum.Enum):
    """How the rank that failed first has ended."""

    ERROR = "error"  # it exited with a status of its own
    KILLED = "killed"  # by a signal
    LEFT = "left"  # it asked to be restarted
    PHASE_OVER = "phase over"  # it asked to be restarted for the script's next Trainer
    HUNG = "hung"  # the launcher ends the life
    UNSTARTED = "unstarted"  # its process could not be started


class LifeEnd(NamedTuple):
    """What a launcher knows about a failed life.

    for_good:    some rank said that a restart is useless
    lost_gpu:    the failure has cost the replica a GPU, so its next life may be shrunk
    node:        the node of the rank that failed first; "" if the job has no nodes
    gpu_error:   that rank reported a broken GPU
    lost_host:   a host of the replica was preempted, lost or found unfit
    terminated:  some rank died of SIGTERM
    culprit:     the position of the frozen rank for which the launcher has ended the life
    was_killed:  the rank that failed first died of SIGKILL
    code, limit: the rule by which the launcher ends the life, and its deadline
    """

    reason: str
    how: Ended
    for_good: bool = False
    record: FailureRecord | None = None
    lost_gpu: bool = False
    node: str = ""
    gpu_error: bool = False
    lost_host: bool = False
    terminated: bool = False
    culprit: int | None = None
    was_killed: bool = False
    code: FailureCause | None = None
    limit: Limit | None = None

    @property
    def replaces_gpu(self) -> bool:
        """Whether a GPU has broken that the next life will not use."""
        is_broken = self.record is not None and self.record.kind == BROKEN_GPU
        return self.lost_gpu or (is_broken and bool(self.node))

    def of_plain_script(self) -> LifeEnd:
        """Return this end for a script without a Trainer, whose exit statuses have no special meaning."""
        how = Ended.ERROR if self.how is Ended.LEFT else self.how
        return self._replace(how=how, for_good=False, terminated=False)
