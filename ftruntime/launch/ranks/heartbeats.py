"""Reads the heartbeats of the ranks on this machine, and adds what only the kernel knows about them.

A rank's CPU time shows no advance, because a wait for a GPU or for NCCL spins. Work also touches new memory
or moves data. Of a child process, such as a compiler or a loader's worker, the CPU time does count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from ftruntime.heartbeat import Condition, Slot, Vitals, combined
from ftruntime.protocol.ids import Position

from . import descendants, traffic
from .families import WORKING_BYTES_PER_S, WORKING_SHARE

SILENT_POLLS: Final = 3
SCAN_POLLS: Final = 3  # between two scans of /proc, which take milliseconds
WORKING_FAULTS_PER_S: Final = 20
RANK_BYTES_PER_S: Final = 1e6  # the reports about a hang can reach a third of this


@dataclass
class _Rank:
    slot: Slot
    pid: int
    beat: int = 0
    missed: int = 0

    def poll(self) -> Vitals:
        beat, vitals = self.slot.read()
        self.missed = self.missed + 1 if beat == self.beat else 0
        self.beat = beat
        if self.missed < SILENT_POLLS:
            return vitals
        is_suspended = _status(self.pid)[:1] == [b"T"]
        silence = Condition.SUSPENDED if is_suspended else Condition.SILENT
        return vitals._replace(condition=max(vitals.condition, silence))


class Heartbeats:
    """Follows the local ranks of one life of a replica. Call ``poll`` once a second.

    has_peers:  the job has other replicas, whose gradients reach even a rank that hangs
    """

    def __init__(self, life: int, has_peers: bool) -> None:
        self.life = life
        self._has_peers = has_peers
        self._ranks: dict[Position, _Rank] = {}
        self._reported = Vitals()
        self._quiet_polls = 0
        self._work: dict[tuple[int, str], float] = {}
        self._advances = 0

    def add(self, position: Position, slot: Slot, pid: int) -> None:
        self._ranks[position] = _Rank(slot, pid)

    def order_stop(self) -> None:
        for rank in self._ranks.values():
            rank.slot.order_stop()

    def poll(self, is_plain: bool) -> Vitals:
        """``is_plain`` says that the script has no Trainer, so that only the kernel can show an advance."""
        vitals = combined([rank.poll()._replace(position=p) for p, rank in self._ranks.items()])
        may_work = is_plain or vitals.condition in (Condition.BUSY, Condition.SILENT)
        is_quiet = vitals == self._reported and may_work
        self._reported = vitals
        self._quiet_polls = self._quiet_polls + 1 if is_quiet else 0
        if not is_quiet:
            self._work = {}
        elif self._quiet_polls % SCAN_POLLS == 0:
            before, self._work = self._work, dict(self._scan())
            if before and any(done - before.get(key, 0.0) > SCAN_POLLS for key, done in self._work.items()):
                self._advances += 1
        return vitals._replace(advances=vitals.advances + self._advances)

    def _scan(self) -> Iterator[tuple[tuple[int, str], float]]:
        """Yield the counters of all processes, scaled so that work adds at least 1 a second."""
        ranks = {rank.pid for rank in self._ranks.values()}
        found = descendants.find(descendants.marks_of(min(ranks)), ranks)
        for pid, counters in traffic.moved_bytes(found).items():
            if pid not in ranks:
                yield (pid, "cpu"), found[pid] / WORKING_SHARE
                yield (pid, "bytes"), sum(counters.values()) / WORKING_BYTES_PER_S
                continue
            # The page faults include those of children that have ended, as compilers soon do.
            yield (pid, "faults"), sum(map(int, _status(pid)[7:11])) / WORKING_FAULTS_PER_S
            yield (
                (pid, "files"),
                sum(map(int, _of_main_thread(pid, "io").split()[1:4:2])) / WORKING_BYTES_PER_S,
            )
            if not self._has_peers:
                yield (pid, "bytes"), sum(counters.values()) / RANK_BYTES_PER_S


def _status(pid: int) -> list[bytes]:
    """Return the fields of proc_pid_stat(5) for the main thread, from its state on."""
    return _of_main_thread(pid, "stat").rpartition(b")")[2].split()


def _of_main_thread(pid: int, name: str) -> bytes:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{pid}/{name}", "rb") as file:
        return file.read()
    return b""
