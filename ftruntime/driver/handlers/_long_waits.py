"""Says once that the job waits for the all-reduce for over a tenth of its step, and why."""

from collections import deque
from statistics import median
from typing import Final

from ftruntime.observe import inform
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.planner import Members

from .driver_parts import DriverParts

LONG_SHARE: Final = 0.1
MIN_STEPS: Final = 4
MAX_STEPS: Final = 64
MIN_LOST_S: Final = 2.0  # in all steps together; the tiny steps of a trial run consist of little but waiting


class LongWaits:
    """Judges the waits of a leader. Only that of the job's lowest contributor speaks."""

    def __init__(self, parts: DriverParts) -> None:
        self._parts = parts
        self._steps: deque[tuple[float, float]] = deque(maxlen=MAX_STEPS)  # the wait, and the whole step
        self._count = 0
        self._ended_s: float | None = None
        self._is_over = False

    def add(self, waited_s: float) -> None:
        """Count a step whose all-reduce has just ended."""
        leader, work = self._parts.rank.leader, self._parts.device.gradients.work
        if self._is_over or leader is None or work is None or (plan := work.plan) is None:
            return
        began_s, self._ended_s = self._ended_s, self._parts.loop.now()
        if began_s is None or plan.catchers:  # a first step and a recovery say nothing about the others
            return
        members = leader.session.client.members
        self._steps.append((waited_s, self._ended_s - began_s))
        self._count += 1
        wait_s, step_s = map(median, zip(*self._steps, strict=True))
        wait_s -= self._lead_s(plan, members)
        if self._count < MIN_STEPS or wait_s <= LONG_SHARE * step_s or self._count * wait_s < MIN_LOST_S:
            return
        self._is_over = True
        if self._parts.me == min(plan.contributors):
            reason = work._why_late or self._reason(plan, members)
            inform(f"a step of {step_s:.3g} s waits {wait_s:.3g} s for the all-reduce: {reason}")

    def _lead_s(self, plan: Plan, members: Members) -> float:
        """Return by how much this replica is known to finish its backward pass before the slowest."""
        records = filter(None, map(members.record, plan.contributors))
        seconds = {record.member: record.pace.median.seconds for record in records if record.pace}
        return max(seconds.values()) - seconds[self._parts.me] if self._parts.me in seconds else 0.0

    def _reason(self, plan: Plan, members: Members) -> str:
        config = self._parts.settings.config
        if members.layouts(plan.contributors):
            return "a shrunk replica sends its gradients after its backward pass"
        if config.ftar.sums == "nccl" and len(plan.contributors) > 1:
            from ftruntime.ftar.backends import nccl_overlaps  # needs torch

            if not nccl_overlaps(config.ranks_per_replica):
                return "between replicas of several ranks, nccl begins after the backward pass"
        return "the network needs longer than the last backward pass, or another rank computes for longer"
