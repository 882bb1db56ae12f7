"""Records what a rank is doing during start-up, so that the launcher can tell which rank caused a hang.

Until their replica has joined the job, ranks have no connections to each other in fthsdp, and the launcher
kills a replica that starts too slowly without warning. So a thread writes the rank's ``Activity`` to a file
in advance, beside the rank's failure record. ``launch/rules/blame.py`` compares these files of all ranks.
Nothing is written if the start takes the usual time. A script without a Trainer never joins, so it is watched
to its end, and writes only while it shows no sign of life (``step_count.py``).
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.health.failure_record import VARIABLE
from ftruntime.health.heartbeat import Slot
from ftruntime.health.limits import HANG_S, hang_seconds
from ftruntime.health.step_count import step_counter
from ftruntime.system.files import write_atomic
from ftruntime.system.threads import use_device

from .activity import communicates, debugger_prompt, examined, frame_of, in_model_pass, place_of
from .holdup import Activity
from .report import host_name

SUFFIX: Final = ".start"
NOTES: Final = 10  # within FTHSDP_HANG_SECONDS
LOOK_S: Final = 1.0


class StartWatch:
    """Watches the main thread of a launched rank.

    has_joined:  the driver sets this when the rank is ready, and only waits for its replica to join
    """

    def __init__(self) -> None:
        self.has_joined: Callable[[], bool] | None = None
        self._in_model = False  # at the last look

    def start(self) -> None:
        if failure_file := os.environ.get(VARIABLE):
            path = Path(failure_file).with_suffix(SUFFIX)
            note_s = min(hang_seconds(), HANG_S) / NOTES
            threading.Thread(target=self._run, args=(path, note_s), name="ft-start", daemon=True).start()
            if os.isatty(0):
                threading.Thread(target=_watch_prompts, args=(path,), name="ft-prompt", daemon=True).start()

    def _run(self, path: Path, note_s: float) -> None:
        seen: Activity | None = None  # at the last look
        counted: Activity | None = None  # the same with its collectives, once it has stood still
        noted: Activity | None = None
        moved_at = noted_at = time.monotonic()
        signs = 0
        while (rank := self._look()) is not None:
            use_device()  # this thread is older than the script's choice of one
            now = time.monotonic()
            step_counter.look(evaluates=self._in_model and rank != seen)
            if signs != (signs := step_counter.count.signs):
                if noted is not None:
                    take_start_note(path)
                noted, counted, moved_at, noted_at = None, None, now, now
            if rank != seen:
                seen = rank
                moved_at = now
                counted = None
            # A wait that has ended is taken back at once, or it would count against the rank that was late.
            if now - noted_at >= note_s or (noted is not None and noted.waits and counted is None):
                before = counted
                counted = examined(rank) if now - moved_at >= note_s else None
                # Ranks are examined at different moments, so only counts that stand still can be compared.
                # By then, every rank that can write a note has done so.
                note = (
                    counted if counted and counted == before else msgspec.structs.replace(rank, waits=False)
                )
                if note != noted:
                    _write(path, note)
                noted = note
                noted_at = now
            time.sleep(min(LOOK_S, note_s))
            if self.has_joined is not None and self.has_joined():
                if noted is not None:
                    take_start_note(path)
                return

    def _look(self) -> Activity | None:
        """Return what the rank is doing, or None if its script has ended. The launcher adds the position."""
        if self.has_joined is not None:
            return Activity(0, host_name(), "it is ready to join", waits=True)
        frame = frame_of(threading.main_thread().ident or 0)
        if frame is None or not threading.main_thread().is_alive():
            return None
        place = place_of(frame)
        self._in_model = in_model_pass(frame)
        return Activity(0, host_name(), f"it is in {place}", place, communicates(frame))


start_watch: Final = StartWatch()


def _watch_prompts(path: Path) -> None:
    """Show the launcher whether a debugger prompts, and where, for as long as the script runs."""
    with contextlib.suppress(OSError, ValueError):
        slot = Slot.own()
        while threading.main_thread().is_alive():
            if place := debugger_prompt(frame_of(threading.main_thread().ident or 0)):
                _write(path, Activity(0, host_name(), f"it is in {place}", place))
            slot.note_prompt(bool(place))
            time.sleep(LOOK_S)
        slot.note_prompt(False)


def take_start_note(failure_file: Path) -> Activity | None:
    """Read and delete the ``Activity`` that a rank has noted beside its ``failure_file``, or return None."""
    path = failure_file.with_suffix(SUFFIX)
    with contextlib.suppress(OSError, msgspec.DecodeError):
        content = path.read_bytes()
        path.unlink()
        return msgspec.msgpack.decode(content, type=Activity)
    return None


def _write(path: Path, rank: Activity) -> None:
    """Write a rank's activity atomically. It may be killed at any moment, and half a note counts as none."""
    with contextlib.suppress(OSError):
        write_atomic(path, msgspec.msgpack.encode(rank))
