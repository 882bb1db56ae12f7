"""Records what the faults so far may cost. Any other cost is a finding."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from .cluster import Rank
from .system.kernel import kernel

CLOSE_S: Final = 120.0  # timeouts.close, rollback_grace and linger


class _Restart(NamedTuple):
    replica: int
    until_s: float


@dataclass
class Excuses:
    """What the job is allowed to do because of its faults and of its operator's commands.

    calm_s:          until then it may stall
    healed_s:        by then all faults are over
    failure:         the present submission may end with a status other than 0
    is_preempted:    that is only because it has got SIGTERM
    early_end:       it may end with 0 before its last step
    second_end:      it was sent back while it ended, so a replica may have exported the earlier model
    lost_steps:      it may roll back to its newest checkpoint
    storage_away_s:  for how long saves have been failing or delayed, in all
    refused_s:       when the storage last answered a call with an error
    first_save_s:    a fault came while a bare driver saved its initial state, which takes so long
    must_save:       some fault has left it to a last save to keep the steps
    unexamined:      why its journals cannot be checked, or ""
    """

    calm_s: float = 0.0
    healed_s: float = 0.0
    failure: bool = False
    is_preempted: bool = False
    early_end: bool = False
    second_end: bool = False
    lost_steps: bool = False
    storage_away_s: float = 0.0
    refused_s: float = 0.0
    first_save_s: float = 0.0
    must_save: bool = False
    unexamined: str = ""
    _restarts: list[_Restart] = field(default_factory=list)

    def stall(self, lasts_s: float, then_s: float = 0.0) -> None:
        """Note a fault that ``lasts_s``, after which the job may wait for a timeout of ``then_s``."""
        self.healed_s = max(self.healed_s, kernel.now + lasts_s)
        self.calm_s = max(self.calm_s, kernel.now + lasts_s) + then_s

    def restart(self, replicas: Iterable[int], lasts_s: float = 0.0) -> None:
        """Let those processes of ``replicas`` fail that exist now, or that start within ``lasts_s``."""
        self._restarts += [_Restart(replica, kernel.now + lasts_s) for replica in replicas]

    def may_fail(self, rank: Rank) -> bool:
        return any(one.replica == rank.replica and rank.started_s <= one.until_s for one in self._restarts)

    def forget_restarts(self) -> None:
        """Note that no process is left, so that those of the next submission need faults of their own."""
        self._restarts.clear()
