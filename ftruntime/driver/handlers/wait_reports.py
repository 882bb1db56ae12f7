"""Reports why a rank makes no progress, and ends waits that cannot succeed (docs/operate.md).

A registered rank waits for its store without a limit, because it may hold the only copy of the state.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from ftruntime.driver.watchdog import Watchdog
from ftruntime.health.failure_causes import Limit
from ftruntime.health.failure_record import HANG, FailureRecord, withdraw_failure, write_failure
from ftruntime.health.limits import HANG_S, hang_seconds
from ftruntime.observe import Observer, echo, inform, say
from ftruntime.protocol import effects as f
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.plan import Kind
from ftruntime.stores import Where
from ftruntime.wire import UnknownHost, local_address
from ftruntime.wire.handshake import is_refusal

from .driver_parts import DriverParts
from .holdups import Holdups
from .store_requests import StoreRequests

TICK_S: Final = 1.0
LATE_TICKS: Final = 5  # before a wait is reported; a step gets its usual time on top
REPEAT_TICKS: Final = 30
HANG_TICKS: Final = 10  # after which a late rank is blamed for whatever ends its replica
NAMING_TICKS: Final = 3  # from when a rank counts as late until the leader has named it


class StartupWait:
    """Reports and bounds a rank's wait for the store before the control thread exists."""

    def __init__(self, replica: Replica, store: Where) -> None:
        self._prefix = f"replica {replica} waits for the store at {store}"
        self._since = self._warn_at = time.monotonic()
        self._limit_s = hang_seconds()

    def failed(self, reason: str) -> None:
        """Report a failed attempt to reach the store. Raises ConfigError if retrying is useless."""
        now = time.monotonic()
        if is_refusal(reason):
            raise ConfigError(f"{self._prefix}: {reason}")
        if now - self._since > self._limit_s:
            raise ConfigError(f"{self._prefix}: {reason}; {_given_up(self._limit_s)}")
        if now >= self._warn_at:
            self._warn_at = now + REPEAT_TICKS * TICK_S
            say(f"{self._prefix}: {reason}")


def own_address(replica: Replica, interface: str, store: Where) -> str:
    """Return the address to listen on: the address of ``interface``, or else the local address that reaches
    the store. Retries while the store's host name does not resolve, as when its pod has not started yet.
    Raises ConfigError.
    """
    wait = StartupWait(replica, store)
    while True:
        try:
            return local_address(interface, next(iter(store.endpoints), None))
        except UnknownHost as unknown:
            wait.failed(str(unknown))
            time.sleep(TICK_S)


@dataclass(eq=False, repr=False)
class WaitReports:
    """Checks once a second, on the control thread, what the rank is waiting for. ``give_up`` ends the
    process."""

    _paused_ticks = 0  # of this step, which the script has spent in ``job.pause()``

    _parts: DriverParts
    _store: StoreRequests
    _watchdog: Watchdog
    _observer: Observer | None
    _give_up: Callable[[f.Exit], object]

    def __post_init__(self) -> None:
        self._limit_s = hang_seconds()
        self._step = -1
        self._step_ticks = self._problem_ticks = self._waiting_ticks = 0
        self._earlier_steps_ticks: list[int] = []
        self._kind: object = ""
        self.holdups = Holdups(self._parts, self._store, self._watchdog)
        self._held_ticks = 0
        self._parts.loop.after(TICK_S, self._tick)

    def _tick(self) -> None:
        self._parts.loop.after(TICK_S, self._tick)
        self._time_steps()
        self.holdups.tick(self._patience_s())
        found = self.holdups.found
        prompt = "" if self._parts.settings.position else self.holdups.prompt
        reasons = {
            "connection": self._connection_wait(),
            prompt: prompt,
            ("ranks", found and found.culprits): self._ranks_wait(),  # a new culprit gets a new line
            "job": self._job_wait(),
        }
        kind, reason = next(((kind, reason) for kind, reason in reasons.items() if reason), ("", ""))
        self._waiting_ticks = self._waiting_ticks + 1 if kind == self._kind else 0
        self._kind = kind
        if self._observer is not None:
            self._observer.hung(self._held_ticks >= LATE_TICKS)
        if self._waiting_ticks % REPEAT_TICKS:
            return
        if reason and reason != prompt:  # a line would land in what the user is typing
            log = inform if kind != "connection" and self._is_first_step() else say
            log(f"replica {self._parts.settings.replica} {reason}")
        if self._observer is not None:
            self._observer.waiting(reason)

    def _connection_wait(self) -> str:
        problem = self._store.problem()
        self._problem_ticks = self._problem_ticks + 1 if problem else 0
        if self._problem_ticks < LATE_TICKS:
            return ""
        if not self._parts.me.incarnation:
            if is_refusal(problem):
                self._give_up(f.Exit(f"it {problem}", restart=False))
            elif self._problem_ticks * TICK_S > self._limit_s:
                self._give_up(f.Exit(f"it {problem}; {_given_up(self._limit_s)}", restart=True))
        # One rank reports for the replica: the leader, or rank 1 if the leader is missing.
        return problem if self._parts.settings.position <= 1 else ""

    def _time_steps(self) -> None:
        leader = self._parts.rank.leader
        head = None if leader is None else leader.session.client.head
        step = self._parts.device.state.step if head is None else head.end.step
        self._step_ticks += 1
        self._paused_ticks += self._watchdog.paused
        if step != self._step:
            self._earlier_steps_ticks = [*self._earlier_steps_ticks[-2:], self._step_ticks]
            self._watchdog.step_s = min(self._earlier_steps_ticks[-2:]) * TICK_S
            self._step = step
            self._step_ticks = self._paused_ticks = 0

    def _is_first_step(self) -> bool:
        """Whether the job trains undisturbed, and this replica has yet to learn how long a step takes."""
        leader = self._parts.rank.leader
        head = None if leader is None else leader.session.client.head
        if leader is None or head is None or leader.step_times.last or self.holdups.has_silent_rank:
            return False
        return head.status is Status.RUNNING and head.plan.kind is Kind.TRAIN and not head.closes

    def _late_ticks(self) -> float:
        leader = self._parts.rank.leader
        known_s = 0.0
        if leader is not None:
            known_s = max(
                leader.session.client.members.step_s or 0.0, min(leader.step_times.last, default=0.0)
            )
        return LATE_TICKS + 1.1 * max(known_s / TICK_S, min(self._earlier_steps_ticks[-2:]))

    def _patience_s(self) -> float:
        """Return how long a rank may be busy or silent before it counts as late. The limit normally follows
        the duration of earlier steps. It is capped, so that a hung rank is identified before a timeout ends
        the life.
        """
        round_s = self._parts.settings.config.timeouts.round
        late_s = self._late_ticks() * TICK_S
        if len(self._earlier_steps_ticks) <= 2:
            late_s = max(round_s / 2, 1.1 * self._earlier_steps_ticks[-1] * TICK_S)
        if round_s >= Timeouts().round and self._limit_s >= HANG_S:  # these limits grow with the steps
            return late_s
        return min(late_s, max(round_s / 2, round_s - NAMING_TICKS * TICK_S), self._limit_s / 2)

    def _ranks_wait(self) -> str:
        """Return a line that names the ranks which hold the replica up, or "". If the hang lasts, also record
        it for the launcher. Only the leader reports, or rank 1 if the leader is silent.
        """
        if (leader := self._parts.rank.leader) is not None and leader.session.done:
            return ""  # a rank that waits for the last save must not be taken for hung
        position = self._parts.settings.position
        found = self.holdups.found if self.holdups.late and position <= 1 else None
        # The life may end without a last word: NCCL aborts a rank whose wait times out, and the launcher
        # kills the ranks of a silent leader. So a hang is recorded ahead, and withdrawn if it passes.
        due_ticks = HANG_TICKS if position == 0 else 1
        if found is None and self._held_ticks >= due_ticks:
            withdraw_failure()
        self._held_ticks = 0 if found is None else self._held_ticks + 1
        if self._held_ticks >= due_ticks:
            self.record_hang("")
        return "" if found is None else found.line

    def explained(self, effects: list[f.Effect]) -> list[f.Effect]:
        """Return ``effects``, adding the hung rank, if any, to the reason of each Exit that asks for a
        restart. The hang is also recorded for the launcher."""
        return [
            msgspec.structs.replace(effect, reason=self.record_hang(effect.reason))
            if isinstance(effect, f.Exit) and effect.restart
            else effect
            for effect in effects
        ]

    def shows_stack(self) -> bool:
        """Thousands of ranks may only wait. The stack to see is the culprit's, or else the leader's."""
        found = self.holdups.found
        return found is None or self._parts.settings.position == next(iter(found.culprits), 0)

    def report_stall(self) -> None:
        """Show where the replica stands, and record its culprits now, since the launcher may soon kill it."""
        settings = self._parts.settings
        if self._held_ticks:
            self._held_ticks += HANG_TICKS
            self.record_hang("")
        if self.shows_stack() and (busy := self._watchdog.busy()) is not None:
            then = "its replica is restarted as soon as that loses no step"
            say(f"rank {settings.position} of replica {settings.replica} seems to hang: {busy}; {then}")
            echo(self._watchdog.stack().rstrip())

    def record_hang(self, reason: str, limit: Limit | None = None) -> str:
        """Tell the launcher that this life ends in a hang, and which ranks hang. Returns the message to
        print. The watchdog's thread calls this too."""
        found = self.holdups.found
        if found is not None:
            reason = f"it {found.line}; {reason}" if reason else f"it {found.line}"
        culprits = () if found is None else found.culprits
        if (busy := self._watchdog.busy()) is not None and busy.name == "control" and busy.seconds > 1:
            culprits = (self._parts.settings.position,)  # no verdict can reach it
        if found is not None and not culprits and self._parts.device.state.has_left_loop:
            return reason  # the record would keep this rank's own error from being recorded
        step = self._parts.device.state.step
        if step or culprits:  # a rank that cannot join keeps trying, so that is not counted
            write_failure(FailureRecord(step, HANG, reason, culprits=culprits, limit=limit))
        return reason

    def _job_wait(self) -> str:
        leader = self._parts.rank.leader
        if leader is None:
            return ""
        head = leader.session.client.head
        if self._step_ticks - self._paused_ticks <= self._late_ticks() or self._watchdog.paused:
            return ""
        # A leader that has not yet read the store, or is creating the job, has put no record for a rebuild.
        if leader.session.store_lost and leader.session.said is not None:
            return "waits for all replicas to refill a store without the job's state (fthsdp tell rebuild)"
        if head is None:
            return ""
        reason = leader.announcer.problem or _explain(head)
        return f"has seen no step for {self._step_ticks * TICK_S:.0f} s: {reason}"


def _explain(head: Head) -> str:
    if head.finished and not head.stored(head.end.lineage):
        return "the job is over, and waits for its last checkpoint or for replicas that lack the last state"
    if head.finished:
        return "the job is over, and waits for replicas that lack the last state (timeouts.linger)"
    if head.status is not Status.RUNNING:
        return "no replica holds the newest state; a rollback waits for all (timeouts.rollback_grace)"
    if head.plan.kind is not Kind.TRAIN:
        return head.plan.reason
    replicas = ", ".join(str(member.replica) for member in head.plan.contributors)
    return f"round {head.round} is not finished (timeouts.round) by replicas {replicas}"


def _given_up(limit_s: float) -> str:
    return f"timed out after {limit_s:g} s (FTHSDP_HANG_SECONDS)"
