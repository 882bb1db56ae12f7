"""Makes processes the ranks of one replica when their launcher sets no RANK, as with ``srun python``.

The tasks of srun may also be the trials of a sweep, whose gradients must never be averaged. So they form a
replica only if the script makes a process group.
"""

import atexit
import functools
import multiprocessing
import os
import re
import secrets
import time
from pathlib import Path
from typing import Final

import psutil
import torch.distributed as dist

from ftruntime.health.limits import hang_seconds
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.stores.tcp.line import dial
from ftruntime.wire import Endpoint
from ftruntime.wire.gate import Sponsor
from ftruntime.wire.interface import local_address

POLL_S: Final = 0.1
QUIET_POLLS: Final = 300
STORE_S: Final = 1800.0  # torch's default timeout
APART: Final = "To let each task train alone, set RANK=0 WORLD_SIZE=1 MASTER_ADDR=127.0.0.1 MASTER_PORT=0"
RUN_AGAIN: Final = (
    "fthsdp: a worker process runs the whole script again: put its training under "
    'if __name__ == "__main__":, or give the DataLoader multiprocessing_context="fork"'
)


def adopt_ranks(for_trainer: bool = False) -> None:
    """Set RANK and WORLD_SIZE, unless they are set: from the script's process group, or else from srun.
    Raises ConfigError."""
    # Such a process has the variables of its rank, and would wait for ever in the rank's place.
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise SystemExit(RUN_AGAIN)
    variables = os.environ
    if "FTHSDP_REPLICA" in variables:
        return
    if dist.is_initialized():
        if "RANK" not in variables and dist.get_world_size() > 1:
            variables.update(RANK=str(dist.get_rank()), WORLD_SIZE=str(dist.get_world_size()))
    elif "RANK" not in variables or "ranks" in _adopted():
        if int(variables.get("SLURM_STEP_NUM_TASKS") or 1) == 1 or _is_in_shell():
            return
        if for_trainer:
            raise ConfigError(
                f"srun has started {variables['SLURM_STEP_NUM_TASKS']} tasks, without a process group: to "
                f"train one model with all, call fthsdp.replica_mesh() before the Trainer. {APART}"
            )
        variables.update(RANK=variables["SLURM_PROCID"], WORLD_SIZE=variables["SLURM_STEP_NUM_TASKS"])
        variables.setdefault("LOCAL_RANK", variables["SLURM_LOCALID"])
        _adopted().add("ranks")


@functools.cache
def _adopted() -> set[str]:
    """Return what this process has taken from srun's variables, as for ``job_size()``."""
    return set()


def _is_in_shell() -> bool:
    """Whether this was typed into the shell of ``srun --pty``, whose other tasks have exited. The tasks of
    an srun that was typed there inherit its variables, but not its terminal."""
    is_child = "SLURM_PTY_PORT" in os.environ and os.environ.get("SLURM_TASK_PID") != str(os.getpid())
    return is_child and (any(map(os.isatty, range(3))) or bool(psutil.Process().terminal()))


def needs_meeting() -> bool:
    """Return whether srun has started this rank, and nobody has said where the ranks meet."""
    return "SLURM_STEP_NODELIST" in os.environ and not {"MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys()


@functools.cache
def srun_store() -> tuple[dist.Store, int, int]:
    """Return a torch store that only the tasks of this job step can use, with rank and world size. Rank 0
    publishes its address and a secret in a file that only the user can read. Raises ConfigError."""
    rank = int(os.environ.get("RANK") or os.environ["SLURM_PROCID"])
    ranks = int(os.environ["WORLD_SIZE" if "RANK" in os.environ else "SLURM_STEP_NUM_TASKS"])
    if not needs_meeting():
        return next(dist.rendezvous("env://", rank, ranks))[0], rank, ranks
    step = "-".join(os.environ.get(f"SLURM_{name}", "0") for name in ("JOB_ID", "RESTART_COUNT", "STEP_ID"))
    file = Path(f".fthsdp-srun-{step}").absolute()
    try:
        store, host = _join(file) if rank else _serve(file)
    except OSError as error:
        raise ConfigError(
            f"srun's tasks cannot meet through {file} ({error}): start in a shared folder"
        ) from None
    os.environ.setdefault("MASTER_ADDR", host)
    if store.add("fthsdp/tasks", 1) == ranks:
        file.unlink(missing_ok=True)
    return store, rank, ranks


def _serve(file: Path) -> tuple[dist.Store, str]:
    last_host = re.sub(r"\[[^]]*?(\d+)]", r"\1", os.environ["SLURM_STEP_NODELIST"]).split(",")[-1]
    host = "127.0.0.1"
    if os.environ.get("SLURM_STEP_NUM_NODES") != "1":
        host = local_address(os.environ.get("FTHSDP_INTERFACE", ""), Endpoint(last_host, 9))
    secret = secrets.token_hex(16)
    server = GuardedStore(Endpoint(host, 0), secret.encode(), descendants=False)
    store = server.serve(STORE_S)
    atexit.register(lambda: server)  # keeps it alive
    with open(file, "x", opener=functools.partial(os.open, mode=0o600)) as opened:
        print(host, server.endpoint.port, secret, file=opened)
    atexit.register(file.unlink, missing_ok=True)
    return store, host


def _join(file: Path) -> tuple[dist.Store, str]:
    polls = 0
    # Listing the folder makes NFS forget that the file was missing.
    while not (file.name in os.listdir(file.parent) and (text := file.read_text()).endswith("\n")):
        polls += 1
        if polls == QUIET_POLLS:
            say(f"this task waits for task 0 to write {file}, which all hosts must see. {APART}")
        if polls * POLL_S > hang_seconds():
            raise TimeoutError("it is missing after FTHSDP_HANG_SECONDS")
        time.sleep(POLL_S)
    host, port, secret = text.split()
    Sponsor(Endpoint(host, int(port)), secret.encode(), descendants=False, redial=False).wait(STORE_S)
    return dial(host, int(port), STORE_S), host
