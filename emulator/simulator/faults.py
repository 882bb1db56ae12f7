"""Enters a launch's faults in the job's account, with what they mean for the processes that they have hit."""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final

from . import costs
from .account import Charge
from .cluster import TORCHRUN_GRACE_S, Cluster, Rank
from .costs import Cost, Loss
from .history import History
from .observer import Observer
from .system.kernel import kernel

START_S: Final = 0.1, 1.0  # between the starts of a replica's ranks, on one host and on several


class Faults:
    """Charges faults, and counts each replica's ``failures`` that the job has not got past."""

    def __init__(self, history: History, cluster: Cluster, observer: Observer) -> None:
        self._history = history
        self._cluster = cluster
        self._observer = observer
        self._account = observer.account
        self.submitted()

    def submitted(self) -> None:
        self.failures = Counter[int]()
        self._quick_failures = Counter[int]()  # in a row, each soon after a start

    def charge(
        self,
        cost: Cost,
        replicas: Collection[int] = (),
        lasts_s: float = 0.0,
        victims: Sequence[Rank] = (),
        over_after_s: float = math.inf,
    ) -> Charge:
        """Note a fault that hits ``replicas`` and ``lasts_s``. If it has ``victims``, it is over when they
        have exited, or at the latest ``over_after_s``."""
        account, now = self._account, kernel.now
        charge = Charge(cost, now, now + (over_after_s if victims else lasts_s), {*replicas}, lasts_s)
        account.add(charge)
        if not victims:
            account.healed_s = max(account.healed_s, charge.over_s)
        charge.over_s += costs.RECONNECT_S * (cost is costs.STORE_OUTAGE)

        def exited() -> None:
            if all(rank.process.status is not None for rank in victims):
                charge.over_s = min(charge.over_s, kernel.now)

        for rank in victims:
            rank.process.on_exit.append(exited)
        if cost.restarts:
            self._charge_restart(charge)
        return charge

    def _charge_restart(self, charge: Charge) -> None:
        account, cost, replicas = self._account, charge.cost, charge.absent
        for replica in replicas:
            ages_s = [kernel.now - rank.started_s for rank in self._cluster.living_ranks(replica)]
            if min(ages_s, default=0.0) > costs.STABLE_S and not self.failures[replica]:
                self._quick_failures[replica] = 0
            charge.backoff_s = max(charge.backoff_s, 2.0 ** self._quick_failures[replica] - 1)
        charge.backoff_s = min(charge.backoff_s, costs.LONGEST_BACKOFF_S)
        if self._cluster.launch.way == "alone":  # a rank cannot miss a peer that it has never met
            is_starting = not all(rank.has_trained for rank in self._cluster.living_ranks())
            charge.backoff_s += TORCHRUN_GRACE_S * (is_starting and self._cluster.launch.ranks > 1)
        self._quick_failures.update(replicas)
        self.failures.update(replicas)
        self.allow_restart(replicas, max(1, cost.waits) * charge.lasts_s)
        is_out_of_retries = max(self.failures.values(), default=0) >= costs.RETRIES
        account.may_fail_job |= self._cluster.launch.way == "alone" or is_out_of_retries
        account.is_state_lost |= cost.loss is Loss.UNSAVED and not self.holders()
        started_s = max((rank.started_s for rank in self._cluster.living_ranks()), default=0.0)
        if self._history.script == "driver" and kernel.now < started_s + costs.restart_s(self._history):
            account.unsaveable_s += self._history.save_s  # a bare driver is saving its initial state

    def allow_restart(self, replicas: Collection[int], lasts_s: float = 0.0) -> None:
        """Let those processes of ``replicas`` fail that exist now, or that start within ``lasts_s``."""
        self._account.allow_restart(replicas, kernel.now + lasts_s + START_S[self._cluster.launch.hosts > 1])

    def holders(self) -> set[int]:
        """Return the replicas that train on the newest state, and that no fault has hit."""
        observer = self._observer
        spared = (rank for rank in self._cluster.living_ranks() if not self.may_fail(rank))
        trained = (rank for rank in spared if rank.has_trained and rank.step_at_s >= observer.rolled_back_s)
        return {rank.replica for rank in trained if rank.step >= observer.newest.step - 1}

    def may_fail(self, rank: Rank) -> bool:
        return self._account.may_fail(rank.replica, rank.started_s)
