"""Keeps a rank that can train no more alive until the job no longer needs its state (design 3.7).

The leader decides when that is, and has the state saved if no other replica holds it. Afterwards the rank
ends as it would have without the wait, so the launcher sees the same exit of the same rank.

The wait outlasts an outage of the storage or the network up to the full limit, which begins anew whenever the
save advances. It ends as soon as the save needs what cannot come. A save after SIGTERM has the same limit,
because only the scheduler knows how long it waits.
"""

import math
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial
from typing import Final

from ftruntime.driver.watchdog import Watchdog
from ftruntime.health.limits import last_save_seconds, notice_seconds
from ftruntime.observe import say
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.going_back import saved_step
from ftruntime.protocol.leaving import DISMISSED, LAST_HOLDER, STOPPED, another_holder_stays
from ftruntime.protocol.shard import Phase

from .checkpoint_writer import USUAL_BPS, CheckpointWriter
from .driver_parts import DriverParts

FLUSH_S: Final = 5.0
POLL_S: Final = 1.0
SILENCE_SHARE: Final = 0.8  # of the full limit
SLOWEST_COPY_BPS: Final = 500e6  # from a device that works
LAST_STEPS: Final = 2  # that a replica may yet apply once its leader has got SIGTERM


@dataclass(eq=False, repr=False)
class HandOver:
    """One rank's wait for its dismissal, which may stand still for ``limit_s``. It runs on the control
    thread.

    over:  completes when the rank may exit; any thread may wait for it
    """

    _parts: DriverParts
    _writer: CheckpointWriter
    _watchdog: Watchdog
    _has_silent_rank: Callable[[], bool]

    def __post_init__(self) -> None:
        self._has_stopped = self._is_overdue = self._has_failed = self._has_notice = False
        self._last_step = math.inf
        self._needed_s = math.inf  # when a last save was first seen to be needed
        state_bytes = self._parts.device.snapshots.state_bytes
        self._usual_s = notice_seconds() + 2 * state_bytes / USUAL_BPS  # leaves time for a second writer
        self._copy_s = notice_seconds() + state_bytes / SLOWEST_COPY_BPS
        self._extra_s = last_save_seconds()
        self.over: Future[None] = Future()
        if not (self._writer.keeps and notice_seconds()):
            self.end()

    @property
    def limit_s(self) -> float:
        # A rank that has not asked for a save waits long only if another rank's request has led to one.
        is_under_way = self._has_stopped or self._has_notice or self._writer.is_writing or self._has_failed
        return self._usual_s + (self._extra_s if is_under_way else 0.0)

    def notice(self) -> None:
        """Take in SIGTERM."""

        def count_steps() -> None:  # if the replica trains on, its leader has got none, and will not save
            self._last_step = self._parts.device.state.step + LAST_STEPS

        self._has_notice = True
        self._parts.loop.after(notice_seconds(), count_steps)

    def is_saving(self) -> bool:
        """Whether a last save may need this rank, and does not hang. Any thread may ask."""
        leader, now = self._parts.rank.leader, self._parts.loop.now()
        is_last = self._has_notice or self._has_stopped or (leader is not None and leader.saving.is_last_save)
        needed_s = self._needed_s = min(self._needed_s, now) if is_last else math.inf
        if not is_last or self.over.done() or self._parts.device.state.step > self._last_step:
            return False
        may_save = self._writer.is_writing or (self._may_lack_steps() and not self._has_silent_rank())
        return may_save and not self._is_still(now - needed_s)

    def _may_lack_steps(self) -> bool:
        """Whether a committed step may be unsaved, and not held by a replica that stays. Only a leader knows,
        and the others end with it."""
        if (leader := self._parts.rank.leader) is None:
            return True
        head, members = leader.session.client.head, leader.session.client.members
        if head is None or saved_step(head) >= head.end.step:
            return False
        return not another_holder_stays(head, members, leader.session.me)

    def _is_still(self, waited_s: float, extra_s: float = 0.0) -> bool:
        """Whether the limit has passed, both since the wait began and since the save last advanced."""
        return min(waited_s, self._writer.still_s(not self._has_silent_rank())) >= self.limit_s + extra_s

    def begin(self, damage: str = "", is_overdue: bool = False, is_break: bool = False) -> None:
        """Tell the leader that this rank trains no more. ``damage`` says why its state must not be saved,
        and ``is_overdue`` that a rank has already missed a deadline."""
        self._is_overdue = is_overdue
        self._has_stopped = True
        self._writer.refusal = self._writer.refusal or damage
        if damage and self._parts.me.incarnation and not self._parts.settings.position:
            self._say(f"its state cannot be saved: {damage}")
        # A save that has begun has its own copy of an earlier state.
        if (damage and not self._writer.is_writing) or not self._parts.me.incarnation:
            self.end()
        # Even if nothing is saved, the leader must learn of it, since other replicas wait for this rank.
        settings = self._parts.settings
        is_awaited = self._parts.me.incarnation and settings.position and settings.config.replicas > 1
        if not self.over.done() or (damage and is_awaited):
            self._give_up_after(waited_s=0.0)
            self._parts.handle(e.TrainingStopped(is_break))

    def saved(self, seconds: float = 0.0, is_written: bool = False) -> None:
        """Take in that a save has ended after ``seconds``, whether or not it has succeeded."""
        self._usual_s = max(self._usual_s, notice_seconds() + 2 * seconds)
        self._has_failed = not is_written
        state = self._parts.device.state
        if self._writer.refusal or (self._has_stopped and state.is_altered and not state.is_at_break):
            self.end()  # no retry could succeed

    def end(self) -> None:
        if not self.over.done():
            self.over.set_result(None)

    def wait(self, extra_s: float) -> None:
        """Block until the rank may exit, or for ``extra_s`` beyond the limit, which may grow meanwhile."""
        waited_s = 0.0
        while not self.over.done() and not self._is_still(waited_s, extra_s):
            wait([self.over], POLL_S)
            waited_s += POLL_S

    def _give_up_after(self, waited_s: float) -> None:
        if self.over.done():
            return
        is_frozen = self._is_overdue and self._has_silent_rank() and not self._parts.device.state.is_fenced
        if is_frozen or self._would_be_killed_unheard():
            self._say("its state cannot be saved without the rank that is silent")
        elif self._copying_s(waited_s) > self._copy_s:
            self._say(f"its state cannot be saved: the device has not copied it in {self._copy_s:.0f} s")
        elif (
            self._parts.rank.member.phase is Phase.CHANGING
            and self._watchdog.busy_s >= self._watchdog.limit_s
        ):
            self._say("its state cannot be saved: its update is not finished")
        elif self._is_still(waited_s):
            self._say(f"its state is not saved after {waited_s:.0f} s (FTHSDP_HANG_SECONDS)")
        else:
            self._parts.loop.after(POLL_S, partial(self._give_up_after, waited_s + POLL_S))
            return
        self.end()

    def _copying_s(self, waited_s: float) -> float:
        """Return how long the device has been copying. An abort may yet free a copy that was stuck before."""
        busy_s = self._watchdog.busy_s_of("copying")
        return busy_s if self._parts.device.state.queue is None else min(busy_s, waited_s)

    def _would_be_killed_unheard(self) -> bool:
        """Whether the launcher will soon kill the replica for a rank that waits for this one with the GIL.
        This rank's exception, which is the cause, is recorded only after the wait."""
        state = self._parts.device.state
        if state.queue is None or not (state.has_left_loop and self._has_silent_rank()):
            return False
        is_late = self._watchdog.busy_s >= SILENCE_SHARE * self._watchdog.limit_s
        return is_late and state.queue.launches_hold_gil()

    def note(self, note: f.Note) -> None:
        """Act on those notes of the protocol that concern the last save."""
        if note.what == STOPPED:
            self._parts.journal.paused(True)
        elif note.what == LAST_HOLDER:
            self.flush()
            self._say(f"no replica trains on, and {note.detail}")
        elif note.what == DISMISSED:
            self.end()

    def flush(self) -> None:
        """Leave the storage so that the next start finds the newest checkpoint, even without the store."""
        self._writer.flush(FLUSH_S)

    def _say(self, line: str) -> None:
        say(f"replica {self._parts.me.replica}: {line}")
