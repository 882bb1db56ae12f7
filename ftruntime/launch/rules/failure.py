"""Describes how a life of a replica has failed, and names the causes that the restart policy tells apart.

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

import enum
from collections.abc import Mapping
from typing import Literal, NamedTuple

from ftruntime.health.failure_causes import FailureCause, Limit
from ftruntime.health.failure_record import BROKEN_GPU, FailureRecord
from ftruntime.health.heartbeat import RankError
from ftruntime.protocol.ids import Position

Fault = Literal["hardware", "hang", "wrong bits", "crash"]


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


class Failure(NamedTuple):
    """What a launcher knows about a failed life, in the order in which it learns that (``diagnosis.py``).

    A rule that finds the life overdue, or that takes a host from it, gives:

    code, limit:  its cause, and the deadline that has passed
    can_save:     the ranks are not killed yet, but told to save
    culprits:     a rank that is frozen

    The first exits give what the supervisor decides by:

    statuses:     of the ranks that have failed by themselves, and not of those that are killed afterwards
    blocked:      the error of a rank that has not exited, which stands in for its exit
    record, node, gpu_error:  of the rank that failed first; ``node`` is "" if the job has no nodes
    for_good:     some rank said that a restart is useless
    terminated:   some rank died of SIGTERM
    lost_host:    a host of the replica was preempted, lost or found unfit
    lost_gpu:     the next life may be shrunk; ``gpus`` has those that this diagnosis has found lost, and why
    remark:       follows the reason in the launcher's line

    Once all ranks are gone, ``code``, ``limit`` and ``culprits`` are final, and these are added:

    fault, finding:  what the culprits are blamed for; ``finding`` is "" if the first exit explains that
    named:        the ranks that the job's history names
    summary:      replaces the reason there, if the exits have only followed from something else
    was_quit:     the user has quit a rank's debugger
    """

    reason: str
    how: Ended = Ended.HUNG
    code: FailureCause = FailureCause.HANG
    limit: Limit | None = None
    can_save: bool = False
    culprits: tuple[Position, ...] = ()
    statuses: Mapping[Position, int] = {}
    blocked: RankError | None = None
    record: FailureRecord | None = None
    node: str = ""
    gpu_error: bool = False
    for_good: bool = False
    terminated: bool = False
    lost_host: bool = False
    lost_gpu: bool = False
    gpus: Mapping[Position, str] = {}
    remark: str = ""
    fault: Fault = "crash"
    finding: str = ""
    named: tuple[Position, ...] = ()
    summary: str = ""
    was_quit: bool = False

    @property
    def replaces_gpu(self) -> bool:
        """Whether a GPU has broken that the next life will not use."""
        is_broken = self.record is not None and self.record.kind == BROKEN_GPU
        return self.lost_gpu or (is_broken and bool(self.node))

    def of_plain_script(self) -> Failure:
        """Return this end for a script without a Trainer, whose exit statuses have no special meaning."""
        how = Ended.ERROR if self.how is Ended.LEFT else self.how
        return self._replace(how=how, for_good=False, terminated=False)
