"""Reads a process's identity from its environment variables, which ``fthsdp launch`` sets, or torchrun and
the user."""

import contextlib
import hashlib
import ipaddress
import os
import shlex
import socket
from collections.abc import Mapping
from pathlib import Path

import msgspec

from ftruntime.checkpoints.object_path import is_url, location
from ftruntime.health.step_count import VARIABLE as STEP_COUNT
from ftruntime.observe import Observe, observed
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.proximity import Place
from ftruntime.protocol.sizes import is_whole_number
from ftruntime.stores import Where, where
from ftruntime.system import plugins

SUMS = ("ring", "ftar", "nccl")
EXAMPLE = "export FTHSDP_REPLICA=0 FTHSDP_REPLICAS=3 FTHSDP_STORE=host:29600 FTHSDP_TOKEN=..."


class Environment(msgspec.Struct, frozen=True):
    """The identity of one rank, and the addresses and folders of its job.

    position, ranks:  rank and world size within the replica, as torchrun sets them
    life:             how often this replica was started before
    sums:             the all-reduce between replicas (``Ftar.sums``); "" selects the device's default
    begin_with:       the checkpoint of another job from which this job starts
    layouts:          the folder that describes the whole layout, if replicas may shrink
    missing:          positions without a GPU; ``position`` and ``ranks`` then count the remaining processes
    job_id:           tells this job from others that share its folder of checkpoints, if it was given one
    place:            where the replica lies in the network, from the largest domain to the smallest
    launch:           names the start of ``fthsdp launch`` that runs this rank, or is ""
    folder_facts:     what that says of its folder: "default", "given" and "unexported" (``resume/table.py``)
    """

    replica: int
    replicas: int
    position: int
    ranks: int
    life: int
    store: Where
    token: str
    interface: str
    sums: str
    journals: Path | None
    checkpoints: Path | None
    begin_with: Path | None
    observe: Observe
    layouts: Path | None = None
    missing: tuple[int, ...] = ()
    job_id: str = ""
    place: Place = ()
    launch: str = ""
    folder_facts: tuple[str, ...] = ()


def environment(variables: Mapping[str, str] = os.environ) -> Environment:
    """Parse ``variables``. Raises ConfigError with one line that names the bad variable and the remedy."""
    replica = _number(variables, "FTHSDP_REPLICA")
    replicas = _number(variables, "FTHSDP_REPLICAS")
    if not 0 <= replica < replicas:
        raise ConfigError(f"FTHSDP_REPLICA is {replica}: it must be 0 to FTHSDP_REPLICAS - 1, {replicas - 1}")
    launch, *folder_facts = variables.get("FTHSDP_LAUNCH", "").split(",")
    position = int(variables.get("RANK", "0"))
    ranks = int(variables.get("WORLD_SIZE", "1"))
    return Environment(
        replica=replica,
        replicas=replicas,
        position=position,
        ranks=ranks,
        life=life_of(variables),
        store=_store(variables),
        token=_needed(variables, "FTHSDP_TOKEN"),
        interface=variables.get("FTHSDP_INTERFACE", ""),
        sums=_sums(variables),
        journals=_folder(variables, "FTHSDP_JOURNALS"),
        checkpoints=_place(variables, "FTHSDP_CHECKPOINTS"),
        begin_with=_place(variables, "FTHSDP_BEGIN_WITH"),
        observe=observed(variables, replica * ranks + position),
        layouts=_folder(variables, "FTHSDP_LAYOUTS"),
        missing=_missing(variables),
        job_id=variables.get("FTHSDP_JOB_ID", ""),
        place=_domains(variables),
        launch=launch,
        folder_facts=tuple(folder_facts),
    )


def new_job_id(me: Environment, name: str) -> str:
    """Return the id of the job ``name`` that begins now. All of its replicas get the same id.

    Unless a launcher or the user has given an id, it is a hash of the token, the name and the store's
    address, which no two jobs share at the same time. For etcd the address is left out, because replicas may
    reach it through different servers.
    """
    if me.job_id:
        return me.job_id
    address = ""
    if me.store.kind == "embedded":
        host, port = me.store.endpoints[0].host, me.store.endpoints[0].port
        with contextlib.suppress(OSError):
            host = min(str(found[4][0]) for found in socket.getaddrinfo(host, port))
            host = socket.gethostname() if ipaddress.ip_address(host).is_loopback else host
        address = f"{host}:{port}"
    return hashlib.blake2b(repr((me.token, name, address)).encode(), digest_size=8).hexdigest()


def job_name(given: str, variables: Mapping[str, str] = os.environ) -> str:
    """Return the job's name: FTHSDP_JOB if it is set, otherwise the name ``given`` by the script. Raises
    ConfigError if the two disagree."""
    launched = variables.get("FTHSDP_JOB", "")
    if launched and given not in ("job", launched):
        raise ConfigError(
            f"the script names its job {given!r}, but it was launched as {launched!r}: "
            f"give --job {shlex.quote(given)}"
        )
    return launched or given


def fewest_replicas(variables: Mapping[str, str] = os.environ) -> int:
    """Return the MIN of ``fthsdp launch --replicas MIN:MAX``, or 0 if the job has a fixed size."""
    return _number(variables, "FTHSDP_MIN_REPLICAS") if variables.get("FTHSDP_MIN_REPLICAS") else 0


def life_of(variables: Mapping[str, str] = os.environ) -> int:
    """Return how often this replica was started before, adding torchrun's own restarts to FTHSDP_LIFE."""
    restarts = variables.get("TORCHELASTIC_RESTART_COUNT") if STEP_COUNT not in variables else ""
    return int(variables.get("FTHSDP_LIFE") or 0) + int(restarts or 0)


def under_torchrun(variables: Mapping[str, str] = os.environ) -> bool:
    """Return whether torchrun has started this process, and not our launcher with the same variables."""
    return "TORCHELASTIC_RUN_ID" in variables and STEP_COUNT not in variables


def _store(variables: Mapping[str, str]) -> Where:
    try:
        return where(_needed(variables, "FTHSDP_STORE"))
    except ConfigError as error:
        raise ConfigError(f"FTHSDP_STORE: {error}") from None


def _needed(variables: Mapping[str, str], name: str) -> str:
    value = variables.get(name, "")
    if not value:
        raise ConfigError(f"{name} is not set; for example: {EXAMPLE}")
    return value


def _sums(variables: Mapping[str, str]) -> str:
    value = variables.get("FTHSDP_SUMS", "")
    if value and value not in SUMS and not plugins.exists(plugins.ALL_REDUCES, value):
        known = plugins.choices(plugins.ALL_REDUCES, SUMS)
        raise ConfigError(f"FTHSDP_SUMS is {value!r}: it must be {known}")
    return value


def _missing(variables: Mapping[str, str]) -> tuple[int, ...]:
    if not (value := variables.get("FTHSDP_MISSING", "")):
        return ()
    if not all(map(is_whole_number, value.split(","))):
        raise ConfigError(f"FTHSDP_MISSING is {value!r}: it must be positions with commas between, as 2,3")
    if not variables.get("FTHSDP_LAYOUTS"):
        raise ConfigError("FTHSDP_MISSING is set without FTHSDP_LAYOUTS: launch with --on-gpu-loss shrink")
    return tuple(sorted(set(map(int, value.split(",")))))


def _domains(variables: Mapping[str, str]) -> Place:
    value = variables.get("FTHSDP_PLACE", "")
    if not all(place := tuple(value.split(".")) if value else ()):
        raise ConfigError(f"FTHSDP_PLACE is {value!r}, which has an empty part: write it as east.rack-7")
    return place


def _number(variables: Mapping[str, str], name: str) -> int:
    value = _needed(variables, name)
    if not is_whole_number(value):
        raise ConfigError(f"{name} is {value!r}: it must be a number; for example: {EXAMPLE}")
    return int(value)


def _place(variables: Mapping[str, str], name: str) -> Path | None:
    """Return the folder or the object store's prefix that the variable names, if it is set."""
    try:
        return location(variables[name]) if variables.get(name) else None
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None


def _folder(variables: Mapping[str, str], name: str) -> Path | None:
    if is_url(variables.get(name, "")):
        raise ConfigError(f"{name} is {variables[name]}: name a folder; only checkpoints can be at a URL")
    return Path(variables[name]) if variables.get(name) else None
