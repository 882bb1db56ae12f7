"""Shows the process that has started a rank whether that rank advances (``launch/rules/stalls.py``).

The rank's watchdog writes into a memory file of that process once a second. No network or disk lies between
the two, so an outage cannot look like a frozen rank.
"""

import contextlib
import enum
import os
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from .failure_record import FailureRecord
from .step_count import memory_file

VARIABLE: Final = "FTHSDP_HEARTBEAT"
ON_HOST: Final = 1 << 31  # is set in a site, unless its line waits for a device or for other ranks
_BEAT: Final = struct.Struct("qqqdii")  # its number, then five fields of ``Vitals``
_SITE: Final = struct.Struct("I")
_SITE_OFFSET: Final = _BEAT.size + 4  # after a beat, one byte holds the launcher's order, and one a prompt
_SLOT_BYTES: Final = _SITE_OFFSET + _SITE.size
_CLEANUPS_OFFSET: Final = 1 << 20  # beyond all slots
_CLEANUP_BYTES: Final = 8192  # enough for the longest message of a ``FailureRecord``
_DUE_BYTES: Final = 2048  # they precede each rank's cleanup
_CLEANUP: Final = struct.Struct("qqI")  # a beat, the advances, and the length of what follows


class Condition(enum.IntEnum):
    """What a rank is doing. A replica has the highest condition of its ranks."""

    IDLE = 1  # its threads take their tasks in time
    BUSY = 2  # one does not, which is usual in a long step, or another rank of its replica is silent
    BLOCKED = 3  # that is its control thread, so it cannot save
    SAVING = 4  # it trains no more, and waits until its state is safe
    SILENT = 5  # it has no heartbeat, as when a call holds the interpreter's lock
    PAUSED = 6  # its script has announced long work
    UNWATCHED = 7  # it is not in its training loop
    SUSPENDED = 8  # a signal has stopped it
    UNREACHABLE = 9  # its node does not report
    DEBUGGED = 10  # it is at a debugger's prompt on a terminal


class RankError(msgspec.Struct, frozen=True):
    """An error that a rank has raised at the Unix ``time``, and the ``status`` with which it would exit.
    ``round_s`` is its ``timeouts.round``, or 0 if it has no Trainer."""

    record: FailureRecord
    status: int
    time: float
    round_s: float
    position: int = 0


class Cleanup(msgspec.Struct, frozen=True):
    """Describes the ranks that have left their loop, or have failed, and have not exited.

    error:  the earliest of their errors
    waits:  all of them only wait, for other ranks or for threads (``launch/ranks/exit_watch.py``)
    """

    error: RankError | None = None
    waits: bool = False


class DueSteps(NamedTuple):
    """Says what a replica has done in the steps in which it should evaluate or export.

    open:    the step whose work it has begun, and the ``every`` of that work
    trains:  the last step in which it has gone on from that work to its batches
    done:    the first and last step of its latest runs of steps whose bodies have ended
    latest:  for each ``every``, the last step whose work has succeeded
    passed:  the latest due steps in which it became the main replica only for a retry
    """

    open: tuple[int, int] | None = None
    trains: int | None = None
    done: tuple[tuple[int, int], ...] = ()
    latest: tuple[tuple[int, int], ...] = ()
    passed: tuple[int, ...] = ()


class Vitals(NamedTuple):
    """Sums up the heartbeats of some ranks of a replica.

    advances:  changes whenever a busy rank or one of its children gets further
    round_s:   the ranks' ``timeouts.round``; 0 outside their training loop
    position:  of the first rank that is in ``condition``
    is_cut_off:  some rank keeps failing the trials of the all-reduce
    site:      a checksum of the stack at which a busy rank stands, preferably one with ``ON_HOST``
    unchanged_s:  for how long ``condition`` and ``advances`` had lasted when the node joined its launcher
    is_saving:  some rank takes part in a last save, and ends by itself if that hangs
    due:       of the first rank that has shown any
    """

    condition: Condition = Condition.UNWATCHED
    advances: int = 0
    round_s: float = 0.0
    position: int = 0
    is_cut_off: bool = False
    site: int = 0
    unchanged_s: float = 0.0
    cleanup: Cleanup | None = None
    is_saving: bool = False
    due: DueSteps | None = None


def combined(parts: Sequence[Vitals]) -> Vitals:
    highest = max(parts, key=lambda part: part.condition, default=Vitals())
    return highest._replace(
        advances=sum(part.advances for part in parts),
        is_cut_off=any(part.is_cut_off for part in parts),
        is_saving=any(part.is_saving for part in parts),
        due=next((part.due for part in parts if part.due), None),
        site=max((part.site for part in parts), default=0),
        cleanup=_combined_cleanup([part.cleanup for part in parts if part.cleanup]),
    )


def _combined_cleanup(parts: Sequence[Cleanup]) -> Cleanup | None:
    first = min((part.error for part in parts if part.error), key=lambda error: error.time, default=None)
    return Cleanup(first, all(part.waits for part in parts)) if parts else None


class Slot(NamedTuple):
    """The place of one rank's heartbeat in an open memory file."""

    file: int
    offset: int

    @classmethod
    def create(cls, local_rank: int) -> Slot:
        """Return an empty slot for a rank that this process is about to start."""
        slot = cls(memory_file(b"fthsdp-heartbeats", os.getpid()), local_rank * _SLOT_BYTES)
        os.pwrite(slot.file, bytes(_SLOT_BYTES), slot.offset)
        slot.write(0, Vitals())
        slot.write_cleanup(0, 0, None)
        slot.write_due(None)
        return slot

    @property
    def address(self) -> str:
        """The value of the rank's ``VARIABLE``."""
        return f"/proc/{os.getpid()}/fd/{self.file}:{self.offset}"

    @classmethod
    def own(cls) -> Slot:
        """Open this rank's slot. Raises OSError or ValueError without a launcher."""
        path, _, offset = os.environ.get(VARIABLE, "").partition(":")
        return cls(os.open(path, os.O_RDWR), int(offset))

    @classmethod
    def claim(cls) -> Slot | None:
        """Open this rank's slot. Return None without a launcher, or if another of its drivers has it."""
        with contextlib.suppress(OSError, ValueError, struct.error):
            slot = cls.own()
            if not slot.read()[0]:
                return slot
            os.close(slot.file)
        return None

    def release(self) -> None:
        self.write(0, Vitals())
        os.close(self.file)

    def write(self, beat: int, vitals: Vitals) -> None:
        flags = vitals.is_cut_off, vitals.is_saving
        content = _BEAT.pack(beat, vitals.condition, vitals.advances, vitals.round_s, *flags)
        os.pwrite(self.file, content, self.offset)
        os.pwrite(self.file, _SITE.pack(vitals.site), self.offset + _SITE_OFFSET)

    def read(self) -> tuple[int, Vitals]:
        """Return the number of the last heartbeat, and its content."""
        content = os.pread(self.file, _SLOT_BYTES, self.offset)
        beat, condition, advances, round_s, is_cut_off, is_saving = _BEAT.unpack_from(content)
        (site,) = _SITE.unpack_from(content, _SITE_OFFSET)
        if content[_BEAT.size + 1]:
            condition = Condition.DEBUGGED
        vitals = Vitals(Condition(condition), advances, round_s, site=site)
        return beat, vitals._replace(is_cut_off=bool(is_cut_off), is_saving=bool(is_saving))

    @property
    def _cleanup_offset(self) -> int:
        return self._due_offset + _DUE_BYTES

    def write_cleanup(self, beat: int, advances: int, cleanup: Cleanup | None) -> None:
        """A ``beat`` other than 0 promises another in each second, for as long as Python runs."""
        content = b"" if cleanup is None else msgspec.msgpack.encode(cleanup)
        os.pwrite(self.file, _CLEANUP.pack(beat, advances, len(content)) + content, self._cleanup_offset)

    def read_cleanup(self) -> tuple[int, int, Cleanup | None]:
        """Return the last arguments of ``write_cleanup``."""
        content = os.pread(self.file, _CLEANUP_BYTES, self._cleanup_offset)
        with contextlib.suppress(struct.error, msgspec.DecodeError):  # it is being written
            beat, advances, length = _CLEANUP.unpack_from(content)
            body = content[_CLEANUP.size : _CLEANUP.size + length]
            return beat, advances, msgspec.msgpack.decode(body, type=Cleanup) if body else None
        return 0, 0, None

    @property
    def _due_offset(self) -> int:
        return _CLEANUPS_OFFSET + self.offset // _SLOT_BYTES * (_DUE_BYTES + _CLEANUP_BYTES)

    def write_due(self, due: DueSteps | None) -> None:
        """Store ``due``, which outlives the rank."""
        content = msgspec.msgpack.encode(due)
        os.pwrite(self.file, len(content).to_bytes(2) + content, self._due_offset)

    def read_due(self) -> DueSteps | None:
        content = os.pread(self.file, _DUE_BYTES, self._due_offset)
        with contextlib.suppress(msgspec.DecodeError):  # there is none, or it is being written
            return msgspec.msgpack.decode(content[2 : 2 + int.from_bytes(content[:2])], type=DueSteps)
        return None

    def note_prompt(self, is_open: bool) -> None:
        os.pwrite(self.file, bytes([is_open]), self.offset + _BEAT.size + 1)

    def order_stop(self) -> None:
        """Tell the rank that its replica seems to hang, so that it saves before it is killed."""
        os.pwrite(self.file, b"\1", self.offset + _BEAT.size)

    def take_stop(self) -> bool:
        is_ordered = os.pread(self.file, 1, self.offset + _BEAT.size) == b"\1"
        if is_ordered:
            os.pwrite(self.file, b"\0", self.offset + _BEAT.size)
        return is_ordered
