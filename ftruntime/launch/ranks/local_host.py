"""Runs ranks on this machine, for a launcher without nodes and for each node."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from ftruntime.health import heartbeat
from ftruntime.health.failure_record import BROKEN_GPU, FailureRecord, read_failure, take_failure
from ftruntime.health.gpu_health import XidWatch
from ftruntime.health.step_count import EARLIER, VARIABLE, StepCount, merged, new_slot, read_slot
from ftruntime.launch.hosts import Assignment, Exited, Hosts, LifeReport, RankExit, RankReport, Signal
from ftruntime.launch.rules.supervisor import ProcessState
from ftruntime.log.rank_files import rank_name
from ftruntime.observe.holdup import Activity
from ftruntime.observe.report import host_name
from ftruntime.observe.start_watch import take_start_note
from ftruntime.observe.stderr import write
from ftruntime.protocol.ids import Position, Replica
from ftruntime.wire import Endpoint, Loop

from .error_output import ErrorOutput
from .families import KILL_S, Families
from .heartbeats import Heartbeats
from .local_ranks import JobSpec, job_variables, rank_variables
from .locality import bind, gpu_cores
from .meeting import MeetingPoint
from .processes import Process, kill_all, rank_of, watch
from .torchrun import RankLogs
from .warm_ranks import WarmRanks


@dataclass
class _Rank:
    process: Process
    failure_file: Path
    xids: XidWatch
    exit: RankExit | None = None

    def with_xid(self, record: FailureRecord | None) -> FailureRecord | None:
        """Let a hardware error that NVML has reported for its GPU take the place of its own ``record``."""
        fault = self.xids.fault
        return FailureRecord(record.step if record else 0, BROKEN_GPU, fault) if fault else record


@dataclass
class _Life:
    number: int
    heartbeats: Heartbeats
    ranks: dict[Position, _Rank] = field(default_factory=dict)


class LocalHost(Hosts):
    """Runs ``command`` as ranks of ``job`` that are children of this process, and listen at ``address``."""

    def __init__(
        self,
        loop: Loop,
        job: JobSpec,
        token: str,
        address: str,
        command: Sequence[str],
        errors: ErrorOutput,
        warm: WarmRanks,
        families: Families,
        logs: RankLogs | None = None,
    ) -> None:
        self._loop = loop
        self._job = job
        self._address = address
        self._command = command
        self._errors = errors
        self._warm = warm
        self._families = families
        self._logs = logs
        self._variables = job_variables(job, token, address)
        self._cores = gpu_cores()
        self._lives: dict[Replica, _Life] = {}
        self._meetings: dict[Replica, MeetingPoint] = {}

    def prepare(self, replica: Replica, then: Callable[[], object]) -> None:
        self._families.sweep(replica, partial(self._warm.prepare, self._variables, self._job.ranks, then))

    def start(self, work: Assignment, exited: Exited) -> None:
        replica, line = work.replica, self._job.torchrun
        if replica in self._meetings:  # new ranks would find the keys of the last life in its TCPStore
            self._meetings.pop(replica).close()
        at = (line and line.master) or Endpoint(self._address, 0)
        self._meetings[replica] = MeetingPoint(self._loop, at.host, b"", at.port)
        work = replace(work, meeting=self._meetings[replica].endpoint)

        def gone(position: Position) -> None:
            if (life := self._lives[replica]).number == work.life:  # or ``report`` has seen it long before
                exited(self.exit_of(replica, position), all(rank.exit for rank in life.ranks.values()))

        for position in work.positions:
            watch(self._loop, self.spawn(work, position), partial(gone, position))

    def spawn(self, work: Assignment, position: Position) -> Process:
        """Start the process of one rank. Raises OSError."""
        job, replica, name = self._job, work.replica, rank_name(work.replica, position)
        environment = self._variables | rank_variables(job, work, position)
        local_rank = int(environment["LOCAL_RANK"])
        failure_file = Path(job.folder, "errors", f"{name}-{work.life}.json")
        slot = heartbeat.Slot.create(local_rank)
        environment |= {heartbeat.VARIABLE: slot.address, "FTHSDP_FAILURE_FILE": str(failure_file)}
        if job.replicas == 1:  # only then may the script lack a Trainer
            environment[VARIABLE] = new_slot(position)
            if work.earlier is not None:
                environment[EARLIER] = json.dumps(work.earlier)
        sink = self._logs.attach(environment, job.local_ranks) if self._logs else write
        with self._errors.file(name, work.life, sink) as stderr:
            process = self._warm.start([*self._command, *work.resume], environment, stderr)
        if len(self._cores) == job.local_ranks:  # otherwise the script may give a rank any GPU, or several
            bind(process.pid, self._cores[local_rank])
        if (life := self._lives.get(replica)) is None or life.number != work.life:
            life = self._lives[replica] = _Life(work.life, Heartbeats(has_peers=job.replicas > 1))
        life.ranks[position] = _Rank(process, failure_file, XidWatch(local_rank, process.pid))
        life.heartbeats.add(position, slot, process.pid)
        self._families.add(replica, process.pid)
        return process

    def exit_of(self, replica: Replica, position: Position) -> RankExit:
        """Return the exit of a rank that is gone. The files that it has left can be taken only once."""
        rank = self._lives[replica].ranks[position]
        if rank.exit is None:
            status, error = rank.process.wait(KILL_S), self._errors.last(rank_name(replica, position))
            record = rank.with_xid(take_failure(rank.failure_file))
            rank.exit = RankExit(position, status, error, record, take_start_note(rank.failure_file))
        return rank.exit

    def _ranks(self, replica: Replica) -> dict[Position, _Rank]:
        return self._lives[replica].ranks if replica in self._lives else {}

    def signal(self, replica: Replica, signal: Signal, number: int = 0) -> None:
        if signal == "interrupt":
            self._families.interrupt(replica, number)
        elif signal == "save":
            if replica in self._lives:
                self._lives[replica].heartbeats.order_stop()
        else:
            for process in (rank.process for rank in self._ranks(replica).values() if rank.exit is None):
                (process.kill if signal == "kill" else process.terminate)()

    def report(self, replica: Replica, life: int) -> LifeReport:
        def of(position: Position, rank: _Rank) -> RankReport:
            known = rank_of(position), host_name(), "", rank.process.pid, False
            # The loop hands out one exit at a time, and the first may only have followed from another.
            if rank.process.poll() is not None:
                ended = self.exit_of(replica, position)
                # NVML may report the Xid that has killed a rank only after its exit.
                return RankReport(*known, replace(ended, record=rank.with_xid(ended.record)))
            # A stalled folder must not hold up the kill of a hung replica, so read only what is diagnosed.
            if not self._lives[replica].heartbeats.has_raised(position):
                return RankReport(*known)
            return RankReport(*known, raised=rank.with_xid(read_failure(rank.failure_file)))

        is_started = replica in self._lives and self._lives[replica].number == life
        return LifeReport({p: of(p, rank) for p, rank in self._ranks(replica).items() if is_started})

    def vitals(self, replica: Replica) -> heartbeat.Vitals:
        if replica not in self._lives:
            return heartbeat.Vitals()
        count, job = self.steps(replica), self._job
        may_be_plain = (job.is_plain and job.replicas == 1) or count.signs > 0
        return self._lives[replica].heartbeats.poll(may_be_plain and not count.has_trainer)

    def due(self, replica: Replica) -> heartbeat.DueSteps | None:
        """Return the ``due`` of ``vitals`` at any time."""
        return self._lives[replica].heartbeats.due()

    def steps(self, replica: Replica) -> StepCount:
        return merged(map(read_slot, self._ranks(replica) if self._job.replicas == 1 else ()))

    def computes(self, replica: Replica) -> bool:
        return self._families.computes(replica)

    def take_start_note(self, replica: Replica, position: Position) -> Activity | None:
        return take_start_note(self._lives[replica].ranks[position].failure_file)

    def release(self, replica: Replica, state: ProcessState) -> None:
        if state is not ProcessState.DONE:  # what a finished script has left running may be an upload
            self._families.sweep(replica, lambda: None)  # frees the GPUs even if no further life follows

    def gpu(self, replica: Replica, position: Position) -> str:
        return f"gpu{replica * self._job.ranks + position}"  # as LOCAL_RANK

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        return [self.gpu(replica, position) for position in range(self._job.ranks)]

    def finish(self, status: int) -> None:
        self._loop.stop()

    def close(self) -> None:
        ranks = (rank for life in self._lives.values() for rank in life.ranks.values())
        kill_all(rank.process for rank in ranks if rank.exit is None)
