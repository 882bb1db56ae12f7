"""Makes processes the ranks of one replica when their launcher sets no RANK, as with ``srun python``.

The tasks of srun may also be the trials of a sweep, whose gradients must never be averaged. So they form a
replica only if the script asks for a mesh, or if they meet and find that they are the same program.
"""

from __future__ import annotations

import atexit
import enum
import functools
import json
import os
import re
import secrets
import sys
import time
from pathlib import Path
from typing import Final

import psutil
import torch
import torch.distributed as dist

from ftruntime.checkpoints.catalogue import checksum_of
from ftruntime.checkpoints.inventory import script_variables
from ftruntime.limits import hang_seconds
from ftruntime.observe import say
from ftruntime.protocol.description import differing, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.stores.tcp.line import dial
from ftruntime.wire import Endpoint
from ftruntime.wire.gate import Sponsor
from ftruntime.wire.interface import local_address

from .script_inputs import CHOSEN_SEED, ScriptInputs

POLL_S: Final = 0.1
QUIET_POLLS: Final = 300
STORE_S: Final = 1800.0  # torch's default timeout
APART: Final = "To train alone at once, set RANK=0 WORLD_SIZE=1 MASTER_ADDR=127.0.0.1 MASTER_PORT=0"
TASK_VARIABLES: Final = ("SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "PMI_RANK", "PMIX_RANK")


class Asker(enum.Enum):
    """What needs to know the ranks. A script may ask for the job's size before it has made its settings."""

    MESH = enum.auto()
    SIZE = enum.auto()
    TRAINER = enum.auto()


def adopt_ranks(asker: Asker = Asker.MESH) -> None:
    """Set RANK and WORLD_SIZE, unless they are set: from the script's process group, or else from srun.
    Raises ConfigError."""
    variables = os.environ
    if "FTHSDP_REPLICA" in variables:
        return
    if dist.is_initialized():
        if "RANK" not in variables and dist.get_world_size() > 1:
            variables.update(RANK=str(dist.get_rank()), WORLD_SIZE=str(dist.get_world_size()))
    elif "RANK" in variables:
        if asker is Asker.TRAINER and _why_alone.cache_info().currsize and (why := _difference("again")):
            raise ConfigError(f"job_size() has counted srun's tasks as ranks, but {why}. {APART}")
    elif int(variables.get("SLURM_STEP_NUM_TASKS") or 1) > 1 and not _is_in_shell():
        # A call in the source may never run, so the Trainer compares the tasks if it finds no mesh.
        expects_mesh = asker is Asker.SIZE and ScriptInputs().has_call("replica_mesh|init_replica_group")
        if asker is Asker.MESH or not _why_alone(expects_mesh):
            variables.update(RANK=variables["SLURM_PROCID"], WORLD_SIZE=variables["SLURM_STEP_NUM_TASKS"])
            variables.setdefault("LOCAL_RANK", variables["SLURM_LOCALID"])


def _is_in_shell() -> bool:
    """Whether this was typed into the shell of ``srun --pty``, whose other tasks have exited. The tasks of
    an srun that was typed there inherit its variables, but not its terminal."""
    is_child = "SLURM_PTY_PORT" in os.environ and os.environ.get("SLURM_TASK_PID") != str(os.getpid())
    return is_child and (any(map(os.isatty, range(3))) or bool(psutil.Process().terminal()))


@functools.cache
def _why_alone(expects_mesh: bool) -> str:
    if why := "" if expects_mesh else _difference("first"):
        say(
            f"task {os.environ['SLURM_PROCID']} of srun trains a model of its own, since {why}. To train one "
            "model with all tasks, call fthsdp.replica_mesh() first"
        )
    return why


def _difference(occasion: str) -> str:
    """Return how the tasks differ, or "" if they are the same program. All tasks get the same answer."""
    inputs = ScriptInputs()
    if used := [name for name in inputs.variables() if name in TASK_VARIABLES]:
        return f"its training depends on {used[0]}"
    if draw := inputs.unseeded_draw():
        return f"it draws its data with {draw} and no seed"
    own = inputs.of_training() | dict(script_variables(sys.argv[:1]))
    own["the command"] = checksum_of(repr(sys.orig_argv[1:]).encode())
    own["the seed"] = str(min(torch.initial_seed(), CHOSEN_SEED))
    try:
        store, _, tasks = srun_store()
    except ConfigError as error:
        return str(error)
    store = dist.PrefixStore(f"fthsdp/{occasion}", store)
    if names := differing(own, json.loads(store.compare_set("program", "", json.dumps(own)))):
        store.set("difference", f"the tasks differ in {some(names)}")
    store.add("arrived", 1)
    verdict = "not all tasks have made a Trainer within FTHSDP_HANG_SECONDS"
    if _await_count(store, "arrived", tasks):
        verdict = store.get("difference").decode() if store.check(["difference"]) else "same"
    verdict = store.compare_set("verdict", "", verdict).decode()
    store.add("left", 1)
    if os.environ["SLURM_PROCID"] == "0":  # it serves the store
        _await_count(store, "left", store.add("arrived", 0))
    return "" if verdict == "same" else verdict


def _await_count(store: dist.Store, key: str, count: int) -> bool:
    polls = 0
    while (found := store.add(key, 0)) < count and polls * POLL_S < hang_seconds():
        polls += 1
        if polls == QUIET_POLLS:
            say(f"task {os.environ['SLURM_PROCID']} waits for {count - found} more tasks of srun. {APART}")
        time.sleep(POLL_S)
    return found >= count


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
