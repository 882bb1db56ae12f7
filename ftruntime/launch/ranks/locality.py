"""Finds where this host stands in the network, and which cores are nearest to each of its GPUs."""

import contextlib
import functools
import itertools
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from ftruntime.launch.rules.placement import Place
from ftruntime.protocol.errors import ConfigError

PCI_DEVICES: Final = Path("/sys/bus/pci/devices")
SMI_S: Final = 8.0  # nvidia-smi hangs if a GPU does


def own_place(given: str, variables: Mapping[str, str] = os.environ) -> Place:
    """Return this host's place in the network. That is ``given``, such as "building-1.rack-7", if set.
    Otherwise it consists of the host's switches according to Slurm, and its NVLink domain. Raises
    ConfigError.
    """
    if given:
        if not all(place := tuple(given.split("."))):
            raise ConfigError(f"--place {given!r} has an empty part: write it as building-1.rack-7")
        return place
    # The address ends with the host's name, which may have dots. The pattern is like "switch.switch.node".
    pattern = variables.get("SLURM_TOPOLOGY_ADDR_PATTERN")
    names = variables.get("SLURM_TOPOLOGY_ADDR", "").split(".")[: pattern.count(".") if pattern else -1]
    switches = tuple(filter(None, names))
    # An NVLink domain is a rack, which may hang on several leaf switches.
    return (*switches[:-1], domain) if (domain := _nvlink_domain()) else switches


def _nvlink_domain() -> str:
    """Return the name of this host's NVLink domain, or "" if it has none and so reports zeros or N/A."""
    report = _smi("-q")
    cluster = re.search(r"Cluster ?UUID\s*: ([0-9a-fA-F-]{36})", report)
    clique = re.search(r"Clique ?Id\s*: (\d+)", report, re.IGNORECASE)
    if cluster is None or not cluster[1].strip("0-"):
        return ""
    return f"nvlink-{cluster[1]}-{clique[1] if clique else 0}"


@functools.cache
def _smi(*arguments: str) -> str:
    """Return what nvidia-smi prints, or "" if it is missing or fails."""
    try:
        command = ["nvidia-smi", *arguments]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    except OSError:
        return ""
    try:
        output = process.communicate(timeout=SMI_S)[0]
    except subprocess.TimeoutExpired:
        process.kill()  # and not awaited, because it may hang in the driver
        return ""
    return "" if process.returncode else output


def gpu_cores(variables: Mapping[str, str] = os.environ) -> list[set[int]]:
    """Return for each visible GPU the cores of its NUMA node that this process may use.

    The list is empty if ranks are not to be bound: binding is off, or some GPU has no such core.
    """
    wanted = variables.get("FTHSDP_BIND") or "numa"
    if wanted not in ("numa", "off"):
        raise ConfigError(f"FTHSDP_BIND is {wanted!r}: it must be numa or off")
    if wanted == "off":
        return []
    rows = _smi("--query-gpu=index,uuid,pci.bus_id", "--format=csv,noheader").splitlines()
    try:
        gpus = [(index, uuid, bus) for index, uuid, bus in (row.split(", ") for row in rows)]
        visible = variables.get("CUDA_VISIBLE_DEVICES", ",".join(gpu[0] for gpu in gpus))
        cores = []
        for name in map(str.strip, visible.split(",")):
            (bus,) = (bus for index, uuid, bus in gpus if name == index or uuid.startswith(name))
            # nvidia-smi writes the PCI domain with eight digits, and Linux with four.
            listed = (PCI_DEVICES / bus[-12:].lower() / "local_cpulist").read_text()
            cores.append(_parse_cores(listed) & os.sched_getaffinity(0))
    except OSError, ValueError:
        return []
    return cores if all(cores) else []


def visible_gpus(variables: Mapping[str, str] = os.environ) -> tuple[str, ...]:
    """Return a name for each GPU that this process sees, in CUDA's order. It is the end of the GPU's UUID if
    nvidia-smi tells that, since a scheduler may show each task another GPU as number 0."""
    rows = _smi("--query-gpu=index,uuid,pci.bus_id", "--format=csv,noheader").splitlines()
    uuids = {fields[0]: fields[1] for row in rows if len(fields := row.split(", ")) == 3}
    names = map(str.strip, variables.get("CUDA_VISIBLE_DEVICES", ",".join(uuids)).split(","))
    return tuple(
        uuids.get(name, next((uuid for uuid in uuids.values() if uuid.startswith(name)), name))[-12:]
        for name in itertools.takewhile(lambda name: re.match(r"\d|GPU-|MIG-", name), names)
    )


def _parse_cores(listed: str) -> set[int]:
    """Parse a list such as "0-3,8"."""
    spans = (span.split("-") for span in listed.strip().split(","))
    return {core for span in spans for core in range(int(span[0]), int(span[-1]) + 1)}


def bind(pid: int, cores: set[int]) -> None:
    """Confine a new process to ``cores``. Linux then takes its memory from their NUMA node."""
    with contextlib.suppress(OSError):  # it has ended already
        os.sched_setaffinity(pid, cores)
        for thread in os.listdir(f"/proc/{pid}/task"):
            os.sched_setaffinity(int(thread), cores)
