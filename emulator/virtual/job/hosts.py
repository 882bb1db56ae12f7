"""The hosts of a job's ranks: they start processes, end them, and report deaths.

Hosts know what happens on them and nothing else; when a replica starts or ends is the launcher's decision,
and comes as a command (``commands.py``).
"""

from collections.abc import Callable
from typing import Any

import msgspec

from ftruntime.health.limits import HANG_S
from ftruntime.launch.rules.stalls import LEAST_S
from ftruntime.protocol import events as e
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import Address, Incarnation, Position, Replica
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.save_turns import SaveLimits

from . import commands
from .interface import EmulatedJob
from .process import Process
from .process_faults import faults_of

Team = dict[Position, Process]  # the processes of one life of a replica


class Hosts:
    """Starts and ends the processes of the positions that this worker runs.

    teams:    the processes of each life that has not been ended
    warm_up:  how long the throw-away step of the present life takes, by replica
    """

    def __init__(self, job: EmulatedJob) -> None:
        self._job = job
        self.teams: dict[commands.Life, Team] = {}
        self.warm_up = [0.0] * job.config.replicas
        self._ended: list[Process] = []  # whose devices are not freed yet
        self._known: dict[Address, Incarnation] = {}  # the last life that was seen to end
        self._is_launched = job.settings.restart_rules > 0

    def hear(self, command: commands.HubMessage, now: float) -> None:
        self._job.alike.settle_all()
        HEAR[type(command)](self, command, now)

    # -- starting and ending ---------------------------------------------------------------------------

    def _start(self, command: commands.Start, now: float) -> None:
        job, (replica, life) = self._job, command.life
        self.warm_up[replica] = command.warm_up_s
        team: Team = {}
        self.teams[command.life] = team
        config = other_configuration(job.config) if command.misconfigured else job.config
        layout = command.layout
        job.network.rings_per_nic[replica] = 1 if layout is None else 2  # at most half its GPUs are missing
        place = job.network.topology.place(replica) if job.settings.ring_by_place else ()
        nonce = f"{replica}/{life}"
        limits = SaveLimits(transfer_s=job.storage_s, can_search=True)
        for position in job.positions:
            address = (replica, position)
            rank = Rank(config, replica, position, nonce, life, layout, place=place, limits=limits)
            if self._is_launched and rank.leader is not None:
                rank.leader.rely_on_launcher(HANG_S)
            process = Process(job, rank, job.make_device(replica, position), address, command.life)
            process.mates = team
            if layout is not None:
                process.device.speed = layout.speed
            if job.folds is not None:
                job.folds.seat(process)
            team[position] = job.processes[address] = process
            if job.points is not None:
                job.points.watch(process)
            if position in command.hang:
                process.stick(now)
        if 0 in team:
            if command.other_program:
                faults_of(team[0]).other_program = True
            job.the_hub.store.watch(replica, team[0].watched)
            until = job.settings.steps if job.settings.agreed_end else 0
            team[0].handle(e.Started(until), now)

    def _end(self, command: commands.End, now: float) -> None:
        team = self.teams.pop(command.life, {})
        for process in team.values():
            if self._job.processes.get(process.address) is process:
                del self._job.processes[process.address]
                if not process.member.incarnation:
                    self._attach_older(process.address)
            self.kill(process, now)
            self._ended.append(process)

    def _attach_older(self, address: Address) -> None:
        """Route the messages for ``address`` back to its previous process, if that is still alive.

        A successor may start while the old process still runs. If the successor then ends before it has
        registered, the old process was never fenced, and needs its messages again.
        """
        replica, position = address
        for life in sorted((life for life in self.teams if life[0] == replica), reverse=True):
            older = self.teams[life].get(position)
            if older is not None and older.alive:
                self._job.processes[address] = older
                if older in self._job.zombies:
                    self._job.zombies.remove(older)
                    older.leads = True
                return

    def detach(self, replica: Replica) -> list[Process]:
        """Treat the processes as dead without ending them: they may return as zombies."""
        found = [self._job.processes.pop((replica, p), None) for p in self._job.positions]
        processes = [process for process in found if process is not None]
        for process in processes:
            if process.leads:
                process.leads = False
                self._job.zombies.append(process)
        return processes

    def free_ended(self) -> None:
        """Free the devices of ended processes. Deferred, because a process may end during a device call."""
        for process in self._ended:
            process.device.close()
        self._ended.clear()

    # -- dying -------------------------------------------------------------------------------------------

    def crashed(self, process: Process, cause: str, now: float) -> None:
        """Kill ``process`` as a fault does, log the crash, and report it to its launcher."""
        if process.alive:
            process.log_crash(cause, now)
            self.kill(process, now)
            self._job.report(commands.Died(process.life, process.address[1]), now)

    def left(self, process: Process, reason: str, restart: bool, now: float) -> None:
        """End ``process``, which has exited on purpose, and report that to its launcher."""
        if process.alive:
            self.kill(process, now)
            self._job.report(
                commands.Left(process.life, process.address[1], process.member.incarnation, reason, restart),
                now,
            )

    def report_heartbeat(self, process: Process, now: float) -> None:
        """Tell the launcher that ``process`` has frozen, or runs again. In a job without one, only the leader
        can notice a frozen rank, and the scheduler's timeout ends a frozen leader."""
        if process.alive and (self._is_launched or process.address[1] == 0):
            self._job.report(commands.Frozen(process.life, process.address[1], process.deaf), now)

    def report_wait(self, process: Process, until: float, now: float) -> None:
        """Tell the launcher that ``process`` gets no samples ``until`` then, if that is long."""
        if self._is_launched and until - now >= LEAST_S:
            self._job.report(commands._Starved(process.life, process.address[1], until), now)

    def kill(self, process: Process, now: float) -> None:
        """End ``process``. Its connections are reset, so the other ranks of its ring learn of it at once."""
        if not process.alive:
            return
        process.die()
        job, (replica, position) = self._job, process.address
        job.messages_of_the_dead += process.sent * process.weight
        incarnation = process.member.incarnation
        if incarnation:
            self._known[process.address] = incarnation
        lost = e.PeerLost(replica, incarnation, "connection reset")
        for other in range(job.config.replicas):
            peer = job.processes.get((other, position))
            if other != replica and peer is not None:
                latency = job.network.link(process.address, peer.address)[0]
                job.kernel.at(now + latency, peer.handler, lost)

    def known(self, address: Address) -> Incarnation:
        """The last known incarnation at ``address``; 0 if there is none."""
        process = self._job.processes.get(address)
        incarnation = 0 if process is None else process.member.incarnation
        return incarnation or self._known.get(address, 0)

    # -- the rest ------------------------------------------------------------------------------------------

    def _ask(self, command: commands.AskToLeave | commands.AskToGrow, now: float) -> None:
        leader = self.teams.get(command.life, {}).get(0)
        if leader is not None:
            if isinstance(command, commands.AskToGrow):
                leader.handle(e.Grow(), now)
            else:
                leader.handle(e.Notice() if command.sigterm else e.Leave(), now)

    def _forget(self, command: commands.Forget, now: float) -> None:
        storage = self._job.storage
        for name in [name for name in storage if name not in command.recorded]:
            if int(name.split("-")[1]) < command.oldest:
                storage.delete(name)


def other_configuration(config: JobConfig) -> JobConfig:
    """Return ``config`` with a wrong batch size, which the job rejects, to imitate an operator's mistake."""
    return msgspec.structs.replace(config, samples_per_step=config.samples_per_step + 1)


HEAR: dict[type[commands.HubMessage], Callable[[Hosts, Any, float], object]] = {
    commands.Start: Hosts._start,
    commands.End: Hosts._end,
    commands.Inject: lambda hosts, command, now: hosts._job.inject(command.faults, now),
    commands.Detach: lambda hosts, command, now: hosts.detach(command.replica),
    commands.AskToLeave: Hosts._ask,
    commands.AskToGrow: Hosts._ask,
    commands.Forget: Hosts._forget,
}
