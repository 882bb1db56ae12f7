"""Keeps a rank that can train no more alive until the job no longer needs its state (design 3.7).

The leader decides when that is, and has the state saved if no other replica holds it. Afterwards the rank
ends as it would have without the wait, so the launcher sees the same exit of the same rank.
"""

from __future__ import annotations

from concurrent.futures import Future, wait
from functools import partial
from typing import Final

from ftruntime.limits import notice_seconds
from ftruntime.observe import say
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.leaving import DISMISSED, LAST_HOLDER, STOPPED

from .checkpoint_writer import USUAL_BPS, CheckpointWriter
from .driver_parts import DriverParts

FLUSH_S: Final = 5.0


class HandOver:
    """One rank's wait for its dismissal, which takes at most ``limit_s``. It runs on the control thread.

    over:  completes when the rank may exit; any thread may wait for it
    """

    def __init__(self, parts: DriverParts, writer: CheckpointWriter) -> None:
        self._parts = parts
        self._writer = writer
        self._has_stopped = False
        # No scheduler is waiting, so there is time for a large state, and for a second writer.
        self.limit_s = notice_seconds() + 2 * parts.device.snapshots.state_bytes / USUAL_BPS
        self.over: Future[None] = Future()
        if not (writer.keeps and notice_seconds()):
            self.end()

    def begin(self, damage: str = "") -> None:
        """Tell the leader that this rank trains no more. ``damage`` says why its state must not be saved."""
        self._has_stopped = True
        self._writer.refusal = self._writer.refusal or damage
        if damage and self._parts.me.incarnation and not self._parts.settings.position:
            self._say(f"its state cannot be saved: {damage}")
        # A save that has begun has its own copy of an earlier state.
        if (damage and not self._writer.is_writing) or not self._parts.me.incarnation:
            self.end()
        if not self.over.done():
            self._give_up_after(waited_s=0.0)
            self._parts.handle(e.TrainingStopped())

    def saved(self, seconds: float = 0.0) -> None:
        """Take in that a save has ended after ``seconds``, whether or not it has succeeded."""
        self.limit_s = max(self.limit_s, notice_seconds() + 2 * seconds)
        if self._writer.refusal or (self._has_stopped and self._parts.device.state.is_altered):
            self.end()  # no retry could succeed

    def end(self) -> None:
        if not self.over.done():
            self.over.set_result(None)

    def wait(self, extra_s: float) -> None:
        """Block until the rank may exit, or for ``extra_s`` beyond the limit, which may grow meanwhile."""
        waited_s = 0.0
        while not self.over.done() and (end_s := self.limit_s + extra_s) > waited_s:
            wait([self.over], end_s - waited_s)
            waited_s = end_s

    def _give_up_after(self, waited_s: float) -> None:
        if self.limit_s > waited_s:  # at first, and when a slow save has raised it
            self._parts.loop.after(self.limit_s - waited_s, partial(self._give_up_after, self.limit_s))
        elif not self.over.done():
            self._say(f"its state is not saved after {self.limit_s:.0f} s (FTHSDP_NOTICE_SECONDS)")
            self.end()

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
