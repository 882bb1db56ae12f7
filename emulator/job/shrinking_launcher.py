"""Launchers that know which GPUs are broken: a replica waits, shrinks and grows as ``GpuPool`` decides."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from ftruntime.protocol.ids import Incarnation, Replica
from ftruntime.protocol.shrink import ShrunkLayout

from .commands import COMMAND_S, SEES_DEATH_S, AskToGrow, Died, Life, Start
from .gpu_pool import WHOLE, GpuPool
from .launcher import HubOfLaunchers
from .operator_actions import OperatedLauncher


class ShrinkingLauncher(OperatedLauncher):
    """``layouts``: of the shrunk lives that have not ended, as their ranks were given them."""

    def __init__(self, hub: HubOfLaunchers, first_warm_up_s: float) -> None:
        super().__init__(hub, first_warm_up_s)
        self._pool = GpuPool(hub.settings)
        self.layouts: dict[Life, ShrunkLayout] = {}
        self._running = [WHOLE] * hub.config.replicas  # of the newest life
        self._growing: set[Replica] = set()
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
        if self.runs(replica) and now <= self._started[replica]:  # its processes will find the GPU broken
            self._hub.kernel.at(now + SEES_DEATH_S, self.hear, Died((replica, self.lives[replica] - 1), 0))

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
        may_grow = self.runs(replica) and life in self._registered and replica not in self._growing
        if now < self._away_until[replica]:
            self._hub.kernel.at(self._away_until[replica], self._review, replica)
        elif replica in self._waiting:
            self._restart_later(replica, now)
        elif may_grow and self._pool.should_grow(replica, self._running[replica], now):
            self._pool.allocate(replica, now)
            self._growing.add(replica)
            self._hub.reached("launcher.grow", (replica, 0), now)
            self._hub.command(AskToGrow(life), now)

    def _allocate(self, replica: Replica, now: float) -> ShrunkLayout | None:
        """The layout of the next life. None: the replica waits."""
        layout = self._pool.allocate(replica, now)
        if layout is None:
            self.states[replica] = "restarting"
            if replica not in self._waiting:
                self._waiting.append(replica)
        elif replica in self._waiting:
            self._waiting.remove(replica)
        return layout

    def _restart_later(self, replica: Replica, now: float) -> None:
        if replica in self._lost or self._allocate(replica, now) is not None:
            super()._restart_later(replica, now)

    def _restart_seconds(self, replica: Replica, now: float) -> float | None:
        reshard_s = self._hub.settings.reshard_seconds
        if reshard_s is not None and self._pool.layout(replica, now) != self._running[replica]:
            return reshard_s
        return super()._restart_seconds(replica, now)

    def _start(self, replica: Replica, now: float) -> None:
        layout = self._allocate(replica, now)
        if layout is None:
            return
        self._running[replica] = layout
        self._growing.discard(replica)
        if layout.missing:
            ranks = self._hub.config.ranks_per_replica
            if self._hub.settings.gpus_per_replica != ranks:  # the last rank stands for the missing GPUs
                layout = msgspec.structs.replace(layout, missing=(ranks - 1,))
            self.layouts[replica, self.lives[replica]] = layout
            self._hub.reached("launcher.shrink", (replica, 0), now)
        super()._start(replica, now)

    def _order(self, life: Life) -> Start:
        return msgspec.structs.replace(super()._order(life), layout=self.layouts.get(life))
