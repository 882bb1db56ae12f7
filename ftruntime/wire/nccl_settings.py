"""Reads the network settings that a site has made for NCCL, so that UCX can follow them (ftar/README.md)."""

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from ftruntime.protocol.errors import ConfigError

SITE_FILE: Final = Path("/etc/nccl.conf")
UCX_NAMES: Final = {
    "NCCL_IB_TC": "UCX_IB_TRAFFIC_CLASS",
    "NCCL_IB_GID_INDEX": "UCX_IB_GID_INDEX",
    "NCCL_IB_SL": "UCX_IB_SL",
}
AUTOMATIC: Final = "-1"  # NCCL's word for a value that it chooses itself


def nccl_settings() -> dict[str, str]:
    """Return NCCL's settings as NCCL finds them: the environment wins over the user's file, and that wins
    over the site's file."""
    user_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    settings = {}
    for file in (SITE_FILE, Path(user_file)):
        with contextlib.suppress(OSError):
            for line in file.read_text(encoding="utf-8-sig", errors="replace").splitlines():
                name, _, value = line.partition("=")
                settings[name.strip()] = value.strip()
    settings.update(os.environ)
    return {name: value for name, value in settings.items() if name.startswith("NCCL_") and value}


def ucx_equivalents(settings: Mapping[str, str]) -> dict[str, str]:
    """Return UCX's variables for the traffic class, the GID index and the service level in ``settings``."""
    return {
        ucx: settings[nccl] for nccl, ucx in UCX_NAMES.items() if settings.get(nccl, AUTOMATIC) != AUTOMATIC
    }


def disables_rdma(settings: Mapping[str, str]) -> bool:
    """Return whether ``settings`` keep NCCL off the RDMA NICs, as users do when those do not work."""
    is_disabled = settings.get("NCCL_IB_DISABLE", "0").strip("0 ").isdecimal()
    return is_disabled or settings.get("NCCL_NET", "").lower() == "socket"


def chosen_ports(ports: Sequence[str], settings: Mapping[str, str]) -> list[str]:
    """Return those of the RDMA ``ports``, written like ``mlx5_0:1``, that ``NCCL_IB_HCA`` allows.

    Its value lists cards, each with an optional port. A leading ``^`` excludes them, and a ``=`` after that
    asks for whole names instead of prefixes. Raises ConfigError if there are ports and it allows none.
    """
    if disables_rdma(settings):
        return []
    choice = settings.get("NCCL_IB_HCA", "")
    excludes = choice.startswith("^")
    exact = choice.removeprefix("^").startswith("=")
    entries = [entry.strip().split(":") for entry in choice.lstrip("^=").split(",") if entry.strip()]

    def listed(port: str) -> bool:
        card, _, number = port.partition(":")
        return any(
            (card == name if exact else card.startswith(name)) and rest[:1] in ([], [""], [number])
            for name, *rest in entries
        )

    chosen = [port for port in ports if not entries or listed(port) != excludes]
    if ports and not chosen:
        raise ConfigError(
            f"NCCL_IB_HCA is {choice!r}, which allows none of this host's RDMA ports ({', '.join(ports)}): "
            "correct it, or name FTAR's ports in UCX_NET_DEVICES"
        )
    return chosen
