"""Decides when a replica is ended in which a rank has raised an error, and cannot exit. It does no I/O.

Had that rank exited, the launcher would have killed the others. So those in their loop are not waited for.
Each rank that has left its loop must *wait* (``launch/ranks/exit_watch.py``), and none may advance, for
``timeouts.round``. A rank that runs the script's own code, as in a handler that saves, holds the clock. So
does one in ``job.pause()``, since the others may have left their loop by an exception that they will catch.

The replica's failure is then the error, and uses up a retry. It is the error too if another rule ends the
replica for taking too long, as that of the full limit does when a handler hangs, or that of
``join_deadline.py`` for a script without a Trainer.
"""

from typing import Final

from ftruntime.health.failure_causes import FailureCause, Limit
from ftruntime.health.heartbeat import Condition, RankError, Vitals
from ftruntime.health.limits import HANG_S
from ftruntime.protocol.config import Timeouts

from .failure import Failure
from .stalls import FULL, LEAST_S, POLL_S, QUICK, RELAY_S, REMIND_S

HELD: Final = (Condition.SUSPENDED, Condition.UNREACHABLE, Condition.DEBUGGED)  # these stop the clock
USUAL_EXIT_S: Final = 5.0  # until then, the exits of the ranks say best what has happened


class BlockedExit:
    """Follows one life of a replica, in calls of ``poll``."""

    def __init__(self) -> None:
        self._error: RankError | None = None
        self._since_error_s = self._waited_s = self._told_s = 0.0
        self._advances = 0

    @property
    def error(self) -> RankError | None:
        """The earliest error after which a rank has not exited in the usual time."""
        return self._error if self._since_error_s > USUAL_EXIT_S else None

    def poll(self, vitals: Vitals, hang_s: float, is_expendable: bool) -> Failure | None:
        """Take in the replica's ``vitals``, every ``POLL_S``. Return what must be done about it, if anything.
        It ``is_expendable`` if its end would lose no step."""
        if vitals.condition in HELD:
            return None
        cleanup, has_advanced = vitals.cleanup, vitals.advances != self._advances
        self._advances = vitals.advances
        error = self._error = cleanup.error if cleanup else None
        self._since_error_s = self._since_error_s + POLL_S if error else 0.0
        if error is None or cleanup is None or not cleanup.waits or has_advanced:
            self._waited_s = self._told_s = 0.0
            return None
        self._waited_s = max(self._waited_s + POLL_S, vitals.unchanged_s)  # also under an earlier launcher
        self._since_error_s = max(self._since_error_s, self._waited_s)
        limit = _limit(error.round_s, hang_s)
        reason = f"it has waited in torch.distributed, or for a thread, for {limit.seconds:g} s"
        stuck = Failure(f"{reason} ({limit.setting})", code=FailureCause.EXCEPTION, limit=limit)
        if is_expendable or vitals.condition is Condition.UNWATCHED:  # or its wait for a last save is over
            return stuck if self._waited_s >= limit.seconds else None
        # The loop has not been closed, as under a progress bar, so nothing has saved yet.
        if self._waited_s < max(limit.seconds - RELAY_S, self._told_s + REMIND_S):
            return None
        self._told_s = self._waited_s
        return stuck._replace(can_save=True)


def _limit(round_s: float, hang_s: float) -> Limit:
    wants_patience = hang_s > HANG_S and round_s >= Timeouts().round  # as in ``stalls.py``
    seconds = max(LEAST_S, round_s)
    return Limit(FULL, hang_s) if wants_patience or hang_s < seconds else Limit(QUICK, seconds)
