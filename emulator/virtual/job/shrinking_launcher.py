"""Launchers that know which GPUs are broken, so that a replica waits, shrinks and grows.

``GpuPool`` says which layouts the working GPUs allow, and the ``Supervisor`` decides whether the replica may
shrink or grow now.
"""

from collections.abc import Iterable

import msgspec

from ftruntime.launch.rules.supervisor import Ended
from ftruntime.protocol.ids import Incarnation, Position, Replica
from ftruntime.protocol.shrink import ShrunkLayout

from .commands import COMMAND_S, SEES_DEATH_S, AskToGrow, Died, Life, Start
from .gpu_pool import WHOLE, GpuPool
from .launcher import HubOfLaunchers
from .operator_actions import OperatedLauncher


class ShrinkingLauncher(OperatedLauncher):
    """A launcher that shrinks and grows replicas. ``layouts`` maps each running shrunk life to its layout."""

    def __init__(self, hub: HubOfLaunchers, first_warm_up_s: float) -> None:
        super().__init__(hub, first_warm_up_s)
        self._pool = GpuPool(hub.settings)
        self.layouts: dict[Life, ShrunkLayout] = {}
        self._running = [WHOLE] * hub.config.replicas  # of the newest life
        self._broke: set[Replica] = set()  # a GPU of the newest life is broken
        self._waiting: list[Replica] = []  # for a repair or a spare, in order of arrival

    def start_all(self, now: float) -> None:
        start_all = super().start_all
        if self._hub.settings.models_repairs:  # GPUs that break at time 0 count for the first lives
            self._hub.kernel.at(now + COMMAND_S, lambda _, at: start_all(at), None)
        else:
            start_all(now)

    def gpus_broke(self, replica: Replica, gpus: Iterable[int], repaired_at: float, now: float) -> None:
        self._pool.fail(replica, gpus, repaired_at, now)
        self._hub.kernel.at(repaired_at, self._review_all, None)
        self._broke.add(replica)
        if self.runs(replica) and now <= self._started_s(replica):
            self._find_broken(replica, now)

    def _find_broken(self, replica: Replica, now: float) -> None:
        """Make the replica crash during its start-up, because one of its GPUs is broken."""
        self._broke.add(replica)
        self._hub.kernel.at(now + SEES_DEATH_S, self.hear, Died((replica, self.lives[replica] - 1), 0))

    def _lost_gpu(self, replica: Replica) -> bool:
        return replica in self._broke

    def end(self, replica: Replica, reason: str, now: float, how: Ended = Ended.LEFT) -> None:
        was_growing = self.supervisor[replica].growing
        super().end(replica, reason, now, how)
        if was_growing:  # it is the turn of the next one
            self._review_all(None, now)

    def gpus_repaired(self, replica: Replica, now: float) -> None:
        self._pool.repair(replica)
        self._review(replica, now)

    def registered(self, life: Life, incarnation: Incarnation) -> None:
        super().registered(life, incarnation)
        if life in self.layouts:
            self._review(life[0], self._hub.kernel.now)

    def ended(self, life: Life, now: float) -> None:
        super().ended(life, now)
        self.layouts.pop(life, None)

    def _review_all(self, _: object, now: float) -> None:
        for replica in dict.fromkeys([*self._waiting, *range(len(self.lives))]):
            self._review(replica, now)

    def _review(self, replica: Replica, now: float) -> None:
        """Start a replica that waits, or grow a shrunk one, if it has the GPUs for that now."""
        life = (replica, self.lives[replica] - 1)
        may_grow = life in self._registered and self.supervisor.may_grow(replica)
        if now < self._away_until[replica]:
            self._hub.kernel.at(self._away_until[replica], self._review, replica)
        elif replica in self._waiting:
            self._restart_later(replica, now)
        elif may_grow and self._pool.should_grow(replica, self._running[replica], now):
            self._pool.allocate(replica, now)
            self.supervisor.set_growing(replica, True)
            self._hub.reached("launcher.grow", (replica, 0), now)
            self._hub.command(AskToGrow(life), now)

    def _allocate(self, replica: Replica, now: float) -> ShrunkLayout | None:
        """Return the layout of the replica's next life, or None if it must wait for GPUs."""
        layout = self._pool.allocate(replica, now)
        if layout is None:
            self.states[replica] = "restarting"
            self.supervisor.placed(replica)
            if replica not in self._waiting:
                self._waiting.append(replica)
        elif replica in self._waiting:
            self._waiting.remove(replica)
        return layout

    def _restart_later(self, replica: Replica, now: float) -> None:
        if self._stays_away(replica) or self._allocate(replica, now) is not None:
            super()._restart_later(replica, now)

    def _restart_seconds(self, replica: Replica, now: float) -> float | None:
        reshard_s = self._hub.settings.reshard_seconds
        if reshard_s is not None and self._pool.layout(replica, now) != self._running[replica]:
            return reshard_s
        return super()._restart_seconds(replica, now)

    def _start(self, replica: Replica, now: float, missing: tuple[Position, ...] = ()) -> None:
        layout = self._allocate(replica, now)
        if layout is None:
            return
        vetoed = bool(layout.missing and self.supervisor.shrink_refusal(replica))
        layout = self._running[replica] = WHOLE if vetoed else layout
        self._broke.discard(replica)
        if layout.missing:
            ranks = self._hub.config.ranks_per_replica
            if self._hub.settings.gpus_per_replica != ranks:  # the last rank stands for the missing GPUs
                layout = msgspec.structs.replace(layout, missing=(ranks - 1,))
            self.layouts[replica, self.lives[replica]] = layout
            self._hub.reached("launcher.shrink", (replica, 0), now)
        super()._start(replica, now, layout.missing)
        if vetoed:
            self._find_broken(replica, now)

    def _order(self, life: Life) -> Start:
        return msgspec.structs.replace(super()._order(life), layout=self.layouts.get(life))
