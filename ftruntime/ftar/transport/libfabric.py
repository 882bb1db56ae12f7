"""Lets nixl use libfabric in place of UCX, as AWS's EFA needs (ftar/README.md).

Observed behaviour of that plug-in in nixl 1.5.1, and how it is handled:

* It repeats a message or write to a dead peer for ever. ``libfabric_guard.cpp`` ends that after ``LIMIT_S``.
* The first transfer waits for a minute for the peer's handshake. So a new peer is first connected on another
  thread, for which the caller waits only for ``LIMIT_S``. A thread of nixl answers handshakes at any time.
* A peer answers only one handshake of an agent. So a peer stays in nixl once it has answered.
* An agent can know 255 peers in its life. A rank that has met nearly as many restarts.
"""

import ctypes
import functools
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.native import BuildError, build_library
from ftruntime.system.threads import thread_pool

from .wire import WireError
from .wire_errors import UNREACHABLE

VARIABLE: Final = "FTHSDP_NIXL_BACKEND"
LIMIT_S: Final = 2.0
MOST_PEERS: Final = 240  # peers that greet a rank first also count for nixl
MOST_REPLICAS: Final = MOST_PEERS // 2
UNEXAMINED: Final = "libfabric, whose provider is not examined (NIXL_LOG_LEVEL=INFO shows it)"


def is_chosen() -> bool:
    """Return whether nixl is to use libfabric. Raises ConfigError."""
    chosen = os.environ.get(VARIABLE) or "ucx"
    if chosen not in ("ucx", "libfabric"):
        raise ConfigError(f"{VARIABLE} is {chosen!r}: write ucx or libfabric")
    return chosen == "libfabric"


def check(replicas: int) -> None:
    """Raise ConfigError if libfabric is chosen, and a job of ``replicas`` cannot use it here."""
    if not is_chosen():
        return
    if replicas > MOST_REPLICAS:
        limit = f"nixl's libfabric plug-in serves {MOST_REPLICAS}"
        raise ConfigError(f"the job has {replicas} replicas, and {limit}: use fewer, or set FTHSDP_SUMS=nccl")
    guard()


@functools.cache
def guard() -> ctypes.CDLL:
    """Compile and load ``libfabric_guard.cpp``; call this before nixl's plug-in loads. Raises ConfigError."""
    flags = [f"-DLIMIT_MS={int(1000 * LIMIT_S)}", "-ldl"]
    try:
        ctypes.CDLL("libfabric.so.1")
        built = build_library(Path(__file__).with_name("libfabric_guard.cpp"), flags)
    except (OSError, BuildError) as error:
        needs = "libfabric on LD_LIBRARY_PATH, and its headers on CPATH"
        raise ConfigError(f"{VARIABLE}=libfabric needs {needs}: {error}") from None
    return ctypes.CDLL(str(built), os.RTLD_GLOBAL)


def require_guarded(has_agent: bool) -> None:
    """Raise ConfigError unless nixl started, with the timeouts of ``libfabric_guard.cpp`` in effect."""
    if not (has_agent and guard().ftar_guarded_endpoints()):
        raise ConfigError(
            "nixl's libfabric plug-in has not started, or another library has loaded libfabric for the whole "
            f"process: NIXL_LOG_LEVEL=WARN says more; or unset {VARIABLE}, and set FTHSDP_SUMS=nccl"
        )


class Handshakes:
    """Runs the first handshake of a nixl ``agent`` with each peer, on a thread, so that it can time out."""

    def __init__(self, agent: Any) -> None:
        self._agent = agent
        self._answered: set[str] = set()
        self._attempts = 0  # each takes one of the agent's numbers for peers
        self._threads = thread_pool(MOST_PEERS, "ft-handshake")

    def greet(self, name: str, metadata: bytes) -> None:
        """Connect to the agent ``name``, unless that has been done. Raises WireError."""
        if name in self._answered:
            return
        if self._attempts == MOST_PEERS:
            raise WireError(f"NIXL_ERR_NOT_ALLOWED: a process can meet only {MOST_PEERS} peers on libfabric")
        self._attempts += 1
        try:
            self._agent.add_remote_agent(metadata)
            self._threads.submit(self._agent.make_connection, name).result(LIMIT_S)
        except Exception:
            # The plug-in sends no second handshake to a peer that it knows, also if the first was refused.
            # Only a peer that nixl has added can be removed, and a second attempt to add it succeeds.
            with suppress(Exception):
                self._agent.add_remote_agent(metadata)
                self._agent.remove_remote_agent(name)
            raise WireError(f"{UNREACHABLE}: {name} has not answered within {LIMIT_S:g} s") from None
        self._answered.add(name)

    def close(self) -> None:
        """Wait for handshakes that timed out but still run: nixl crashes if Python exits during one."""
        self._threads.shutdown()
        del self._agent
