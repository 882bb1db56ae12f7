"""Defines the record that a launcher keeps of each failure, and the codes of its causes (docs/operate.md)."""

import enum
from typing import Any, Final, Literal

import msgspec

WHOLE_JOB: Final = -1  # in place of a replica's number
Outcome = Literal["restarted", "given_up", "job_ended"]


class FailureCause(enum.StrEnum):
    """Why a replica or a launch has ended. Stored records and users' alerts hold these values."""

    EXCEPTION = "exception"  # or an exit status of the script's own
    KILLED = "killed"  # by a signal from outside, as from the OOM killer
    CRASHED = "crashed"  # by another signal, such as SIGSEGV
    HANG = "hang"
    FROZEN = "frozen"  # a rank has no heartbeat
    START_TIMEOUT = "start_timeout"
    EXIT_TIMEOUT = "exit_timeout"
    PREEMPTED = "preempted"  # SIGTERM, or ``fthsdp tell leave``
    LOST_HOST = "lost_host"
    LOST_LAUNCHER = "lost_launcher"
    EXCLUDED_HOST = "excluded_host"  # by an operator or a health check
    DEAD_NIC = "dead_nic"
    BROKEN_GPU = "broken_gpu"
    WRONG_BITS = "wrong_bits"  # the replica computes other results than the job
    NOT_STARTED = "not_started"
    LEFT = "left"  # the runtime in a rank has ended it, as after the loss of its lease


class Limit(msgspec.Struct, frozen=True):
    """A deadline that has passed. ``seconds`` is its value at that time, which may have grown beyond the
    ``setting``. That is the name by which a user changes it, or "" if it is fixed."""

    setting: str
    seconds: float


class JobFailure(msgspec.Struct, frozen=True):
    """Records one failure of a replica, or of the ``WHOLE_JOB``, at a Unix ``time``.

    code:          a ``FailureCause``; it is stored as text so that later releases may add some
    reason:        the line for people, on whose wording nothing may depend
    restart:       the number of the replica's start that has failed
    step:          the job's step at that time
    ranks, hosts:  the first of those that have caused it, as far as the evidence names any
    """

    time: float
    replica: int
    code: str
    reason: str
    outcome: Outcome
    restart: int = 0
    step: int = 0
    ranks: tuple[int, ...] = ()
    hosts: tuple[str, ...] = ()
    limit: Limit | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the fields under the keys that the status and the log also use for what ranks report."""
        fields: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(self))
        del fields["time"]
        return {"culprit": fields.pop("replica"), "cause": fields.pop("reason"), **fields}
