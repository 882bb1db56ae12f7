"""Emulated launchers, one per replica. They start processes and detect deaths. After a death they end the
rest of the replica, expire its lease, and restart it after a modelled delay.

The real launcher's ``Supervisor`` decides whether a replica is stuck, whether and when it is restarted, and
whether the job is given up. With ``restart_rules`` below 2 it has the limits of ``--tries 0``.
``GpuPool`` says which layouts the working GPUs allow, and the ``Supervisor`` decides whether a replica may
shrink or grow now.
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

import faultinject
from ftruntime.health.heartbeat import Condition, Vitals
from ftruntime.launch.rules.failure import Cause, Ended, Failure
from ftruntime.launch.rules.stalls import POLL_S
from ftruntime.launch.rules.supervisor import Backoff, Limits, ProcessState, Supervisor
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Address, Incarnation, MemberId, Position, Replica
from ftruntime.protocol.shrink import ShrunkLayout

from ..cluster.consensus_store import EmulatedStore
from . import commands
from .gpu_pool import WHOLE, GpuPool
from .interface import EmulatedJob
from .spans import Spans

# These delays come on top of the modelled time for allocating hosts and starting processes.
BACKOFF = Backoff(rest_s=0.0, first_s=10.0, longest_s=640.0, short_s=120.0)
FIRST_WARM_UP_S = 1.0  # a run begins with processes that are warm
LEAVES_WITHIN_S = 180.0  # a replica that has not left by then is killed


class Launcher:
    """Emulates the launchers of all replicas, which start, monitor and restart their processes.

    lives:   how often each replica was started
    states:  "up", "catching up", "restarting" or "down" for each replica
    given_up:  why the job cannot go on, once a replica is out of retries
    layouts:   the layout of each running life that is shrunk
    end_run:   ends the emulation, whichever step it has reached
    """

    def __init__(
        self, job: EmulatedJob, store: EmulatedStore, spans: Spans, end_run: Callable[[float], None]
    ) -> None:
        self._job, self._store, self._spans, self._end_run = job, store, spans, end_run
        replicas = job.config.replicas
        self.lives = [0] * replicas
        self.states = ["restarting"] * replicas
        # The lives that were started, and of which not all processes are gone yet.
        self._living: set[commands.Life] = set()
        self._registered: dict[commands.Life, Incarnation] = {}
        self._ending: dict[commands.Life, tuple[str, bool]] = {}  # why, and whether it is to start again
        limits = Limits(tries=None if job.settings.restart_rules == 2 else 0)
        self.supervisor = Supervisor(range(replicas), BACKOFF, limits)
        self._frozen: dict[commands.Life, set[Position]] = {}  # the lives that are being polled
        self._starved_until: dict[commands.Life, float] = {}
        self._refused: set[Replica] = set()  # down until an operator has corrected their configuration
        self.given_up = ""
        self._delay = [0.0] * replicas
        self._start_up_s = [0.0] * replicas  # what the latest restart takes without any delay
        self._away_until = [0.0] * replicas  # until when each launcher is down
        self._warm_up = [FIRST_WARM_UP_S] * replicas
        self._second_after: dict[Replica, float] = {}
        self._hangs: set[Address] = set()  # ranks of which the next process hangs as soon as it has started
        self.hung_from_start: dict[commands.Life, tuple[Position, ...]] = {}
        self._misconfigured: dict[Replica, bool] = {}  # whether in its program, and not in its settings
        self.other_programs: set[commands.Life] = set()
        self._pool = GpuPool(job.settings)
        self.layouts: dict[commands.Life, ShrunkLayout] = {}
        self._running = [WHOLE] * replicas  # of the newest life
        self._broke: set[Replica] = set()  # a GPU of the newest life is broken
        self._waiting: list[Replica] = []  # for a repair or a spare, in order of arrival

    def start_all(self, now: float) -> None:
        def start(_: object, at: float) -> None:
            for replica in range(len(self.lives)):
                self._start(replica, at)

        if self._job.settings.models_repairs:  # GPUs that break at time 0 count for the first lives
            self._job.kernel.at(now + commands.COMMAND_S, start, None)
        else:
            start(None, now)

    def runs(self, replica: Replica) -> bool:
        """Whether the replica has running processes that are not being ended."""
        return self.states[replica] in ("up", "catching up")

    def hear(self, report: commands.HubMessage, now: float) -> None:
        HEAR[type(report)](self, report, now)

    def see(self, head: Head, now: float) -> None:
        for replica in self.supervisor.see_head(head, now):
            self._restart_later(replica, now)

    def preempt(self, replica: Replica) -> None:
        """Record that the present life is asked to leave or loses a host, so that its end costs no retry."""
        self.supervisor.announced(replica, Cause.PREEMPTED)

    # -- starting ----------------------------------------------------------------------------------

    def _start(self, replica: Replica, now: float) -> None:
        layout = self._allocate(replica, now)
        if layout is None:
            return
        life = (replica, self.lives[replica])
        vetoed = bool(layout.missing and self.supervisor.shrink_refusal(replica))
        layout = self._running[replica] = WHOLE if vetoed else layout
        self._broke.discard(replica)
        if layout.missing:
            ranks = self._job.config.ranks_per_replica
            if self._job.settings.gpus_per_replica != ranks:  # the last rank stands for the missing GPUs
                layout = msgspec.structs.replace(layout, missing=(ranks - 1,))
            self.layouts[life] = layout
            self._job.reached("launcher.shrink", (replica, 0), now)
        self.lives[replica] += 1
        self.states[replica] = "catching up"
        self.supervisor.started(replica, now + commands.COMMAND_S, layout.missing)
        self._living.add(life)
        self._job.reached("launcher.start", (replica, 0), now)
        self._job.command(self._order(life), now)
        if vetoed:
            self._find_broken(replica, now)

    def _stays_away(self, replica: Replica) -> bool:
        """Whether the replica is retired or removed from the job, and so must not be restarted."""
        status = self.supervisor[replica]
        return status.retired or status.state is ProcessState.AWAY

    def _order(self, life: commands.Life) -> commands.Start:
        replica = life[0]
        hang = tuple(sorted(position for r, position in self._hangs if r == replica))
        self._hangs -= {(replica, position) for position in hang}
        if hang:
            self.hung_from_start[life] = hang
        other_program = self._misconfigured.get(replica, False)
        if other_program:
            self.other_programs.add(life)
        misconfigured = replica in self._misconfigured and not other_program
        return commands.Start(
            life, self._warm_up[replica], hang, misconfigured, self.layouts.get(life), other_program
        )

    def registered(self, life: commands.Life, incarnation: Incarnation) -> None:
        """Record that the leader of ``life`` has registered with the store as ``incarnation``."""
        self._registered[life] = incarnation
        if self._present(life):
            self.supervisor.registered(life[0], incarnation)
        if life in self.layouts:
            self._review(life[0], self._job.kernel.now)

    def delay(self, replica: Replica, seconds: float) -> None:
        """Make the replica's next restart begin ``seconds`` later."""
        if not self._job.settings.delays_overlap:
            self._delay[replica] += seconds
        elif self.states[replica] == "restarting":
            # A further host boots. That holds up the restart that is under way, and not the one after it.
            ready = self._job.kernel.now + seconds + self._start_up_s[replica]
            self._away_until[replica] = max(self._away_until[replica], ready)
        else:
            self._delay[replica] = max(self._delay[replica], seconds)

    def lose(self, replica: Replica, now: float) -> None:
        """End the replica, and never start it again."""
        self._refused.discard(replica)
        self.supervisor.retire(replica)
        if self.runs(replica):
            self.end(replica, "lost for ever", now)
        else:
            self.states[replica] = "down"

    def _restart_later(self, replica: Replica, now: float) -> None:
        settings = self._job.settings
        if self._stays_away(replica):
            self.states[replica] = "down"
            if set(self.states) == {"down"} and not self._refused and settings.agreed_end:
                self._end_run(now)
            return
        if self._allocate(replica, now) is None:
            return
        self.states[replica] = "restarting"
        seconds = settings.restart_seconds  # None: drawn from published restart times
        if settings.reshard_seconds is not None and self._pool.layout(replica, now) != self._running[replica]:
            seconds = settings.reshard_seconds
        restart = faultinject.draw_restart(
            settings.gpus_per_replica,
            seed=settings.seed,
            replica=replica,
            life=self.lives[replica],
            seconds=seconds,
        )
        self.supervisor.placed(replica)
        backoff = self.supervisor.next_rest_s(replica, now, self._warm_up[replica])
        self._warm_up[replica] = restart.first_step
        wait = restart.allocation + restart.communicator_init
        self._start_up_s[replica] = wait
        wait += self._delay[replica] + (backoff if settings.restart_backoff else 0.0)
        self._delay[replica] = 0.0
        self._job.kernel.at(now + wait, self._restart, (replica, self.lives[replica]))

    def _restart(self, which: commands.Life, now: float) -> None:
        replica, life = which
        if now < self._away_until[replica]:
            self._job.kernel.at(self._away_until[replica], self._restart, which)
        elif life == self.lives[replica] and not self._stays_away(replica):
            self._start(replica, now)
            if self.lives[replica] > life and replica in self._second_after:
                self._job.kernel.at(now + self._second_after.pop(replica), self._second, which)

    # -- ending --------------------------------------------------------------------------------------

    def _newest(self, replica: Replica) -> commands.Life:
        return replica, self.lives[replica] - 1

    def _present(self, life: commands.Life) -> bool:
        """Whether ``life`` is its replica's newest incarnation, is running, and is not being shut down."""
        return life == self._newest(life[0]) and self.runs(life[0])

    def _died(self, report: commands.Died, now: float) -> None:
        replica = report.life[0]
        if now < self._away_until[replica]:
            self._job.kernel.at(self._away_until[replica], self.hear, report)
        elif self._present(report.life):
            self._job.reached("launcher.death", (replica, 0), now)
            self.end(replica, "a process died", now, Ended.KILLED)
        elif report.life in self._living and report.life not in self._ending:
            self._end(report.life, "a process died", False, now)  # it has a successor, and others of it live

    def _left(self, report: commands.Left, now: float) -> None:
        replica, number = report.life
        if number != self.lives[replica] - 1 or self.states[replica] == "restarting":
            self._end(report.life, report.reason, False, now)  # a zombie: processes of one life end together
            return
        if not report.restart:
            if replica in self._misconfigured and not self._stays_away(replica):
                self._refused.add(replica)
            self.supervisor.retire(replica)
        if self.runs(replica):
            self.end(replica, report.reason, now)

    def end(self, replica: Replica, reason: str, now: float, how: Ended = Ended.LEFT) -> None:
        """End the replica's remaining processes and schedule its restart. Its lease is expired once they have
        exited."""
        life, was_growing = self._newest(replica), self.supervisor[replica].growing
        self._job.reached("launcher.end", (replica, 0), now)
        reason = self._fail(replica, Failure(reason, how, lost_gpu=replica in self._broke), now)
        self._end(life, reason, not self._stays_away(replica), now)
        self._store.unwatch(replica)
        self._spans.restart(replica, now)
        self._restart_later(replica, now)
        self._job.injector.life_ended(life, now)
        if was_growing:  # it is the turn of the next one
            self._review_all(None, now)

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
        needed = self._job.config.min_replicas - retired
        if why := self.supervisor.cannot_go_on(needed, now):
            self.given_up = f"{why}; replica {replica}: {verdict.reason}"
            self.supervisor.end_job()
            self._end_run(now)
        return verdict.reason

    def _end(self, life: commands.Life, reason: str, restart: bool, now: float) -> None:
        self._job.command(commands.End(life), now)
        self._ending.setdefault(life, (reason, restart))
        self._job.kernel.afar(now + 2.0 * commands.COMMAND_S, life, self.ended, life)

    def ended(self, life: commands.Life, now: float) -> None:
        """Log the exit of ``life`` and expire its lease, now that all its processes are gone."""
        self.layouts.pop(life, None)
        found = self._ending.pop(life, None)
        if found is None:
            return
        self._living.discard(life)
        reason, restart = found
        incarnation = self._registered.pop(life, 0)
        if incarnation:
            member = MemberId(life[0], incarnation)
            self._job.log(["exit", now, member.replica, member.incarnation, reason, restart])
            self._store.submit(member.replica, s.Expire(member), lambda answer, now: None)

    def detach(self, replica: Replica, now: float) -> None:
        """Treat the processes as dead without ending them: they may return as zombies."""
        self.preempt(replica)
        self._fail(replica, Failure("it is presumed dead", Ended.HUNG), now)
        self._spans.restart(replica, now)
        self._restart_later(replica, now)

    def _froze(self, report: commands.Frozen, now: float) -> None:
        if not report.is_frozen:
            self._frozen.get(report.life, set()).discard(report.position)
            return
        self._watch(report.life, now)
        self._frozen[report.life].add(report.position)

    def _starved(self, report: commands._Starved, now: float) -> None:
        self._watch(report.life, now)
        self._starved_until[report.life] = max(report.until, self._starved_until.get(report.life, 0.0))

    def _watch(self, life: commands.Life, now: float) -> None:
        if life not in self._frozen:
            self._frozen[life] = set()
            self._job.kernel.at(now + POLL_S, self._poll, life)

    def _poll(self, life: commands.Life, now: float) -> None:
        """Ask the supervisor about a life for as long as a process is frozen or waits for samples. A healthy
        life is not polled, since that would only cost time."""
        replica, job, supervisor = life[0], self._job, self.supervisor
        if not (self._present(life) and (self._frozen[life] or now < self._starved_until.get(life, 0.0))):
            del self._frozen[life]
            self._starved_until.pop(life, None)
            if self._present(life):
                supervisor.poll(replica, Vitals(Condition.IDLE))
            return
        job.kernel.at(now + POLL_S, self._poll, life)
        if now < self._away_until[replica]:
            return
        round_s = job.config.timeouts.round
        if self._frozen[life]:
            found = supervisor.poll(replica, Vitals(Condition.SUSPENDED, round_s=round_s))
        else:
            vitals = Vitals(Condition.BUSY, round_s=round_s)
            found = supervisor.stalls.poll(replica, vitals, lambda: self._is_expendable(replica))
        if found is not None and not found.can_save:
            job.reached("launcher.no_lease", (replica, 0), now)
            self.end(replica, found.reason, now, Ended.HUNG)

    def _is_expendable(self, replica: Replica) -> bool:
        """Whether the newest state is saved, or held by another replica that has not stalled. If not, a real
        launcher would have the stalled replica save it, which is not emulated."""
        head = self._store.head
        if head is None:
            return False
        healthy = {
            MemberId(life[0], incarnation)
            for life, incarnation in self._registered.items()
            if life[0] != replica and self._present(life) and life not in self._frozen
        }
        return bool(head.stored(head.end.lineage) or healthy.intersection(head.end.contributors))

    # -- launcher faults ---------------------------------------------------------------------------

    def hang_next(self, address: Address) -> commands.Life:
        """Make the rank at ``address`` hang at its next start, and return (replica, number of that start)."""
        self._hangs.add(address)
        return (address[0], self.lives[address[0]])

    def start_beside(self, replica: Replica, now: float) -> None:
        """Start a new life of ``replica`` at once, although the present one still runs."""
        self._job.command(commands.Detach(replica), now)
        self._spans.restart(replica, now)
        self._start(replica, now)

    def twice(self, replica: Replica, seconds: float) -> None:
        """Make the launcher start the replica a second time, ``seconds`` after its next restart."""
        self._second_after[replica] = seconds

    def _second(self, life: commands.Life, now: float) -> None:
        if self._present(life):
            self.start_beside(life[0], now)

    def stop_looking(self, replica: Replica, until: float) -> None:
        """Make the launcher of ``replica`` do nothing until the time ``until``."""
        self._away_until[replica] = max(self._away_until[replica], until)

    # -- operators ---------------------------------------------------------------------------------

    def ask_to_leave(self, replica: Replica, now: float, sigterm: bool = False) -> None:
        """Ask the replica to leave between two steps, and end it if it does not do so in time."""
        life = self._newest(replica)
        self.preempt(replica)
        self._job.kernel.at(now + LEAVES_WITHIN_S, self._make_leave, life)
        self._job.command(commands.AskToLeave(life, sigterm), now)

    def _make_leave(self, life: commands.Life, now: float) -> None:
        if self._present(life):
            self.end(life[0], "it did not leave in time", now)

    def give_up(self, replica: Replica) -> None:
        """Stop restarting ``replica``."""
        self.supervisor.retire(replica)
        if not self.runs(replica):
            self.states[replica] = "down"

    def take_back(self, replica: Replica, now: float) -> None:
        """Allow a replica that an operator removed to run again, and schedule its restart if it is down."""
        self.supervisor.revive(replica)
        if self.states[replica] == "down":
            self._restart_later(replica, now)

    def reconfigure(self, replica: Replica, now: float, program: bool = False) -> bool:
        """Restart ``replica`` with a configuration that differs from the job's, or with a different program
        if ``program`` is true. Return whether it was restarted. A replica that is not running, or is already
        misconfigured, is left alone."""
        if not self.runs(replica) or replica in self._misconfigured:
            return False
        self._misconfigured[replica] = program
        self.preempt(replica)
        self.end(replica, "the operator restarts it with another configuration", now)
        return True

    def configure_again(self, replica: Replica, now: float) -> None:
        """Restart a misconfigured ``replica`` with the job's configuration, as an operator would."""
        self._misconfigured.pop(replica, None)
        if replica in self._refused:
            self._refused.discard(replica)
            self.take_back(replica, now)
        elif self.runs(replica):  # it could not register so far
            self.preempt(replica)
            self.end(replica, "the operator restarts it with the right configuration", now)

    # -- broken GPUs -------------------------------------------------------------------------------

    def gpus_broke(self, replica: Replica, gpus: Iterable[int], repaired_at: float, now: float) -> None:
        self._pool.fail(replica, gpus, repaired_at, now)
        self._job.kernel.at(repaired_at, self._review_all, None)
        self._broke.add(replica)
        if self.runs(replica) and now <= (self.supervisor[replica].started_s or 0.0):
            self._find_broken(replica, now)

    def _find_broken(self, replica: Replica, now: float) -> None:
        """Make the replica crash during its start-up, because one of its GPUs is broken."""
        self._broke.add(replica)
        self._job.kernel.at(now + commands.SEES_DEATH_S, self.hear, commands.Died(self._newest(replica), 0))

    def gpus_repaired(self, replica: Replica, now: float) -> None:
        self._pool.repair(replica)
        self._review(replica, now)

    def _review_all(self, _: object, now: float) -> None:
        for replica in dict.fromkeys([*self._waiting, *range(len(self.lives))]):
            self._review(replica, now)

    def _review(self, replica: Replica, now: float) -> None:
        """Start a replica that waits, or grow a shrunk one, if it has the GPUs for that now."""
        life = self._newest(replica)
        may_grow = life in self._registered and self.supervisor.may_grow(replica)
        if now < self._away_until[replica]:
            self._job.kernel.at(self._away_until[replica], self._review, replica)
        elif replica in self._waiting:
            self._restart_later(replica, now)
        elif may_grow and self._pool.should_grow(replica, self._running[replica], now):
            self._pool.allocate(replica, now)
            self.supervisor.set_growing(replica, True)
            self._job.reached("launcher.grow", (replica, 0), now)
            self._job.command(commands.AskToGrow(life), now)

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


HEAR: dict[type[commands.HubMessage], Callable[[Launcher, Any, float], None]] = {
    commands.Died: Launcher._died,
    commands.Frozen: Launcher._froze,
    commands.Left: Launcher._left,
    commands._Starved: Launcher._starved,
}
