"""Reads the heartbeats of the ranks on this machine, and adds what only the kernel knows about them.

A rank's CPU time shows no advance, because a wait for a GPU or for NCCL spins. Work also touches new memory
or moves data. Of a child process, such as a compiler or a loader's worker, the CPU time does count.

Trackers, progress bars and monitors go on beside a hang, so what counts depends on who does it:

    who                                          advances with
    -------------------------------------------  -------------------------------------------------------
    a rank's main thread, or a loader's worker   any work between two scans
    another child, such as W&B's service         work in two scans in a row, or one heavy burst
    children that have ended, as nvidia-smi has  one heavy burst of CPU time
    a rank's other threads                       ``RANK_BYTES_PER_S``, in a job of one replica
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from ftruntime.health.heartbeat import Cleanup, Condition, DueSteps, Slot, Vitals, combined
from ftruntime.protocol.ids import Position

from . import descendants, traffic
from .families import WORKING_BYTES_PER_S, WORKING_SHARE

SILENT_POLLS: Final = 3
SCAN_POLLS: Final = 3  # between two scans of /proc, which take milliseconds
WORKING_FAULTS_PER_S: Final = 20
RANK_BYTES_PER_S: Final = 1e6  # the reports about a hang can reach a third of this
HEAVY_CPU_S: Final = 0.5
HEAVY_BYTES: Final = 1e6  # W&B reads about 60 kB for each sample of the system's metrics
LOADER_WORKER: Final = b"pt_data_worker"  # the name that torch gives these processes


class _Counter(NamedTuple):
    """Shows an advance if ``total`` grows by ``burst`` in one scan, or by ``steady`` in two in a row."""

    total: float
    steady: float
    burst: float


def _counter(total: float, per_s: float, burst: float = 0.0) -> _Counter:
    return _Counter(total, per_s * SCAN_POLLS, burst or per_s * SCAN_POLLS)


@dataclass
class _Rank:
    slot: Slot
    pid: int
    beat: int = 0
    missed: int = 0
    cleanup_beat: int = 0
    cleanup_missed: int = 0
    has_raised: bool = False

    def poll(self, position: Position) -> Vitals:
        vitals = self._poll_watchdog()._replace(position=position, due=self.slot.read_due())
        beat, advances, cleanup = self.slot.read_cleanup()
        self.cleanup_missed = self.cleanup_missed + 1 if 0 < beat == self.cleanup_beat else 0
        self.cleanup_beat = beat
        if cleanup is None and vitals.condition is Condition.PAUSED:  # a handler may wait for its evaluation
            cleanup = Cleanup()
        if cleanup is None or _status(self.pid)[:1] in ([], [b"Z"]):
            return vitals
        # Python runs no thread while it frees its last objects, as a process group whose destructor blocks.
        waits = cleanup.waits or self.cleanup_missed >= SILENT_POLLS
        error = cleanup.error and replace(cleanup.error, position=position)
        self.has_raised |= error is not None
        return vitals._replace(advances=vitals.advances + advances, cleanup=Cleanup(error, waits))

    def _poll_watchdog(self) -> Vitals:
        beat, vitals = self.slot.read()
        self.missed = self.missed + 1 if beat == self.beat else 0
        self.beat = beat
        if self.missed < SILENT_POLLS:
            return vitals
        is_suspended = _status(self.pid)[:1] == [b"T"]
        silence = Condition.SUSPENDED if is_suspended else Condition.SILENT
        return vitals._replace(condition=max(vitals.condition, silence), is_saving=False)


class Heartbeats:
    """Follows the local ranks of one life of a replica. Call ``poll`` once a second.

    has_peers:  the job has other replicas, whose gradients reach even a rank that hangs
    """

    def __init__(self, has_peers: bool) -> None:
        self._has_peers = has_peers
        self._ranks: dict[Position, _Rank] = {}
        self._reported = Vitals()
        self._quiet_polls = 0
        self._work: dict[tuple[int, str], float] = {}
        self._working: set[tuple[int, str]] = set()  # in the last scan
        self._is_saving = False
        self._advances = 0

    def add(self, position: Position, slot: Slot, pid: int) -> None:
        self._ranks[position] = _Rank(slot, pid)

    def has_raised(self, position: Position) -> bool:
        """Whether a poll has shown an error of that rank."""
        return self._ranks[position].has_raised

    def due(self) -> DueSteps | None:
        return next(filter(None, (rank.slot.read_due() for rank in self._ranks.values())), None)

    def order_stop(self) -> None:
        self._is_saving = True
        for rank in self._ranks.values():
            rank.slot.order_stop()

    def poll(self, is_plain: bool) -> Vitals:
        """``is_plain`` says that the script has no Trainer, so that only the kernel can show an advance."""
        vitals = combined([rank.poll(position) for position, rank in self._ranks.items()])
        may_work = is_plain or vitals.condition in (Condition.BUSY, Condition.SILENT)
        may_work |= vitals.cleanup is not None and vitals.cleanup.waits
        has_advanced = vitals.advances != self._reported.advances
        is_quiet = may_work and vitals.condition == self._reported.condition and not has_advanced
        self._reported = vitals
        self._is_saving &= not has_advanced
        self._quiet_polls = self._quiet_polls + 1 if is_quiet else 0
        if not is_quiet:
            self._work, self._working = {}, set()
        elif self._quiet_polls % SCAN_POLLS == 0:
            self._advances += self._has_worked()
        return vitals._replace(advances=vitals.advances + self._advances)

    def _has_worked(self) -> bool:
        counters = dict(self._scan())
        before, self._work = self._work, {key: counter.total for key, counter in counters.items()}
        if not before:
            return False
        growth = {key: total - before.get(key, 0.0) for key, total in self._work.items()}
        worked, self._working = self._working, {key for key in growth if growth[key] > counters[key].steady}
        return any(key in worked or growth[key] > counters[key].burst for key in self._working)

    def _scan(self) -> Iterator[tuple[tuple[int, str], _Counter]]:
        ranks = {rank.pid for rank in self._ranks.values()}
        found = descendants.find(descendants.marks_of(min(ranks)), ranks)
        by_process = traffic.moved_bytes(found)
        # A forked worker also holds its rank's connections, over which the save for a hang communicates.
        inherited = {name for pid in ranks for name in by_process.get(pid, ()) if name != "files"}
        for pid, counters in by_process.items():
            moved = sum(count for name, count in counters.items() if pid in ranks or name not in inherited)
            if pid in ranks:
                yield from self._scan_rank(pid, moved)
            elif _of_main_thread(pid, "comm").strip() == LOADER_WORKER:
                yield (pid, "cpu"), _counter(found[pid], WORKING_SHARE)
                yield (pid, "bytes"), _counter(moved, WORKING_BYTES_PER_S)
            else:
                yield (pid, "cpu"), _counter(found[pid], WORKING_SHARE, HEAVY_CPU_S)
                yield (pid, "bytes"), _counter(moved, WORKING_BYTES_PER_S, HEAVY_BYTES)

    def _scan_rank(self, pid: int, moved: int) -> Iterator[tuple[tuple[int, str], _Counter]]:
        status = _status(pid)
        yield (pid, "faults"), _counter(sum(map(int, status[7:10:2])), WORKING_FAULTS_PER_S)
        children_s = sum(map(int, status[13:15])) / os.sysconf("SC_CLK_TCK")
        yield (pid, "children"), _Counter(children_s, HEAVY_CPU_S, HEAVY_CPU_S)
        files = sum(map(int, _of_main_thread(pid, "io").split()[1:4:2]))
        yield (pid, "files"), _counter(files, WORKING_BYTES_PER_S)
        if not (self._has_peers or self._is_saving):
            yield (pid, "bytes"), _counter(moved, RANK_BYTES_PER_S)


def _status(pid: int) -> list[bytes]:
    """Return the fields of proc_pid_stat(5) for the main thread, from its state on."""
    return _of_main_thread(pid, "stat").rpartition(b")")[2].split()


def _of_main_thread(pid: int, name: str) -> bytes:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{pid}/{name}", "rb") as file:
        return file.read()
    return b""
