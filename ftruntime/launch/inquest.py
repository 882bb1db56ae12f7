"""Gathers the exit statuses, errors and failure records of a failed life's ranks. They decide whether the
replica is restarted, and which host is blamed.

A life is examined twice. The first exits decide at once whether it is restarted. The culprit is sought only
when all ranks are gone, because it is often one of those that the launcher had to kill.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Collection, Mapping

from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.failure_record import (
    BROKEN_GPU,
    DAMAGED_CHECKPOINT,
    DEBUGGER_QUIT,
    HANG,
    NEXT_PHASE,
    FailureRecord,
)
from ftruntime.heartbeat import RankError
from ftruntime.observe.holdup import Activity
from ftruntime.observe.report import host_name
from ftruntime.protocol.ids import Position, Replica
from ftruntime.step_count import LOST_PEER

from .ranks.processes import Hosts, rank_of
from .rules.blame import Charge, RankEnd, charge, describe_exit
from .rules.gpu_loss import GpuLoss, is_gpu_error, is_gpu_loss
from .rules.supervisor import Ended, LifeEnd

Statuses = Mapping[Position, int]  # of the ranks that have failed by themselves
SILENT_SIGNALS = (-signal.SIGKILL, -signal.SIGSEGV, -signal.SIGBUS, -signal.SIGTERM)
LAST_WORDS = re.compile(r"^rank \d+ of replica \d+.* ends: |^replica \d+ ends after ")


class Inquest:
    """Diagnoses why a replica's processes have failed. Its arguments are those of ``Launcher``."""

    def __init__(
        self,
        hosts: Hosts,
        gpu_loss: GpuLoss | None,
        error: Callable[[Replica, Position], str],
        failure: Callable[[Replica, Position], FailureRecord | None],
        start_note: Callable[[Replica, Position], Activity | None],
    ) -> None:
        self._hosts = hosts
        self._gpu_loss = gpu_loss
        self._printed_error = error
        self._stored_failure = failure
        self._blocked: dict[Replica, RankError] = {}
        self._start_note = start_note
        self._taken: dict[Replica, dict[Position, FailureRecord | None]] = {}  # each can be read only once
        self.found_quit = False  # in the last ``charge``, a rank's debugger was quit

    def cannot_exit(self, replica: Replica, error: RankError) -> None:
        """Take ``error`` for the evidence that its rank would have left, until the life is charged."""
        self._blocked[replica] = error

    def have_timed_out(self, replica: Replica, failed: Statuses, error: RankError) -> bool:
        """Whether the ranks that ``failed`` have only given up a collective, after another ``error``."""

        def has_timed_out(position: Position) -> bool:
            line = self._printed_error(replica, position)
            is_of_library = failed[position] > 0 and LOST_PEER.search(line) is not None
            return (is_of_library or failed[position] == -signal.SIGABRT) and not is_gpu_error(line)

        return not LOST_PEER.search(error.record.message) and all(map(has_timed_out, failed))

    def how_it_ended(self, replica: Replica, position: Position, status: int) -> str:
        """Return the error that a rank has printed, or else its exit ``status`` in words."""
        return self._printed_error(replica, position) or describe_exit(status)

    def _error(self, replica: Replica, position: Position) -> str:
        error = self._blocked.get(replica)
        is_blocked = error is not None and error.position == position
        return error.record.message if error and is_blocked else self._printed_error(replica, position)

    def _failure(self, replica: Replica, position: Position) -> FailureRecord | None:
        record, error = self._stored_failure(replica, position), self._blocked.get(replica)
        if error is None or (record is not None and record.kind != HANG):
            return record
        if not error.round_s and error.record.kind != BROKEN_GPU:
            return None  # as after its exit, since no step is known without a Trainer
        return error.record if error.position == position else None  # the others have waited for that rank

    def host_of(self, replica: Replica, position: Position) -> str:
        return self._hosts.node_of(replica, position).partition("/")[0] or host_name()

    def has_lost_gpu(self, replica: Replica, position: Position, status: int) -> bool:
        return is_gpu_loss(status, self._error(replica, position))

    def record_lost_gpus(self, replica: Replica, failed: Statuses) -> Statuses:
        """Record which of the ranks that ``failed`` have lost their GPU, and return those."""
        if self._gpu_loss is None:
            return {}
        lost = {p: status for p, status in failed.items() if self.has_lost_gpu(replica, p, status)}
        for position, status in lost.items():
            self._gpu_loss.lose(replica, position, self._error(replica, position) or describe_exit(status))
        return lost

    def life_end(
        self, replica: Replica, failed: Statuses, lost: Statuses, is_plain: bool, is_ordinary: bool = True
    ) -> LifeEnd:
        """Summarise why a replica failed, from the exit of one of its ``failed`` ranks. Prefer a rank that
        has ``lost`` its GPU, then one that crashed, then one that asked to be restarted. A life
        ``is_ordinary`` unless it is shrunk, or a node has refused to start it."""
        position, status = min((lost or failed).items(), key=lambda found: found[1] == AGAIN)
        error = self._error(replica, position)
        how = f"exited with {status}" if is_plain and status > 0 else describe_exit(status)
        if replica in self._blocked:
            how = "has failed, and did not exit"
        reason = f"rank {rank_of(position)} {how}"
        # Such a rank says why it ends, or nothing. Any other line is an earlier warning.
        is_silent = status in SILENT_SIGNALS or (status == AGAIN and is_ordinary and not is_plain)
        if position in self._hosts.given_up(replica):  # nobody has seen it exit
            reason = error
        elif error and (not is_silent or is_gpu_error(error) or LAST_WORDS.search(error)):
            reason += f": {error}"
        record = self._failure(replica, position)
        self._taken[replica] = {position: record}
        if record is not None and record.kind == NEXT_PHASE:
            if set(failed.values()) == {AGAIN}:
                return LifeEnd(record.message, Ended.PHASE_OVER)
            record = None  # the rank has died on its way out
        node = self._hosts.node_of(replica, position)
        if record is not None and record.kind == DAMAGED_CHECKPOINT:
            record, node = None, ""  # no step has failed, and no other host would do better
        return LifeEnd(
            reason,
            _how(status),
            for_good=FOR_GOOD in failed.values(),
            record=record,
            lost_gpu=bool(lost),
            node=node,
            gpu_error=is_gpu_error(error) or (record is not None and record.kind == BROKEN_GPU),
            lost_host=self._hosts.is_reclaimed(replica),
            terminated=-signal.SIGTERM in failed.values(),
            was_killed=status == -signal.SIGKILL,
        )

    def charge(
        self,
        replica: Replica,
        ranks: Collection[Position],
        failed: Statuses,
        joined: bool,
        stepped: bool = False,
    ) -> Charge:
        """Decide which ranks caused the life to fail, and how. Call it once its ``ranks`` are all gone."""
        taken = self._taken.pop(replica, {}) if failed else {}
        ends = {
            position: RankEnd(
                self._error(replica, position),
                taken.get(position) or self._failure(replica, position),
                None if joined else self._start_note(replica, position),
                self.host_of(replica, position),
            )
            for position in ranks
        }
        if (error := self._blocked.pop(replica, None)) and not _was_held_up(error, ends):
            ends = {position: end._replace(start=None) for position, end in ends.items()}
        self.found_quit = any(end.record and end.record.kind == DEBUGGER_QUIT for end in ends.values())
        positions = {rank_of(position): position for position in ends}  # failure records name ranks
        found = charge(
            {rank: ends[position] for rank, position in positions.items()},
            {rank_of(position): status for position, status in failed.items()},
            stepped,
        )
        found = found._replace(positions=tuple(positions[r] for r in found.positions if r in positions))
        if found.cause == "hardware" and self._gpu_loss is not None:  # the host's other GPUs stay in use
            for position in found.positions:
                if position not in failed or not self.has_lost_gpu(replica, position, failed[position]):
                    self._gpu_loss.lose(replica, position, found.reason)  # its exit has not shown it
            return found._replace(cause="crash")
        if not (found.positions or failed) and len(self._hosts.nodes_of(replica)) == 1:
            return Charge(tuple(ends), "hang", found.reason)  # the launcher has ended it on its only host
        return found


def _was_held_up(error: RankError, ends: Mapping[Position, RankEnd]) -> bool:
    """Whether the rank with ``error`` may have waited in a collective for one that hangs by itself, as in
    ``except FileNotFoundError: barrier()`` while another rank downloads."""
    own = ends[error.position].start if error.position in ends else None
    has_waited = bool(own and own.collective) or LOST_PEER.search(error.record.message) is not None
    return has_waited and any(end.start is not None and not end.start.waits for end in ends.values())


def _how(status: int) -> Ended:
    if status == AGAIN:
        return Ended.LEFT
    return Ended.ERROR if status > 0 else Ended.KILLED
