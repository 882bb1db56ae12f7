"""Defines the interfaces through which a launcher controls processes and hosts, and implements them for this
machine."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterable
from typing import Protocol

from ftruntime._file_limit import raise_file_limit as raise_file_limit
from ftruntime.launch.rules._diagnosis import Diagnosis
from ftruntime.launch.rules.blame import Charge
from ftruntime.observe import say
from ftruntime.protocol.ids import Position, Replica
from ftruntime.wire import Loop
from ftruntime.wire.loop import READ

from .families import KILL_S as KILL_S
from .families import Families
from .pidfd import pidfd

REAL_RANKS = "FTHSDP_REAL_RANKS"


def rank_of(position: Position) -> Position:
    """Return the rank that runs in the launcher's process at ``position``. The two differ only in a dry run
    that starts some of a replica's ranks."""
    ranks = os.environ.get(REAL_RANKS, "").split(",")
    return int(ranks[position]) if position < len(ranks) and ranks[position].isdecimal() else position


class Process(Protocol):
    """The part of ``subprocess.Popen`` that a launcher uses."""

    @property
    def pid(self) -> int: ...
    def poll(self) -> int | None: ...
    def wait(self, timeout: float, /) -> int: ...
    def terminate(self) -> None: ...
    def kill(self) -> None: ...


class Hosts(Protocol):
    """Provides the machines on which the ranks of replicas run."""

    def reserve(self, replica: Replica, missing: tuple[Position, ...], lost: frozenset[str]) -> str:
        """Choose hosts for the next life of ``replica``. Returns "", or why it cannot start yet.

        missing:  positions that need no host
        lost:     GPUs that are avoided if possible
        """

    def watch(self, process: Process, exited: Callable[[], object]) -> None:
        """Call ``exited`` on the loop, once, when ``process`` is gone. Raises OSError."""

    def computes(self, replica: Replica) -> bool:
        """Return whether the processes of ``replica`` have used the CPU or moved data lately."""

    def interrupt(self, replica: Replica, number: int) -> None:
        """Send the signal ``number`` to the process group of each rank of ``replica``, as torchrun does."""

    def sweep(self, replica: Replica, then: Callable[[], object]) -> None:
        """End the processes that the ranks of an ended life have left, and call ``then`` when a new life may
        be started."""

    def node_of(self, replica: Replica, position: Position) -> str:
        """Return the name of the node that runs this rank, or "" if no other node could replace it."""

    def charge(self, replica: Replica, charge: Charge, reason: str) -> dict[str, Callable[[], None]]:
        """Record the replica's latest failure against the hosts of the ranks that ``charge`` blames. Return,
        for each node that may turn out to be innocent, a function that takes this back."""

    def is_reclaimed(self, replica: Replica) -> bool:
        """Return whether a host of the replica's newest life was preempted or lost."""

    def host_loss(self, replica: Replica) -> Diagnosis | None:
        """Return why a host was taken from the replica's newest life, if one was."""

    def given_up(self, replica: Replica) -> list[Position]:
        """Return the ranks of that life which count as gone, but may still run."""

    def exclude(self, node: str, reason: str) -> None:
        """Start no more ranks on ``node``."""

    def nodes_of(self, replica: Replica) -> list[str]:
        """Return the names of the nodes that run the newest life of ``replica``, if it runs on nodes."""

    def spares(self) -> tuple[list[str], dict[str, str]] | None:
        """Return the idle nodes and the reason for each excluded host, or None in a job without nodes."""


class ThisMachine:
    """Implements ``Hosts`` for ranks that are children of this process."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self.families = Families(loop)

    def reserve(self, replica: Replica, missing: tuple[Position, ...], lost: frozenset[str]) -> str:
        return ""

    def watch(self, process: Process, exited: Callable[[], object]) -> None:
        """Call ``exited`` when ``process`` is gone. It waits on a pidfd, and does not poll."""
        descriptor = pidfd(process.pid)

        def readable(mask: int) -> None:
            self._loop.forget(descriptor)
            os.close(descriptor)
            exited()

        self._loop.watch(descriptor, READ, readable)

    def computes(self, replica: Replica) -> bool:
        return self.families.computes(replica)

    def interrupt(self, replica: Replica, number: int) -> None:
        self.families.interrupt(replica, number)

    def sweep(self, replica: Replica, then: Callable[[], object]) -> None:
        self.families.sweep(replica, then)

    def node_of(self, replica: Replica, position: Position) -> str:
        return ""

    def charge(self, replica: Replica, charge: Charge, reason: str) -> dict[str, Callable[[], None]]:
        """Record no failure against a host, because a single machine has no spare to replace it."""
        return {}

    def is_reclaimed(self, replica: Replica) -> bool:
        return False

    def host_loss(self, replica: Replica) -> Diagnosis | None:
        return None

    def given_up(self, replica: Replica) -> list[Position]:
        return []

    def exclude(self, node: str, reason: str) -> None:
        """Exclude no node, because a single machine has no spare to replace it."""

    def nodes_of(self, replica: Replica) -> list[str]:
        return []

    def spares(self) -> tuple[list[str], dict[str, str]] | None:
        return None


def kill_all(processes: Iterable[Process]) -> None:
    """Kill ``processes`` and wait for them. Reports those that are still there after ``KILL_S``."""
    killed = list(processes)
    for process in killed:
        process.kill()
    deadline = time.monotonic() + KILL_S
    for process in killed:
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            say(f"process {process.pid} was killed and does not end: it hangs in a driver or at a disk")
