"""Keeps the faults since the job was last *whole*, and says what ``costs.py`` lets them cost.

A job is whole when its faults are over, and all replicas have then trained a step together. That closes the
account, so no fault excuses what happens later.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from . import costs
from .costs import Cost, Loss
from .history import History

LAUNCHES: Final = (costs.LAUNCH, costs.RELAUNCH)


@dataclass(eq=False)
class Charge:
    """A fault that began ``at_s`` and is over at ``over_s``, with its row of the table.

    absent:     the replicas that it has hit, until they have trained a step that began after it
    lasts_s:    its duration, which is D in the table
    backoff_s:  what the same replica's earlier failures add to the wait
    """

    cost: Cost
    at_s: float
    over_s: float
    absent: set[int] = field(default_factory=set)
    lasts_s: float = 0.0
    backoff_s: float = 0.0


class _Restart(NamedTuple):
    replica: int
    until_s: float


class Account:
    """Holds the open ``charges``. It reads no clock, and no output of the runtime.

    trainers:       the replicas of the last commit, which came at ``committed_s``
    whole_s:        when the job last became whole
    healed_s:       by then all faults with a duration are over
    may_fail_job:   the present submission may end with a status other than 0
    has_taken_over: a retry has dealt the samples of a replica that dropped out to the others
    is_state_lost:  a fault has hit the last replica that held the newest state
    unsaveable_s:   for how long faults have kept saves from succeeding, in all
    grace_s:        how long the scheduler waits after its SIGTERM to the whole job, if that is the only fault
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._replicas = 0
        self.trainers: set[int] = set()
        self.committed_s = 0.0
        self.healed_s = 0.0
        self._ending_shards: dict[int, int] = {}  # each may end within so many steps
        self._close(0.0)

    def _close(self, now: float) -> None:
        self.whole_s = now
        self.charges: list[Charge] = []
        self.may_fail_job = False
        self.is_state_lost = self.has_taken_over = False
        self.unsaveable_s = self.grace_s = 0.0
        self.stalled_s = 0.0
        self._last_saves: list[Cost] = []
        self._has_lost_quorum = False
        self._restarts: list[_Restart] = []

    # -- facts ---------------------------------------------------------------------------------

    def submitted(self, now: float, cost: Cost, replicas: int, hosts_late_s: float, adopts: bool) -> None:
        """Note a launch, which ``adopts`` ranks if they have outlived the last one. The faults that ended
        that may still cost steps, but no more time."""
        self._replicas = replicas
        self.committed_s, self.trainers = now, set()
        self.may_fail_job = False
        self.stalled_s = 0.0
        self.charges = [one for one in self.charges if one.over_s > now and (one.over_s < math.inf or adopts)]
        self.add(Charge(cost, now, now + costs.RECONNECT_S * adopts, set(range(replicas)), hosts_late_s))

    def add(self, charge: Charge) -> None:
        self.charges.append(charge)
        self.grace_s *= charge.cost in LAUNCHES
        self._has_lost_quorum |= not self.has_quorum()
        if charge.cost.loss in (Loss.NONE_IF_SAVED, Loss.UNSAVED):
            self._last_saves.append(charge.cost)

    def noticed(self, seconds: float) -> None:
        """Note that the last charge is a SIGTERM to the whole job, which is killed after ``seconds``."""
        is_only = len(self._last_saves) == 1 and all(one.cost in LAUNCHES for one in self.charges[:-1])
        self.grace_s = seconds * is_only

    def committed(self, now: float, trainers: Collection[int]) -> None:
        over = [charge for charge in self.charges if charge.over_s <= self.committed_s]
        for charge in over:
            charge.absent -= {*trainers}
        if over and over == self.charges and len(trainers) == self._replicas:
            self._close(now)
        self.committed_s, self.trainers = now, {*trainers}
        self._ending_shards = {shard: steps - 1 for shard, steps in self._ending_shards.items() if steps > 1}

    def shard_ended(self, replica: int, shard: int, has_short_batch: bool) -> None:
        """Note that ``replica`` has read past the last row of ``shard``. If that ``has_short_batch``, its
        DataLoader shows the end only at the next call, which may be in the next step."""
        if replica in self.trainers:
            self._ending_shards[shard] = 1 + has_short_batch

    def allow_restart(self, replicas: Iterable[int], until_s: float) -> None:
        """Let those processes of ``replicas`` fail that have started by ``until_s``."""
        self._restarts += [_Restart(replica, until_s) for replica in replicas]

    def forget_restarts(self) -> None:
        """Note that no process is left, so that those of the next submission need faults of their own."""
        self._restarts.clear()

    # -- bounds --------------------------------------------------------------------------------

    def has(self, *rows: Cost) -> bool:
        return any(charge.cost in rows for charge in self.charges)

    def has_quorum(self) -> bool:
        """Return whether enough replicas of the last commit have been spared to train the next step."""
        survivors = self.trainers.difference(*(charge.absent for charge in self.charges))
        return bool(len(survivors) >= self._history.settings.get("min_replicas", 1))

    def may_fail(self, replica: int, started_s: float) -> bool:
        return any(one.replica == replica and started_s <= one.until_s for one in self._restarts)

    def last_save_s(self) -> float:
        """Return for how long faults may delay a last save before it may fail."""
        if self.grace_s:
            return min(self.grace_s - costs.KILL_MARGIN_S, costs.PATIENT_SAVE_S)
        is_hurried = costs.PREEMPTION in self._last_saves or costs.TAKEOVER in self._last_saves
        return costs.LAST_SAVE_S if is_hurried else costs.PATIENT_SAVE_S

    def may_lose_steps(self) -> bool:
        """Return whether the job may roll back."""
        # A step and a save may have just begun.
        needed_s = self.unsaveable_s + self._history.step_s + 2 * self._history.save_s
        return self.is_state_lost or (bool(self._last_saves) and needed_s > self.last_save_s())

    def stall_s(self) -> float:
        """Return for how long the survivors may stall, in all."""
        history, total_s = self._history, 0.0
        for charge in self.charges:
            cost = charge.cost
            limit_s, silent_s = cost.stall_s * costs.scale(cost, history), charge.over_s - charge.at_s
            if cost.is_silent and limit_s < silent_s < limit_s + history.step_s:
                limit_s = silent_s  # it has woken before it was left out, and finishes its step
            total_s += limit_s + cost.stalls * charge.lasts_s
            total_s += costs.catch_up_stall_s(history, self.has_taken_over)
            later = (one.cost for one in self.charges if charge.at_s < one.at_s < charge.over_s)
            if cost.is_silent and any(
                one.restarts or one in (costs.PAUSE, costs.SHARDED_PAUSE) for one in later
            ):
                total_s += costs.SECOND_FAULT_S
        return total_s

    def shard_end_s(self, now: float) -> float:
        """Return for how long the step that commits ``now`` may have waited for storage at a shard's end."""
        outages = (one for one in self.charges if one.cost is costs.STORAGE_OUTAGE)
        slow_s = sum(max(0.0, min(now, one.over_s) - max(self.committed_s, one.at_s)) for one in outages)
        return min(slow_s, len(self._ending_shards) * costs.SHARD_END_CALLS * costs.STORAGE_CALL_S)

    def unseen_wait_s(self) -> float:
        """Return for how long a step may have waited without any sign that a launcher could see."""
        if self.has(costs.WAIT, costs.WAIT._replace(restarts=False)):
            return math.inf
        return costs.RECONNECT_S * self.has(costs.STORE_OUTAGE)  # which a reset connection is too

    def due_s(self) -> float:
        """Return the time by which all replicas must have trained a step again."""
        history, due_s = self._history, self.whole_s
        for charge in self.charges:
            cost = charge.cost
            wait_s = (cost.alone_s if self._has_lost_quorum else cost.wait_s) * costs.scale(cost, history)
            due_s = max(due_s, charge.at_s + cost.waits * charge.lasts_s) + wait_s + charge.backoff_s
            due_s += costs.catch_up_s(history)
            if cost.restarts or cost in (costs.LAUNCH, costs.RELAUNCH, costs.TAKEOVER, costs.STORAGE_OUTAGE):
                due_s += costs.restart_s(history)
            elif cost is costs.STORE_OUTAGE and any(one.cost.restarts for one in self.charges):
                due_s += costs.restart_s(history)  # a restart may need the store before it begins its work
        return due_s
