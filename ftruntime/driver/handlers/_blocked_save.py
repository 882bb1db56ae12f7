"""Frees the GPUs of a replica for its last save, by aborting the replica's collectives (driver/README.md).

When one rank fails, the others queue kernels behind a collective that cannot end. CUDA may then block their
copies of the state too. An abort frees them, but the queued kernels run on garbage, and one rank's abort can
complete another's collective with wrong values. So the leader takes all ranks through these stages together:

    stage     it begins when                                    each rank
    --------  ------------------------------------------------  --------------------------------------------
    WATCHING  the rank starts                                   reports if its copy is stuck
    FENCED    a copy is stuck, and the save is the last one     sums no more, and saves no later state
    ABORTED   all are fenced, and all GPUs have their update    aborts its NCCL groups
    SPOILT    a rank finds that the step has changed its state  stops waiting for the save

A save that is not stuck aborts nothing, so a script that catches its exception keeps its process groups.
Nor does a replica that only seems to hang, if the abort is known to spoil its state: its wait may yet end.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from ftruntime.driver.peers.relay import AbortOrder, AbortReport
from ftruntime.driver.watchdog import Watchdog
from ftruntime.observe import say
from ftruntime.protocol import effects as f
from ftruntime.protocol.ids import Position
from ftruntime.protocol.record import Reason
from ftruntime.protocol.tree import children

from .driver_parts import DriverParts
from .external_sums import ALL_ROUNDS, ExternalSums
from .hand_over import HandOver
from .store_requests import StoreRequests

TICK_S: Final = 1.0
STUCK_S: Final = 2.0  # for one piece of a copy, which takes a few milliseconds


class Stage(enum.IntEnum):
    WATCHING = 0
    FENCED = 1
    ABORTED = 2
    SPOILT = 3


MOVES: Final = {Stage.WATCHING: Stage.FENCED, Stage.FENCED: Stage.ABORTED, Stage.ABORTED: Stage.SPOILT}


@dataclass(eq=False, repr=False)
class BlockedSave:
    """One rank's part in the abort. It runs on the control thread, and never calls CUDA there. ``end``
    carries out an exit, and records the rank that has held the replica up."""

    _parts: DriverParts
    _store: StoreRequests
    _watchdog: Watchdog
    _sums: ExternalSums
    _hand_over: HandOver
    _end: Callable[[f.Exit], object]

    def __post_init__(self) -> None:
        self._state = self._parts.device.state
        assert self._state.queue is not None
        self._queue = self._state.queue
        config = self._parts.settings.config
        below = children(self._parts.settings.position, config.ranks_per_replica, config.fan_out)
        self._reports = dict.fromkeys(below, AbortReport())
        self._reported = AbortReport()
        self._stage = Stage.WATCHING
        self._copies = 0
        self._stuck_s = 0.0
        self._is_untouched = False
        self._store.children.on_abort_report = self._heard
        self._parts.loop.after(TICK_S, self._tick)

    def _tick(self) -> None:
        """Time the copy. Also repeat the last messages, which a connection that was reset may have lost."""
        self._parts.loop.after(TICK_S, self._tick)
        copies_before, self._copies = self._copies, self._queue.copies
        is_waiting = self._watchdog.busy_s_of("copying") and self._copies == copies_before
        # A copy rightly waits for a long update. And if all ranks have left their loops, none waits in vain.
        if is_waiting and self._queue.has_finished_change() and not self._state.has_left_loop:
            self._stuck_s += TICK_S
        else:
            self._stuck_s = 0.0
        self._is_untouched = not self._state.would_abort_spoil()
        if self._store.parent is not None:
            self._store.parent.on_abort_order = self._ordered
        if self._stage is not Stage.WATCHING:
            self._order_children()
        self._review(repeats=True)

    def _ordered(self, order: AbortOrder) -> None:
        while self._stage < order.stage:
            self._enter(MOVES[self._stage])

    def _heard(self, child: Position, report: AbortReport) -> None:
        self._reports[child] = report
        self._review()

    def _review(self, repeats: bool = False) -> None:
        """Report on this subtree to the parent. The leader moves to the next stage instead, if it is due."""
        below = self._reports.values()
        is_safe = self._stage is not Stage.WATCHING and self._queue.has_finished_change()
        is_spoilt = self._stage is Stage.ABORTED and self._state.is_spoilt
        report = AbortReport(
            is_stuck=self._stuck_s >= STUCK_S or any(one.is_stuck for one in below),
            is_safe=is_safe and all(one.is_safe for one in below),
            is_spoilt=is_spoilt or any(one.is_spoilt for one in below),
            is_untouched=self._is_untouched and all(one.is_untouched for one in below),
        )
        if self._store.parent is not None:
            if repeats or report != self._reported:
                self._reported = report
                self._store.parent.answer(report)
        elif report.is_spoilt:
            self._enter(Stage.SPOILT)
        elif report.is_safe:
            self._enter(Stage.ABORTED)
        elif report.is_stuck and self._is_last_save() and (report.is_untouched or self._must_end()):
            self._enter(Stage.FENCED)

    def _must_end(self) -> bool:
        leader = self._parts.rank.leader
        return leader is not None and leader.leaving.must_end

    def _is_last_save(self) -> bool:
        leader = self._parts.rank.leader
        need = None if leader is None else leader.saving.turns.need
        return need is not None and need.reason is Reason.EXIT

    def _enter(self, stage: Stage) -> None:
        if stage is not MOVES.get(self._stage):
            return
        self._stage = stage
        self._order_children()
        if stage is Stage.FENCED:
            self._fence()
        elif stage is Stage.ABORTED:
            self._say("aborts its collectives, which block its last save")
            self._queue.abort_collectives()
        else:
            self._say("cannot be saved: its step writes to the state, and may have written garbage")
            self._hand_over.end()

    def _fence(self) -> None:
        self._state.is_fenced = True
        self._sums.give_up(ALL_ROUNDS)
        leader = self._parts.rank.leader
        if leader is not None and not leader.leaving.must_end:  # it only seemed to hang, but now cannot go on
            self._end(f.Exit("it could save only by aborting its collectives", restart=True, overdue=True))
        self._review()

    def _say(self, line: str) -> None:
        if self._parts.rank.leader is not None:
            say(f"replica {self._parts.settings.replica} {line}")

    def _order_children(self) -> None:
        for child in self._reports:
            self._store.children.inquire(child, AbortOrder(self._stage))
