"""Copies and writes a rank's checkpoints in the background.

A step waits at most for the copying thread, never for the disk, which has its own thread. Results are
delivered on the control thread.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Final

from ftruntime.checkpoints import BadCheckpoint, Shelf
from ftruntime.driver.device.snapshots import Snapshots
from ftruntime.memory import Bytes
from ftruntime.protocol.head import Checkpoint, Head
from ftruntime.wire import Loop

TOO_SLOW: Final = "the disk is too slow: older checkpoints are still being written"
NO_FOLDER: Final = "this process has no folder of checkpoints: set FTHSDP_CHECKPOINTS"
WAITING: Final = 2  # copies that may wait for the disk; bounds memory use when the disk is slow
LATER_S: Final = 10.0  # time for a checkpoint's writer, if alive, to mark it as recorded


class CheckpointWriter:
    """Saves the rank's state to checkpoint storage and restores it. ``shelf`` is None if this process has no
    storage.

    Called on the control thread, and calls back there.
    """

    def __init__(self, loop: Loop, snapshots: Snapshots, shelf: Shelf | None, kept: int) -> None:
        self._loop = loop
        self._snapshots = snapshots
        self._shelf = shelf
        self._kept = kept
        self._disk = ThreadPoolExecutor(1, "ft-disk")
        self._waiting = 0
        self._recorded: tuple[Checkpoint, ...] = ()
        self._unmarked = False  # whether a recorded checkpoint may lack its mark
        self._last = ""  # name of the last checkpoint written here

    @property
    def keeps(self) -> bool:
        return self._shelf is not None

    def save(self, name: str, done: Callable[[str], object]) -> None:
        """Write the present state as part of checkpoint ``name``. ``done`` gets "" or the reason why not."""
        shelf = self._shelf
        if shelf is None:
            self._loop.soon(lambda: done(NO_FOLDER))
            return

        def written(reason: str) -> None:
            self._waiting -= 1
            self._last = self._last if reason else name
            done(reason)

        def write(state: Bytes | None, why: str) -> None:
            reason = _failure(lambda: shelf.write(name, state, why))
            self._loop.call(lambda: written(reason))

        self._waiting += 1
        why = "" if self._waiting <= WAITING else TOO_SLOW
        self._snapshots.copy_for_checkpoint(
            lambda state, reason: self._disk.submit(write, state, reason), why
        )

    def restore(self, name: str, done: Callable[[Bytes | None, str], object]) -> None:
        """Read this rank's part of checkpoint ``name``; ``done`` gets it, or None and why."""
        shelf = self._shelf
        size = self._snapshots.state_bytes
        if shelf is None:
            self._loop.soon(lambda: done(None, NO_FOLDER))
            return

        def read() -> None:
            found: list[Bytes] = []
            reason = _failure(lambda: found.append(shelf.read(name, size)))
            self._loop.call(lambda: done(found[0] if found else None, reason))

        self._disk.submit(read)

    def seen(self, head: Head) -> None:
        """Mark the checkpoints that ``head`` newly records, and delete old ones. The rank that wrote a
        checkpoint does so at once. In case it dies first, the others do the same a little later, and before
        they exit."""
        if self._shelf is None or head.checkpoints == self._recorded:
            return
        first = not self._recorded
        self._recorded = head.checkpoints
        self._unmarked = bool(head.checkpoints)
        if first or any(c.name == self._last for c in head.checkpoints):
            self._settle()
        else:
            self._loop.after(LATER_S, self._settle)

    def _settle(self) -> None:
        shelf = self._shelf
        found = self._recorded
        unmarked = self._unmarked
        self._unmarked = False
        if shelf is not None and unmarked:
            self._disk.submit(lambda: _failure(lambda: shelf.settle(found, self._kept)))

    def flush(self, seconds: float) -> None:
        """Mark recorded checkpoints before a sudden exit, so that another job can start from them."""
        self._settle()
        wait([self._disk.submit(lambda: None)], seconds)

    def close(self) -> None:
        """Stop taking work. Queued disk work still completes before the process ends."""
        self._settle()
        self._disk.shutdown(wait=False)


def _failure(act: Callable[[], None]) -> str:
    """Run ``act`` and return its error message, or "" if it succeeds. No checkpoint error may end the
    training."""
    try:
        act()
    except (OSError, BadCheckpoint) as error:
        return str(error)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""
