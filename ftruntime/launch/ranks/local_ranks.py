"""Starts ranks on this machine, with the environment that tells each one who it is."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final

import msgspec

from ftruntime import heartbeat
from ftruntime.compat.torch_version import is_torch_old, require_torch
from ftruntime.failure_record import BROKEN_GPU, FailureRecord, take_failure
from ftruntime.gpu_health import XidWatch
from ftruntime.launch.hook import SITE
from ftruntime.launch.rules.gpu_loss import LAYOUTS
from ftruntime.launched_rank import STDOUT
from ftruntime.log.rank_files import rank_name
from ftruntime.observe.holdup import Activity
from ftruntime.observe.start_watch import take_start_note
from ftruntime.observe.stderr import write
from ftruntime.placement import Place
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position, Replica
from ftruntime.script_saves._recorder import VARIABLE as SAVE_RECORDS
from ftruntime.step_count import EARLIER, VARIABLE, Earlier, StepCount, merged, new_slot, read_slot
from ftruntime.wire import Endpoint
from ftruntime.wire.interface import interface_name
from ftruntime.wire.nccl_settings import nccl_settings

from .error_output import ErrorOutput
from .heartbeats import Heartbeats
from .locality import bind, gpu_cores
from .parent_death import bound
from .processes import Process
from .program import imports_fthsdp
from .torchrun import LOCAL_RANK, RankLogs, Torchrun

# By default gloo connects every rank with every other when a group is made, which takes hours for thousands
# of ranks. In larger replicas than this, it connects two ranks when they first exchange data.
FULL_MESH_RANKS: Final = 16
UNLIMITED: Final = 2**31 - 1
StartRank = Callable[[list[str], dict[str, str], IO[bytes]], Process]  # script and arguments, env, stderr


class JobSpec(msgspec.Struct, frozen=True):
    """Holds the settings that are the same for all ranks of a job. ``local_ranks`` is the number of ranks on
    one machine."""

    name: str
    replicas: int
    ranks: int
    local_ranks: int
    store: str
    folder: str
    begin_with: str
    history: bool
    shrinks: bool = False
    min_replicas: int = 0  # of a job whose replicas come and go with its hosts
    checkpoints: str = ""  # a folder or a URL; by default they are in ``folder``
    job_id: str = ""
    first_life: int = 0  # of replica 0 in this launch
    max_restarts: int | None = None
    torchrun: Torchrun | None = None
    save_records: str = ""  # the folder in which ranks record the script's saves, with --resume
    launch: str = ""  # its name and ``Environment.folder_facts``, with commas between

    @property
    def is_plain(self) -> bool:
        """Whether a torchrun line runs a script that does not import fthsdp."""
        return self.torchrun is not None and self.torchrun.is_plain


def start_python(
    command: list[str],
    environment: dict[str, str],
    stderr: IO[bytes],
    python: Sequence[str] = (sys.executable,),
) -> Process:
    """Start a Python script in a session of its own, so that Ctrl-C reaches only the launcher, which lets the
    ranks save their state. The script is stopped if it trains without joining the job (``copies.py``)."""
    paths = filter(None, [str(SITE), environment.get("PYTHONPATH")])
    environment = {**environment, "PYTHONPATH": os.pathsep.join(paths)}
    path = environment.pop(STDOUT, "")
    with open(path, "ab") if path else contextlib.nullcontext() as stdout:
        return subprocess.Popen(
            bound([*python, *command]), env=environment, stdout=stdout, stderr=stderr, start_new_session=True
        )


def starter_of(line: Torchrun | None) -> StartRank | None:
    """Return the function that starts the ranks of a torchrun ``line`` if they cannot be forked."""
    if line is None or (python := line.python) is None:
        return None
    return lambda command, environment, stderr: start_python(
        [word.replace(LOCAL_RANK, environment["LOCAL_RANK"]) for word in command], environment, stderr, python
    )


def check_script(command: Sequence[str], line: Torchrun | None = None) -> None:
    """Raise ConfigError unless ``command`` begins with a script that exists, and that this torch can run.
    Any other would fail in every life."""
    if not command:
        raise ConfigError("no script is given: name the training script after --")
    if line is not None and line.python == ():  # any program, which has been found on PATH
        return
    if re.fullmatch(r"python[\d.]*|torchrun", Path(command[0]).name):
        raise ConfigError(f"leave {command[0]} out: name only the training script after --")
    if not command[0].startswith("-") and not Path(command[0]).is_file():
        raise ConfigError(f"there is no script {command[0]}: name the training script after --")
    has_this_torch = line is None or line.python in (None, (sys.executable,))
    if has_this_torch and is_torch_old() and imports_fthsdp(command):
        require_torch("a script that imports fthsdp")


def job_variables(job: JobSpec, token: str, address: str) -> dict[str, str]:
    """Return the environment of all ranks of ``job`` on this host, where they listen at ``address``."""
    folder = Path(job.folder)
    interface = interface_name(address)
    return {
        **_defaults(job, interface),
        "GLOO_SOCKET_IFNAME": interface,
        "TORCH_GLOO_LAZY_INIT": str(int(job.ranks > FULL_MESH_RANKS)),
        **({"PYTHONUNBUFFERED": "1"} if job.replicas == 1 else {}),  # as under torchrun
        **os.environ,
        **({"FTHSDP_LOG_MB": "0"} if job.history else {}),
        "FTHSDP_JOB": job.name,
        "FTHSDP_JOB_ID": job.job_id,
        "FTHSDP_LAUNCH": job.launch,
        "FTHSDP_REPLICAS": str(job.replicas),
        **({"FTHSDP_MIN_REPLICAS": str(job.min_replicas)} if job.min_replicas else {}),
        "FTHSDP_STORE": job.store,
        "FTHSDP_TOKEN": token,
        "FTHSDP_INTERFACE": address,
        "FTHSDP_JOURNALS": str(folder / "journals"),
        "FTHSDP_CHECKPOINTS": job.checkpoints or str(folder / "checkpoints"),
        "FTHSDP_BEGIN_WITH": job.begin_with,
        "FTHSDP_LAYOUTS": str(folder / LAYOUTS) if job.shrinks else "",
        "TORCHELASTIC_USE_AGENT_STORE": "True",  # otherwise rank 0 serves one, on every interface
        "TORCHELASTIC_RESTART_COUNT": "0",
        "GROUP_WORLD_SIZE": str(max(1, job.ranks // job.local_ranks)),
        **_torchrun_variables(job),
    }


def _defaults(job: JobSpec, interface: str) -> dict[str, str]:
    if job.is_plain:  # torchrun's
        threads = {"OMP_NUM_THREADS": "1"} if job.local_ranks > 1 else {}
        return {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", **threads}
    return {
        "OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // job.local_ranks)),
        "NCCL_SOCKET_IFNAME": nccl_settings().get("NCCL_SOCKET_IFNAME", f"={interface}"),
    }


def _torchrun_variables(job: JobSpec) -> dict[str, str]:
    """Return the variables by which libraries recognise torchrun, if the script may be an unchanged one."""
    most = UNLIMITED if job.max_restarts is None and not job.is_plain else job.max_restarts or 0
    found = {"TORCHELASTIC_RUN_ID": job.name, "TORCHELASTIC_MAX_RESTARTS": str(most), "ROLE_NAME": "default"}
    found |= job.torchrun.variables() if job.torchrun else {}
    return found | {"ROLE_WORLD_SIZE": str(job.ranks)} if job.replicas == 1 else {}


class LocalRanks:
    """Starts ``command`` on this machine as ranks that listen at ``address``."""

    def __init__(
        self,
        command: Sequence[str],
        token: str,
        address: str,
        errors: ErrorOutput,
        start_rank: StartRank = start_python,
        logs: RankLogs | None = None,
    ) -> None:
        self._logs = logs
        self._command = list(command)
        self._variables = functools.cache(lambda job: job_variables(job, token, address))
        self._errors = errors
        self._start_rank = start_rank
        self._cores = gpu_cores()
        self._failure_files: dict[tuple[Replica, Position], Path] = {}
        self._xid_watches: dict[tuple[Replica, Position], XidWatch] = {}
        self._counted: set[Position] = set()
        self._is_plain = False  # the script is expected to have no Trainer
        self._heartbeats: dict[Replica, Heartbeats] = {}

    def start(
        self,
        job: JobSpec,
        replica: Replica,
        position: Position,
        life: int,
        meeting: Endpoint,
        missing: Sequence[Position] = (),
        failed_at: float = 0.0,
        place: Place = (),
        earlier: Earlier | None = None,
        resume: Sequence[str] = (),
    ) -> Process:
        """Start the process of one rank. Raises OSError.

        ``meeting`` is the address of this life's TCPStore, and ``missing`` are the positions of the replica
        that get no process. ``failed_at`` is the Unix time at which the previous life failed, if it did.
        ``place`` is where the replica lies in the network, and ``earlier`` the work that it continues.
        The script gets the arguments ``resume`` after its own.
        """
        folder = Path(job.folder)
        failure_file = folder / "errors" / f"{rank_name(replica, position)}-{life}.json"
        if (stale := self._failure_files.get((replica, position))) is not None:
            stale.unlink(missing_ok=True)
        self._failure_files[replica, position] = failure_file
        ranks_here = min(job.local_ranks, job.ranks)  # of this replica
        local_rank = (replica * job.ranks + position) % job.local_ranks
        slot = heartbeat.Slot.create(local_rank)
        environment = {
            **self._variables(job),
            heartbeat.VARIABLE: slot.address,
            "FTHSDP_REPLICA": str(replica),
            "FTHSDP_LIFE": str(life),
            "FTHSDP_FAILURE_FILE": str(failure_file),
            "FTHSDP_FAILED_AT": f"{failed_at:.3f}" if failed_at else "",
            **({"FTHSDP_PLACE": ".".join(place)} if place else {}),
            "FTHSDP_MISSING": ",".join(map(str, missing)),
            "RANK": str(position - sum(other < position for other in missing)),
            "LOCAL_RANK": str(local_rank),
            "LOCAL_WORLD_SIZE": str(
                ranks_here - sum(p // ranks_here == position // ranks_here for p in missing)
            ),
            "GROUP_RANK": str(position // ranks_here),
            "WORLD_SIZE": str(job.ranks - len(missing)),
            "MASTER_ADDR": meeting.host,
            "MASTER_PORT": str(meeting.port),
        }
        if job.replicas == 1:
            environment["ROLE_RANK"] = environment["RANK"]
            environment["TORCHELASTIC_RESTART_COUNT"] = str(max(0, life - job.first_life))
            environment[VARIABLE] = new_slot(position)
            if earlier is not None:
                environment[EARLIER] = json.dumps(earlier)
            if job.save_records:
                environment[SAVE_RECORDS] = job.save_records
            self._counted = (self._counted | {position}) - set(missing)
            self._is_plain = job.is_plain
        if job.torchrun is not None and meeting == job.torchrun.master:
            environment["MASTER_ADDR"] = job.torchrun.master_name
        sink: Callable[[str], object] = write
        if self._logs is not None:
            sink = self._logs.attach(environment, job.local_ranks)
        with self._errors.file(rank_name(replica, position), life, sink) as stderr:
            process = self._start_rank([*self._command, *resume], environment, stderr)
        if len(self._cores) == job.local_ranks:  # otherwise the script may give a rank any GPU, or several
            bind(process.pid, self._cores[local_rank])
        self._xid_watches[replica, position] = XidWatch(local_rank, process.pid)
        if replica not in self._heartbeats or self._heartbeats[replica].life != life:
            self._heartbeats[replica] = Heartbeats(life, has_peers=job.replicas > 1)
        self._heartbeats[replica].add(position, slot, process.pid)
        return process

    def vitals(self, replica: Replica) -> heartbeat.Vitals:
        """Return whether the newest life's ranks on this machine advance. Call it once a second."""
        if replica not in self._heartbeats:
            return heartbeat.Vitals()
        count = self.steps(replica)
        is_plain = (self._is_plain or count.signs > 0) and not count.has_trainer
        return self._heartbeats[replica].poll(is_plain)

    def due(self, replica: Replica) -> heartbeat.DueSteps | None:
        """Return the ``due`` of ``vitals`` at any time."""
        return self._heartbeats[replica].due() if replica in self._heartbeats else None

    def order_stop(self, replica: Replica) -> None:
        """Tell the ranks of a replica that seems to hang to save."""
        if replica in self._heartbeats:
            self._heartbeats[replica].order_stop()

    def steps(self, replica: Replica) -> StepCount:
        """Return the optimizer steps of the newest life's ranks on this machine, if they have no Trainer."""
        return merged(map(read_slot, self._counted))

    def last_error(self, replica: Replica, position: Position) -> str:
        return self._errors.last(rank_name(replica, position))

    def take_failure(self, replica: Replica, position: Position) -> FailureRecord | None:
        """Read and delete the failure record that an exited rank wrote. Return None if it wrote none.
        A hardware error that NVML has reported for its GPU takes the record's place."""
        path = self._failure_files.get((replica, position))
        record = None if path is None else take_failure(path)
        if (watch := self._xid_watches.get((replica, position))) and watch.fault:
            return FailureRecord(record.step if record else 0, BROKEN_GPU, watch.fault)
        return record

    def take_start_note(self, replica: Replica, position: Position) -> Activity | None:
        """Return and delete the note in which a rank said what it was doing during a long start, if any."""
        path = self._failure_files.get((replica, position))
        return None if path is None else take_start_note(path)
