"""Describes a job's ranks: their command, and the environment that tells each one who it is."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final

import msgspec

from ftruntime.compat.torch_version import is_torch_old, recorder_variables, require_torch
from ftruntime.launch.hook import SITE
from ftruntime.launch.hosts import Assignment
from ftruntime.launch.ranks.launched_rank import STDOUT
from ftruntime.plain_script.recorder import VARIABLE as SAVE_RECORDS
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position
from ftruntime.wire.interface import interface_name
from ftruntime.wire.nccl_settings import nccl_settings

from .parent_death import bound
from .processes import Process
from .program import imports_fthsdp
from .torchrun import LOCAL_RANK, Torchrun

# By default gloo connects every rank with every other when a group is made, which takes hours for thousands
# of ranks. In larger replicas than this, it connects two ranks when they first exchange data.
FULL_MESH_RANKS: Final = 16
UNLIMITED: Final = 2**31 - 1
LAYOUTS: Final = "layouts"  # in the job's folder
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
    ranks save their state. It is stopped if it trains without joining (``plain_script/copies.py``)."""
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
        **recorder_variables(),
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


def rank_variables(job: JobSpec, work: Assignment, position: Position) -> dict[str, str]:
    """Return what the rank at ``position`` gets beside the ``job_variables``."""
    here, missing = min(job.local_ranks, job.ranks), work.missing  # of this replica
    is_master = job.torchrun is not None and work.meeting == job.torchrun.master
    found = {
        "FTHSDP_REPLICA": str(work.replica),
        "FTHSDP_LIFE": str(work.life),
        "FTHSDP_FAILED_AT": f"{work.failed_at:.3f}" if work.failed_at else "",
        **({"FTHSDP_PLACE": ".".join(work.place)} if work.place else {}),
        "FTHSDP_MISSING": ",".join(map(str, missing)),
        "RANK": str(position - sum(other < position for other in missing)),
        "LOCAL_RANK": str((work.replica * job.ranks + position) % job.local_ranks),
        "LOCAL_WORLD_SIZE": str(here - sum(other // here == position // here for other in missing)),
        "GROUP_RANK": str(position // here),
        "WORLD_SIZE": str(job.ranks - len(missing)),
        "MASTER_ADDR": job.torchrun.master_name if job.torchrun and is_master else work.meeting.host,
        "MASTER_PORT": str(work.meeting.port),
    }
    if job.replicas == 1:
        found["ROLE_RANK"] = found["RANK"]
        found["TORCHELASTIC_RESTART_COUNT"] = str(max(0, work.life - job.first_life))
        if job.save_records:
            found[SAVE_RECORDS] = job.save_records
    return found
