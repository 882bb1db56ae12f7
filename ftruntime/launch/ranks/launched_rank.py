"""Sets up a launched rank's process before the training script runs.

This module imports neither torch nor numpy, because a script may set variables before it does.
"""

import atexit
import contextlib
import functools
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ...health.step_count import EARLIER, Earlier, step_counter
from ...plain_script.copies import refuse_copies
from ...plain_script.file_watch import record_saves
from ...plain_script.recorder import VARIABLE as SAVE_RECORDS
from ...plain_script.recorder import read_resumed
from ...plain_script.resume_check import ResumeCheck
from ...system.after_import import when_imported

STDOUT: Final = "FTHSDP_STDOUT"
GLOO_THREAD: Final = "(pt_gloo_runloop)"
GLOO_LOOKS: Final = 500
GLOO_LOOK_S: Final = 0.004
# These are told what has ended the script, before Python waits for its threads. Only a warm process can tell
# of a ``SystemExit``, which Python shows to no hook.
script_end_hooks: Final[list[Callable[[BaseException | None], object]]] = []


def prepare_rank(is_fork: bool = False) -> None:
    """Redirect the rank's output if that was asked for, and install the hooks that watch its script.
    If the rank ``is_fork`` of a warm process, that calls ``script_ended``."""
    if path := os.environ.pop(STDOUT, ""):
        with open(path, "ab") as file:
            os.dup2(file.fileno(), 1)
    refuse_copies()
    atexit.register(let_gloo_finish)  # the first to be registered runs last
    step_counter.open()
    atexit.register(lambda: step_counter.note_error(getattr(sys, "last_value", None)))
    records = os.environ.pop(SAVE_RECORDS, "")
    if earlier := os.environ.pop(EARLIER, ""):
        given = read_resumed(Path(records)) if records else None
        ResumeCheck(Earlier(*json.loads(earlier)), step_counter, given, bool(records)).start()
    if records:  # last, so that the check sees its renames, for which it keeps a link and no copy
        record_saves(Path(records), step_counter)
    when_imported("torch", functools.partial(_watch_start, is_fork))


def script_ended(error: BaseException | None) -> None:
    step_counter.note_error(error)
    for hook in script_end_hooks:
        hook(error)


def _watch_start(is_fork: bool) -> None:
    from ...observe.start_watch import start_watch
    from .exit_watch import exit_watch

    step_counter.start()
    start_watch.start()
    exit_watch.start()
    script_end_hooks[:] = script_end_hooks or [exit_watch.script_ended]

    def tell_uncaught() -> None:  # a Trainer has its own hook, and an excepthook
        if hasattr(sys, "last_value") and script_end_hooks == [exit_watch.script_ended]:
            script_ended(sys.last_value)

    if not is_fork:
        with contextlib.suppress(RuntimeError):  # the script has ended already
            vars(threading)["_register_atexit"](tell_uncaught)


def let_gloo_finish() -> None:
    """Keep a script that ends right after a collective from aborting, which would count as a crash.

    gloo's thread frees the tensors after it has reported the result, and needs the GIL for that. If it gets
    the GIL only when Python is shutting down, the process aborts. So release the GIL until gloo's threads are
    asleep in several checks in a row: one is too few, because a thread also sleeps while it awaits the GIL.
    """
    quiet_looks = 0
    for _ in range(GLOO_LOOKS):
        states = _gloo_states()
        quiet_looks = quiet_looks + 1 if set(states) <= {"S"} else 0
        if not states or quiet_looks == 3:
            return
        time.sleep(GLOO_LOOK_S)


def _gloo_states() -> list[str]:
    states = []
    for stat in Path("/proc/self/task").glob("*/stat"):
        with contextlib.suppress(OSError):  # the thread has just ended
            _, is_gloo, rest = stat.read_text(errors="replace").partition(GLOO_THREAD)
            if is_gloo:
                states.append(rest.split()[0])
    return states
