"""Checks that a replica with a hanging rank is ended in time, so that it can restart.

A clock measures the wait, which must not exceed ``hang_bound_s``. The clock starts when the rank stops. That
may be long after the fault, since a rank that is to hang in an all-reduce runs on until its next one. The
clock restarts at each fault and each heal, because the bound is for one disturbance. It also restarts while
the job cannot act, for lack of healthy replicas or of its store.
"""

from .entries import Member
from .world import World


class Hangs:
    """Tracks the lives that have a hanging rank, and for how long each has waited to be ended."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._since: dict[Member, float] = {}

    def disturbed(self, t: float) -> None:
        """Restart the timeout of every hanging replica at ``t``, because a fault has begun or ended."""
        self._since = dict.fromkeys(self._since, t)

    def begin(self, life: Member, t: float) -> None:
        """Start the clock for ``life``, one of whose ranks began to hang at ``t``."""
        if life in self._world.lives:
            self._since.setdefault(life, t)

    def overdue(self, t: float) -> list[tuple[Member, float]]:
        """Return (life, seconds) for the lives that have hung beyond the bound. Each is reported once."""
        bound, found = self._world.config.hang_bound_s, []
        if bound is None or not self._since:
            return []
        for life, since in list(self._since.items()):
            if life not in self._world.lives or self._world.registered[life[0]] > life[1]:
                del self._since[life]  # it is gone, or another has its place
            elif not self._world.enough():
                self._since[life] = t
            elif t - since > bound:
                found.append((life, t - since))
                del self._since[life]
        return found
