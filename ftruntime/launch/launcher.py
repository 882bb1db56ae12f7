"""Starts the processes of replicas, sees them die, and restarts them (docs/launch.md).

Unlike torchrun it also ends the lease of a replica that died, so that the others need not wait for it.

    a replica   leaves to  when
    ----------  ---------  ----------------------------------------------------------------------
    RESTING     RUNNING    its delay is over and it has hosts: all ranks start as the next life
                ENDING     they cannot be: the disk is full, or there is no room for another process
                DONE       it has no hosts, and the others have finished the job
    RUNNING     ENDING     a rank died or left, or the lease ended long ago: the rest is killed
                DONE       every rank ended well
    ENDING      RESTING    the kernel has let go of all of them: the lease is expired
                AWAY       a rank left for good: fenced, or the job stops; or so many lives in a row have
                           failed at once that the next one would, too

Nothing here waits for a process: one that hangs in the kernel keeps its own replica away and no other.
"""

from __future__ import annotations

import enum
import math
import signal
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver.journal import Journal
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.limits import hang_seconds
from ftruntime.observe import Failure, Report, say
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId, Position, Replica
from ftruntime.protocol.leader import GROWS
from ftruntime.stores import RankEndpoint, StoreCallbacks, Where, connect
from ftruntime.wire import Loop, PeerIdentity, Timer

from .gpu_loss import GpuLoss, is_gpu_loss
from .processes import KILL_S, Hosts, Process, ThisMachine, kill_all
from .repeated_errors import RepeatedErrors, with_step
from .restart_policy import QUICK_S, RestartPolicy
from .tell import tell_leader

DRAIN_S = 1.0  # for the last requests to reach the store
RETRY_S = 0.5  # between attempts to get hosts
REPEAT_S = 10.0  # between messages about that
GROW_S = 1.0  # between looks for GPUs that are back
VERDICT_S = 0.5  # for the rank whose GPU is lost to exit, if a peer has exited first
Spawn = Callable[[Replica, Position, int], Process]


class ProcessState(enum.Enum):
    RESTING = "resting"
    RUNNING = "running"
    ENDING = "ending"
    AWAY = "away"
    DONE = "done"


ALIVE = (ProcessState.RUNNING, ProcessState.ENDING)  # it has processes
FINAL = (ProcessState.AWAY, ProcessState.DONE)
FINISHED = ("it has trained to the end", ProcessState.DONE)


class _Replica:
    """The processes and the state of one replica."""

    def __init__(self, number: Replica, life: int, tries: int) -> None:
        self.number, self.life = number, life
        self.state = ProcessState.RESTING
        self.verdict = FINISHED  # why it leaves when its last process is gone, and to which state
        self.processes: dict[Position, Process] = {}
        self.running: set[Position] = set()
        self.missing: tuple[Position, ...] = ()  # positions without a process in this life
        self.leader: RankEndpoint | None = None
        self.growing = False
        self.waiting, self.warn_at = "", 0.0  # why it cannot start, and when that is reported next
        self.hang_timer: Timer | None = None  # runs while it has no lease
        self.since = 0.0
        self.policy = RestartPolicy(tries)
        self.failures: deque[Failure] = deque(maxlen=8)


class Launcher:
    """Runs ``replicas`` of ``ranks`` processes each, made by ``spawn(replica, position, life)``.

    rest_s:   before a replica is started again; doubled for each short life in a row, up to ``longest_s``
    folder:   where lives are counted, so that a launcher that is itself started anew goes on counting
    journal:  for the entries crash and exit; None: none are written
    changed:  called with a replica whenever its state has changed
    tries:    lives that may fail at once, or at one step, before a replica is given up; 0: any number
    error:    of what the process at (replica, position) has died, if it is known
    hosts:    where the processes run; None: on this machine
    gpu_loss: None: a replica always starts with all ranks
    """

    def __init__(
        self,
        loop: Loop,
        replicas: list[Replica],
        ranks: int,
        spawn: Spawn,
        store: Where,
        token: bytes,
        job: str,
        folder: Path,
        rest_s: float = 1.0,
        longest_s: float = 300.0,
        journal: Journal | None = None,
        changed: Callable[[Replica], object] = lambda replica: None,
        tries: int = 0,
        error: Callable[[Replica, Position], str] = lambda replica, position: "",
        hosts: Hosts | None = None,
        gpu_loss: GpuLoss | None = None,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._loop, self._ranks, self._spawn, self._folder = loop, ranks, spawn, folder
        self._rest_s, self._longest_s, self._journal, self._changed = rest_s, longest_s, journal, changed
        self._error, self._hosts, self._hang_s = error, hosts or ThisMachine(loop), hang_seconds()
        self._replicas = {number: _Replica(number, self._lives_before(number), tries) for number in replicas}
        self.head: Head | None = None
        self._calls = 0
        self.repeated = RepeatedErrors(tries)
        self.noticed = False  # no replica is started any more
        self._gpu_loss, self._tell = gpu_loss, partial(tell_leader, loop, token, job)
        callbacks = StoreCallbacks(lambda call, answer: None, self._watched, self._found_leaders)
        self._client = connect(loop, store, token, PeerIdentity("launcher", job), callbacks)
        loop.soon(self._start_all)
        if gpu_loss is not None:
            loop.after(GROW_S, partial(self._grow, gpu_loss))

    # -- queries -------------------------------------------------------------------------------

    def state(self, number: Replica) -> ProcessState:
        return self._replicas[number].state

    def life(self, number: Replica) -> int:
        return self._replicas[number].life

    def missing(self, number: Replica) -> tuple[Position, ...]:
        return self._replicas[number].missing

    def growing(self, number: Replica) -> bool:
        return self._replicas[number].growing

    def reason(self, number: Replica) -> str:
        """Of its last failure; "" if there was none."""
        failures = self._replicas[number].failures
        return failures[-1].cause if failures else ""

    def pid(self, number: Replica, position: Position) -> int:
        """Raises KeyError while it is not running."""
        return self._replicas[number].processes[position].pid

    def incarnation(self, number: Replica) -> int:
        """Of the present life; 0 while it has not registered."""
        if self.head is None or number >= len(self.head.incarnations):  # relaunched with more replicas
            return 0
        incarnation, nonce = self.head.incarnations[number]
        return incarnation if nonce.startswith(f"{number}/{self._replicas[number].life}/") else 0

    # -- starting ------------------------------------------------------------------------------

    def _lives_before(self, number: Replica) -> int:
        path = self._folder / f"replica-{number}.lives"
        return int(path.read_text()) if path.exists() else 0

    def _count(self, replica: _Replica) -> None:
        """On the disk before the life begins: no two lives have one number."""
        durable(self._folder / f"replica-{replica.number}.lives", str(replica.life + 1).encode())

    def _start_all(self) -> None:
        for replica in self._replicas.values():
            self._start(replica)

    def _start(self, replica: _Replica) -> None:
        if replica.state is not ProcessState.RESTING or self.noticed:
            return
        loss = self._gpu_loss
        replica.missing = loss.missing(replica.number, first=not replica.since) if loss else ()
        replica.growing = False
        replica.waiting = self._hosts.reserve(
            replica.number, replica.missing, loss.lost if loss else frozenset()
        )
        if replica.waiting:
            self._wait_for_hosts(replica)
            return
        replica.state, replica.since, replica.verdict = ProcessState.RUNNING, self._loop.now(), FINISHED
        try:
            self._count(replica)
            for position in sorted(set(range(self._ranks)) - set(replica.missing)):
                self._watch(replica, position, self._spawn(replica.number, position, replica.life))
        except OSError as error:
            self._fail(replica, f"it cannot be started: {error}", at_once=True)
            self._ended(replica)
        else:
            self._state_changed(replica)

    def _wait_for_hosts(self, replica: _Replica) -> None:
        if not self.busy and any(other.state is ProcessState.DONE for other in self._replicas.values()):
            replica.state, replica.waiting = ProcessState.DONE, ""
            self._state_changed(replica)
            return
        if self._loop.now() >= replica.warn_at:
            replica.warn_at = self._loop.now() + REPEAT_S
            say(f"replica {replica.number} {replica.waiting}")
            self._publish(replica)
        life = replica.life
        self._loop.after(RETRY_S, lambda: self._start(replica) if replica.life == life else None)

    def adopt(self, number: Replica, life: int, processes: dict[Position, Process]) -> bool:
        """Take over ranks that an earlier launcher started. False if they are not the newest life."""
        replica = self._replicas.get(number)
        if replica is None or replica.since or replica.life != life + 1:
            return False
        replica.life, replica.state, replica.since = life, ProcessState.RUNNING, self._loop.now()
        replica.waiting, replica.missing = "", tuple(p for p in range(self._ranks) if p not in processes)
        for position, process in processes.items():
            self._watch(replica, position, process)
        self._state_changed(replica)
        return True

    def _watch(self, replica: _Replica, position: Position, process: Process) -> None:
        replica.processes[position] = process
        self._hosts.watch(process, partial(self._exited, replica, replica.life, position))
        replica.running.add(position)

    def _grow(self, loss: GpuLoss) -> None:
        """One replica at a time, and after those that are restarting, so that no two count on one spare."""
        self._loop.after(GROW_S, partial(self._grow, loss))
        replicas = [r for r in self._replicas.values() if r.state not in FINAL and not r.waiting]
        if self.noticed or any(r.growing or r.state is not ProcessState.RUNNING for r in replicas):
            return
        for replica in replicas:
            leader = replica.leader
            if not replica.missing or leader is None or leader.life != replica.life:
                continue
            if loss.can_grow(replica.number, len(replica.missing)):
                replica.growing = True
                self._tell(leader, "grow", partial(self._told_to_grow, replica))
                return

    def _told_to_grow(self, replica: _Replica, refusal: str) -> None:
        replica.growing &= not refusal

    # -- ending --------------------------------------------------------------------------------

    def _exited(self, replica: _Replica, life: int, position: Position) -> None:
        """Only the first failure and the last exit need a look at all ranks, which may be thousands."""
        if life != replica.life or replica.state not in ALIVE:
            return
        replica.running.discard(position)
        failed = replica.processes[position].poll()
        first = failed and replica.state is ProcessState.RUNNING
        if first and replica.running and self._gpu_loss and not self._lost_gpu(replica, position):
            self._loop.after(VERDICT_S, partial(self._verdict_is_due, replica, life))
        elif first or not replica.running:
            self._ended(replica)

    def _verdict_is_due(self, replica: _Replica, life: int) -> None:
        if (replica.life, replica.state) == (life, ProcessState.RUNNING):
            self._ended(replica)

    def _lost_gpu(self, replica: _Replica, position: Position) -> bool:
        return is_gpu_loss(replica.processes[position].poll() or 0, self._error(replica.number, position))

    def _ended(self, replica: _Replica) -> None:
        """Act on the exit statuses. A rank that ended well waits for the others."""
        failed = {p: status for p, x in replica.processes.items() if (status := x.poll())}
        if failed and replica.state is ProcessState.RUNNING:
            self._judge(replica, failed)
        if all(process.poll() is not None for process in replica.processes.values()):
            self._leave(replica, *replica.verdict)

    def _judge(self, replica: _Replica, failed: dict[Position, int]) -> None:
        """Find the reason from the statuses of the ranks that failed, and end the life."""
        incarnation = self.incarnation(replica.number)
        for position, status in failed.items():
            if status not in (AGAIN, FOR_GOOD):
                self._log("crash", replica.number, incarnation, position, _cause(status))
        lost = self._record_lost_gpus(replica, failed)
        position, status = min((lost or failed).items(), key=lambda found: found[1] == AGAIN)  # a crash first
        error = self._error(replica.number, position)
        reason = f"rank {position} {_cause(status)}" + (f": {error}" if error else "")
        if replica.growing and not lost and AGAIN in failed.values():
            reason = GROWS
        replica.policy.proved |= incarnation > 0 and self._loop.now() - replica.since >= QUICK_S
        at_once = self._failed_at_once(replica, incarnation, status)
        if self._gpu_loss is not None and replica.missing:
            by_error = not lost and (at_once or not incarnation)
            if not (by_error and self._layout_is_pending()):
                self._gpu_loss.shrunk_life_ended(replica.number, by_error)
            if not incarnation:  # a whole life may do better
                self._fail(replica, reason, at_once=False)
                return
        by_script = status > 0 and status not in (AGAIN, FOR_GOOD)
        if by_script and self.head is not None and (incarnation or self.head.finished):
            reason = with_step(reason, self.head.end.step)
        self._fail(replica, reason, at_once, FOR_GOOD in failed.values())

    def _layout_is_pending(self) -> bool:
        """Until a whole replica has joined, shrunk lives read the layout of an earlier launch, whose settings
        may differ."""
        whole = [r for r in self._replicas.values() if r.state is ProcessState.RUNNING and not r.missing]
        return bool(whole) and not any(self.incarnation(replica.number) for replica in whole)

    def _record_lost_gpus(self, replica: _Replica, failed: dict[Position, int]) -> dict[Position, int]:
        """Returns those of ``failed`` whose GPU is lost. A scheduler kills healthy ranks after a notice."""
        if self._gpu_loss is None or self.noticed:
            return {}
        lost = {position: status for position, status in failed.items() if self._lost_gpu(replica, position)}
        for position, status in lost.items():
            self._gpu_loss.lose(
                replica.number, position, self._error(replica.number, position) or _cause(status)
            )
        return lost

    def _failed_at_once(self, replica: _Replica, incarnation: int, status: int) -> bool:
        """Whether a life failed before it was of any use. One that was killed while it trained has not."""
        at_once = incarnation == 0 or (status > 0 and self._loop.now() - replica.since < QUICK_S)
        return status != AGAIN and at_once

    def _fail(self, replica: _Replica, reason: str, at_once: bool, for_good: bool = False) -> None:
        """This life is over: kill what is left of it. The replica leaves when the last process is gone."""
        given_up = self.repeated.failed(replica.number, reason) or replica.policy.failed(reason, at_once)
        replica.state = ProcessState.ENDING
        replica.verdict = (
            given_up or reason,
            ProcessState.AWAY if for_good or given_up else ProcessState.RESTING,
        )
        for process in replica.processes.values():
            process.kill()
        life = replica.life
        self._loop.after(KILL_S, lambda: self._check_killed(replica, life))

    def _check_killed(self, replica: _Replica, life: int) -> None:
        """A process hangs in the kernel, or there was no descriptor left to watch it."""
        if (replica.life, replica.state) != (life, ProcessState.ENDING):
            return
        there = [str(process.pid) for process in replica.processes.values() if process.poll() is None]
        if there:
            say(f"replica {replica.number} waits for process {', '.join(there)}, killed {KILL_S:g} s ago")
        self._ended(replica)
        self._loop.after(KILL_S, lambda: self._check_killed(replica, life))

    def _leave(self, replica: _Replica, reason: str, state: ProcessState) -> None:
        """All of its processes are gone: end its lease, and start it again if it is to come back."""
        incarnation = self.incarnation(replica.number)
        if incarnation:
            self._calls += 1
            self._client.ask(self._calls, s.Expire(MemberId(replica.number, incarnation)))
        self._log("exit", replica.number, incarnation, reason, state is ProcessState.RESTING)
        if state is not ProcessState.DONE:
            replica.failures.append(Failure(time.time(), 0, replica.number, reason))
        replica.processes.clear()
        replica.running.clear()
        replica.warn_at = 0.0
        replica.state = state
        if state is ProcessState.RESTING:
            replica.life += 1
            self._loop.after(self._rest(replica), lambda: self._start(replica))
        self._state_changed(replica)

    def _state_changed(self, replica: _Replica) -> None:
        self._publish(replica)
        self._changed(replica.number)

    def _publish(self, replica: _Replica) -> None:
        """For ``fthsdp status``."""
        self._client.publish(
            Report(
                "launcher",
                replica.number,
                self.incarnation(replica.number),
                time.time(),
                replica.state.value,
                failures=tuple(replica.failures),
                waiting=replica.waiting,
            )
        )

    def _rest(self, replica: _Replica) -> float:
        """One that keeps crashing waits longer each time (design 3.5)."""
        short = self._loop.now() - replica.since < QUICK_S
        return min(self._longest_s, self._rest_s * 2.0 ** replica.policy.doubled(short))

    def give_notice(self) -> None:
        """Have every replica save what only it has, and end. Whoever does not is ended by ``close``."""
        self.noticed = True
        for replica in self._replicas.values():
            for process in replica.processes.values():
                if process.poll() is None:
                    process.terminate()

    @property
    def busy(self) -> bool:
        """Whether any process is there."""
        return any(replica.state in ALIVE for replica in self._replicas.values())

    def close(self) -> None:
        """End every process that is still there."""
        there = [replica for replica in self._replicas.values() if replica.state in ALIVE]
        for replica in there:
            replica.state = ProcessState.AWAY
        kill_all(process for replica in there for process in replica.processes.values())
        self._client.drain(DRAIN_S)
        self._client.close()

    # -- the store, the log --------------------------------------------------------------------

    def _watched(self, change: s.Change) -> None:
        if isinstance(change, s.HeadChanged):
            self.head = change.head
        elif isinstance(change, s.LeaseChanged) and change.member.replica in self._replicas:
            self._lease_changed(self._replicas[change.member.replica], change)

    def _found_leaders(self, ranks: tuple[RankEndpoint, ...]) -> None:
        for rank in ranks:
            if rank.position == 0 and rank.replica in self._replicas:
                self._replicas[rank.replica].leader = rank

    def _lease_changed(self, replica: _Replica, change: s.LeaseChanged) -> None:
        if change.member.incarnation != self.incarnation(replica.number):
            return
        if self._gpu_loss and change.live and replica.state is ProcessState.RUNNING and not replica.missing:
            self._gpu_loss.whole_life_joined(replica.number)
        if replica.hang_timer is not None:
            replica.hang_timer.cancel()
            replica.hang_timer = None
        if not change.live and self._hang_s < math.inf:
            replica.hang_timer = self._loop.after(self._hang_s, partial(self._frozen, replica, replica.life))

    def _frozen(self, replica: _Replica, life: int) -> None:
        """A process whose threads all hang cannot end itself. It is killed only while another replica has a
        lease: otherwise the job is over, or this one may hold its only state."""
        running = [other for other in self._replicas.values() if other.state is ProcessState.RUNNING]
        leased = any(other.hang_timer is None and self.incarnation(other.number) for other in running)
        if leased and self._client.up and replica.life == life and replica in running:
            self._fail(replica, f"it hangs: no lease for {self._hang_s:g} s (FTHSDP_HANG_SECONDS)", False)

    def _log(self, kind: str, replica: Replica, incarnation: int, *fields: object) -> None:
        """A life that never registered has no name to be logged by."""
        if self._journal is not None and incarnation:
            try:
                self._journal([kind, self._journal.now(), replica, incarnation, *fields])
            except OSError as error:  # the job is worth more than its log
                say(f"the launcher's journal lacks the {kind} of replica {replica}: {error}")


def _cause(status: int) -> str:
    """What a status of a process says, for people."""
    if status < 0:
        return f"was ended by {signal.Signals(-status).name}"
    return {AGAIN: "left to be started anew", FOR_GOOD: "left for good"}.get(status, f"exited with {status}")
