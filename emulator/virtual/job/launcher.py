"""Emulated launchers, one per replica. They start processes and detect deaths. After a death they end the
rest of the replica, expire its lease, and restart it after a modelled delay.

The real launcher's ``Supervisor`` decides whether a replica is stuck, whether and when it is restarted, and
whether the job is given up. With ``restart_rules`` below 2 it has the limits of ``--tries 0``.
"""

from collections.abc import Callable
from typing import Any, Protocol

import faultinject
from ftruntime.health.heartbeat import Condition, Vitals
from ftruntime.launch.rules.failure import Cause, Ended, Failure
from ftruntime.launch.rules.stalls import POLL_S
from ftruntime.launch.rules.supervisor import Backoff, Limits, ProcessState, Supervisor
from ftruntime.log.eventlog import Entry
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Address, Incarnation, MemberId, Position, Replica

from ..cluster.consensus_store import EmulatedStore
from ..config.settings import RunSettings
from ..engine.kernel import Kernel
from .commands import COMMAND_S, Command, Died, End, Frozen, HubMessage, Left, Life, Start, _Starved

# These delays come on top of the modelled time for allocating hosts and starting processes.
BACKOFF = Backoff(rest_s=0.0, first_s=10.0, longest_s=640.0, short_s=120.0)


class HubOfLaunchers(Protocol):
    """The interface of the job's coordinator (``Hub``) that launchers use."""

    config: JobConfig
    settings: RunSettings
    kernel: Kernel
    store: EmulatedStore
    log: Callable[[Entry], None]

    @property
    def command(self) -> Callable[[Command, float], None]: ...
    @property
    def reached(self) -> Callable[[str, Address, float], None]: ...
    def down(self, replica: Replica, now: float) -> None: ...
    def all_down(self, now: float) -> None: ...
    def give_up(self, now: float) -> None: ...
    def life_ended(self, life: Life, now: float) -> None: ...


class Launcher:
    """Emulates the launchers of all replicas, which start, monitor and restart their processes.

    lives:   how often each replica was started
    states:  "up", "catching up", "restarting" or "down" for each replica
    given_up:  why the job cannot go on, once a replica is out of retries
    """

    def __init__(self, hub: HubOfLaunchers, first_warm_up_s: float) -> None:
        self._hub = hub
        replicas = hub.config.replicas
        self.lives = [0] * replicas
        self.states = ["restarting"] * replicas
        self._living: set[Life] = set()  # that were started, and of which not all processes are gone yet
        self._registered: dict[Life, Incarnation] = {}
        self._ending: dict[Life, tuple[str, bool]] = {}  # why, and whether it is to start again
        limits = Limits(tries=None if hub.settings.restart_rules == 2 else 0)
        self.supervisor = Supervisor(range(replicas), BACKOFF, limits)
        self._frozen: dict[Life, set[Position]] = {}  # the lives that are being polled
        self._starved_until: dict[Life, float] = {}
        self._refused: set[Replica] = set()  # down until an operator has corrected their configuration
        self.given_up = ""
        self._delay = [0.0] * replicas
        self._start_up_s = [0.0] * replicas  # what the latest restart takes without any delay
        self._away_until = [0.0] * replicas  # until when each launcher is down
        self._warm_up = [first_warm_up_s] * replicas

    def start_all(self, now: float) -> None:
        for replica in range(self._hub.config.replicas):
            self._start(replica, now)

    def runs(self, replica: Replica) -> bool:
        """Whether the replica has running processes that are not being ended."""
        return self.states[replica] in ("up", "catching up")

    def hear(self, report: HubMessage, now: float) -> None:
        HEAR[type(report)](self, report, now)

    def see(self, head: Head, now: float) -> None:
        for replica in self.supervisor.see_head(head, now):
            self._restart_later(replica, now)

    def preempt(self, replica: Replica) -> None:
        """Record that the present life is asked to leave or loses a host, so that its end costs no retry."""
        self.supervisor.announced(replica, Cause.PREEMPTED)

    # -- starting ----------------------------------------------------------------------------------

    def _start(self, replica: Replica, now: float, missing: tuple[Position, ...] = ()) -> None:
        life = (replica, self.lives[replica])
        self.lives[replica] += 1
        self.states[replica] = "catching up"
        self.supervisor.started(replica, now + COMMAND_S, missing)
        self._living.add(life)
        self._hub.reached("launcher.start", (replica, 0), now)
        self._hub.command(self._order(life), now)

    def _started_s(self, replica: Replica) -> float:
        return self.supervisor[replica].started_s or 0.0

    def _stays_away(self, replica: Replica) -> bool:
        """Whether the replica is retired or removed from the job, and so must not be restarted."""
        status = self.supervisor[replica]
        return status.retired or status.state is ProcessState.AWAY

    def _order(self, life: Life) -> Start:
        return Start(life, self._warm_up[life[0]])

    def registered(self, life: Life, incarnation: Incarnation) -> None:
        """Record that the leader of ``life`` has registered with the store as ``incarnation``."""
        self._registered[life] = incarnation
        if self._present(life):
            self.supervisor.registered(life[0], incarnation)

    def delay(self, replica: Replica, seconds: float) -> None:
        """Make the replica's next restart begin ``seconds`` later."""
        if not self._hub.settings.delays_overlap:
            self._delay[replica] += seconds
        elif self.states[replica] == "restarting":
            # A further host boots. That holds up the restart that is under way, and not the one after it.
            ready = self._hub.kernel.now + seconds + self._start_up_s[replica]
            self._away_until[replica] = max(self._away_until[replica], ready)
        else:
            self._delay[replica] = max(self._delay[replica], seconds)

    def lose(self, replica: Replica, now: float) -> None:
        """End the replica, and never start it again."""
        self.supervisor.retire(replica)
        if self.runs(replica):
            self.end(replica, "lost for ever", now)
        else:
            self.states[replica] = "down"

    def _restart_later(self, replica: Replica, now: float) -> None:
        if self._stays_away(replica):
            self.states[replica] = "down"
            if set(self.states) == {"down"} and not self._refused:
                self._hub.all_down(now)
            return
        self.states[replica] = "restarting"
        settings = self._hub.settings
        restart = faultinject.draw_restart(
            settings.gpus_per_replica,
            seed=settings.seed,
            replica=replica,
            life=self.lives[replica],
            seconds=self._restart_seconds(replica, now),
        )
        self.supervisor.placed(replica)
        backoff = self.supervisor.next_rest_s(replica, now, self._warm_up[replica])
        self._warm_up[replica] = restart.first_step
        wait = restart.allocation + restart.communicator_init
        self._start_up_s[replica] = wait
        wait += self._delay[replica] + (backoff if settings.restart_backoff else 0.0)
        self._delay[replica] = 0.0
        self._hub.kernel.at(now + wait, self._restart, (replica, self.lives[replica]))

    def _restart_seconds(self, replica: Replica, now: float) -> float | None:
        """Return the seconds that the next restart takes. None means that the caller draws them at random
        from published restart times."""
        return self._hub.settings.restart_seconds

    def _restart(self, which: Life, now: float) -> None:
        replica, life = which
        if now < self._away_until[replica]:
            self._hub.kernel.at(self._away_until[replica], self._restart, which)
        elif life == self.lives[replica] and not self._stays_away(replica):
            self._start(replica, now)

    # -- ending --------------------------------------------------------------------------------------

    def _present(self, life: Life) -> bool:
        """Whether ``life`` is its replica's newest incarnation, is running, and is not being shut down."""
        replica, number = life
        return number == self.lives[replica] - 1 and self.runs(replica)

    def _died(self, report: Died, now: float) -> None:
        replica = report.life[0]
        if now < self._away_until[replica]:
            self._hub.kernel.at(self._away_until[replica], self.hear, report)
        elif self._present(report.life):
            self._hub.reached("launcher.death", (replica, 0), now)
            self.end(replica, "a process died", now, Ended.KILLED)
        elif report.life in self._living and report.life not in self._ending:
            self._end(report.life, "a process died", False, now)  # it has a successor, and others of it live

    def _left(self, report: Left, now: float) -> None:
        replica, number = report.life
        if number != self.lives[replica] - 1 or self.states[replica] == "restarting":
            self._end(report.life, report.reason, False, now)  # a zombie: processes of one life end together
            return
        if not report.restart:
            self._for_good(replica)
        if self.runs(replica):
            self.end(replica, report.reason, now)

    def _for_good(self, replica: Replica) -> None:
        """Retire a replica whose processes have exited without asking for a restart."""
        self.supervisor.retire(replica)

    def end(self, replica: Replica, reason: str, now: float, how: Ended = Ended.LEFT) -> None:
        """End the replica's remaining processes and schedule its restart. Its lease is expired once they have
        exited."""
        self._hub.reached("launcher.end", (replica, 0), now)
        reason = self._fail(replica, Failure(reason, how, lost_gpu=self._lost_gpu(replica)), now)
        self._end((replica, self.lives[replica] - 1), reason, not self._stays_away(replica), now)
        self._hub.store.unwatch(replica)
        self._hub.down(replica, now)
        self._restart_later(replica, now)

    def _fail(self, replica: Replica, end: Failure, now: float) -> str:
        """Report the replica's failure to the restart policy (``Supervisor``), and return its decision's
        reason.

        The processes are reported as exited at once, since the modelled restart delay includes that wait.
        """
        if self.supervisor[replica].state is not ProcessState.RUNNING:
            return end.reason
        self.supervisor.failed(replica, end, now)
        verdict = self.supervisor.gone(replica)
        # An emulated operator takes replicas away and brings them back, and the job waits for that.
        retired = sum(self.supervisor[other].retired for other in range(len(self.lives)))
        needed = self._hub.config.min_replicas - retired
        if why := self.supervisor.cannot_go_on(needed, now):
            self.given_up = f"{why}; replica {replica}: {verdict.reason}"
            self.supervisor.end_job()
            self._hub.give_up(now)
        return verdict.reason

    def _lost_gpu(self, replica: Replica) -> bool:
        """Whether a GPU has broken since the replica last started. This base class always says no."""
        return False

    def _end(self, life: Life, reason: str, restart: bool, now: float) -> None:
        self._hub.command(End(life), now)
        self._ending.setdefault(life, (reason, restart))
        self._hub.kernel.afar(now + 2.0 * COMMAND_S, life, self.ended, life)

    def ended(self, life: Life, now: float) -> None:
        """Log the exit of ``life`` and expire its lease, now that all its processes are gone."""
        found = self._ending.pop(life, None)
        if found is None:
            return
        self._living.discard(life)
        reason, restart = found
        incarnation = self._registered.pop(life, 0)
        if incarnation:
            member = MemberId(life[0], incarnation)
            self._hub.log(["exit", now, member.replica, member.incarnation, reason, restart])
            self._hub.store.submit(member.replica, s.Expire(member), _ignore)

    def detach(self, replica: Replica, now: float) -> None:
        """Treat the processes as dead without ending them: they may return as zombies."""
        self.preempt(replica)
        self._fail(replica, Failure("it is presumed dead", Ended.HUNG), now)
        self._hub.down(replica, now)
        self._restart_later(replica, now)

    def _froze(self, report: Frozen, now: float) -> None:
        if not report.is_frozen:
            self._frozen.get(report.life, set()).discard(report.position)
            return
        self._watch(report.life, now)
        self._frozen[report.life].add(report.position)

    def _starved(self, report: _Starved, now: float) -> None:
        self._watch(report.life, now)
        self._starved_until[report.life] = max(report.until, self._starved_until.get(report.life, 0.0))

    def _watch(self, life: Life, now: float) -> None:
        if life not in self._frozen:
            self._frozen[life] = set()
            self._hub.kernel.at(now + POLL_S, self._poll, life)

    def _poll(self, life: Life, now: float) -> None:
        """Ask the supervisor about a life for as long as a process is frozen or waits for samples. A healthy
        life is not polled, since that would only cost time."""
        replica, hub, supervisor = life[0], self._hub, self.supervisor
        if not (self._present(life) and (self._frozen[life] or now < self._starved_until.get(life, 0.0))):
            del self._frozen[life]
            self._starved_until.pop(life, None)
            if self._present(life):
                supervisor.poll(replica, Vitals(Condition.IDLE))
            return
        hub.kernel.at(now + POLL_S, self._poll, life)
        if now < self._away_until[replica]:
            return
        round_s = hub.config.timeouts.round
        if self._frozen[life]:
            found = supervisor.poll(replica, Vitals(Condition.SUSPENDED, round_s=round_s))
        else:
            vitals = Vitals(Condition.BUSY, round_s=round_s)
            found = supervisor.stalls.poll(replica, vitals, lambda: self._is_expendable(replica))
        if found is not None and not found.can_save:
            hub.reached("launcher.no_lease", (replica, 0), now)
            self.end(replica, found.reason, now, Ended.HUNG)

    def _is_expendable(self, replica: Replica) -> bool:
        """Whether the newest state is saved, or held by another replica that has not stalled. If not, a real
        launcher would have the stalled replica save it, which is not emulated."""
        head = self._hub.store.head
        if head is None:
            return False
        healthy = {
            MemberId(life[0], incarnation)
            for life, incarnation in self._registered.items()
            if life[0] != replica and self._present(life) and life not in self._frozen
        }
        return bool(head.stored(head.end.lineage) or healthy.intersection(head.end.contributors))


HEAR: dict[type[HubMessage], Callable[[Launcher, Any, float], None]] = {
    Died: Launcher._died,
    Frozen: Launcher._froze,
    Left: Launcher._left,
    _Starved: Launcher._starved,
}


def _ignore(answer: s.Answer, now: float) -> None:
    """Discard the store's answer, which a launcher does not wait for."""
