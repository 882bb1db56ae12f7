"""Lets a failing rank tell its launcher where it failed and with which kind of error (docs/cluster.md).

The launcher names a file in ``FTHSDP_FAILURE_FILE``. The rank writes a record there before it exits, and the
launcher, or the node that started the rank, reads it after the exit.
"""

import contextlib
import os
import traceback
from pathlib import Path
from typing import Final

import msgspec

from ..system.files import write_atomic
from ..system.formats import refusal_of_json
from .failure_causes import Limit
from .gpu_health import gpu_fault

VARIABLE: Final = "FTHSDP_FAILURE_FILE"
FORMAT: Final = 1
MESSAGE_CHARACTERS: Final = 1000
HANG: Final = "hang"
BROKEN_GPU: Final = "broken GPU"  # CUDA or NVML reports a fault that no script can cause
COMPUTES_DIFFERENTLY: Final = "ComputesDifferently"  # the replica gets other bits than the job
DATA_DIFFERS: Final = "DataDiffers"  # between the first replicas of a job, which ends it
DAMAGED_CHECKPOINT: Final = "damaged checkpoint"  # a new run cannot begin from it, on any host
DEBUGGER_QUIT: Final = "BdbQuit"  # the user has quit a debugger, which ends the job
_JOB_FINISHED: Final = "job finished"  # the start is refused, since its new settings would train no step
JOB_REFUSED: Final = "job refused"  # its script would train a wrong model, so no replica may go on
NEXT_PHASE: Final = "next phase"  # no failure: the script has reached its next Trainer, which needs a restart
_IN_HOOK: Final = "_fthsdp_is_from_hook"  # marks an error
# The kinds that no samples can cause.
REFUSALS: Final = frozenset(("ConfigError", COMPUTES_DIFFERENTLY, DAMAGED_CHECKPOINT, DEBUGGER_QUIT)) | {
    DATA_DIFFERS,
    JOB_REFUSED,
    _JOB_FINISHED,
}


class FailureRecord(msgspec.Struct, frozen=True):
    """Describes the failure that ends a rank.

    step:      the step at which the rank failed
    kind:      the class name of the exception, or a word such as ``HANG``
    message:   one line for people
    samples:   the stream and the first sample on which the rank was working, if it was
    culprits:  for the kind ``HANG``, the positions that held the replica up; none if the evidence names
               nobody. The rank that writes such a record has usually only waited. For
               ``COMPUTES_DIFFERENTLY``, the positions at which the mismatch begins
    limit:     the deadline by which the rank has ended itself, if it has
    is_hook:   an update hook has raised the error, so a later step does not show that it has passed
    """

    step: int
    kind: str
    message: str
    samples: tuple[int, int] | None = None
    format: int = FORMAT
    culprits: tuple[int, ...] = ()
    limit: Limit | None = None
    is_hook: bool = False


def mark_hook_error(error: BaseException) -> None:
    vars(error)[_IN_HOOK] = True


def is_hook_error(error: BaseException) -> bool:
    return _IN_HOOK in vars(error)


def write_failure(record: FailureRecord) -> None:
    """Write ``record`` for the launcher, if there is one. Errors are ignored, so that a full disk cannot hide
    the failure. If CUDA reports a hardware error, that is recorded as the cause.

    Later errors follow from a hang or a broken GPU, so they do not overwrite its record.
    """
    if path := os.environ.get(VARIABLE):
        record = finished_record(record)
        earlier = read_failure(Path(path))
        if earlier and earlier.kind in (HANG, BROKEN_GPU) and record.kind not in (earlier.kind, BROKEN_GPU):
            return
        with contextlib.suppress(OSError, UnicodeError):
            # A hang is recorded anew each second, and a kill in that moment must not leave an empty file.
            write_atomic(Path(path), msgspec.json.encode(record))


def finished_record(record: FailureRecord) -> FailureRecord:
    """Return ``record`` with a short message, and with a hardware error as its cause if CUDA reports one."""
    # A rank that records a hang may train on, so it must not wait for a driver that is blocked.
    if record.kind != HANG and (fault := gpu_fault()) and fault.is_hardware:
        record = msgspec.structs.replace(record, kind=BROKEN_GPU, message=fault.message)
    message = record.message[:MESSAGE_CHARACTERS].encode(errors="replace").decode()  # as of a file's name
    return msgspec.structs.replace(record, message=message)


def is_debugger_quit(error: BaseException | None) -> bool:
    """Whether ``error`` comes from quitting pdb, or a debugger that is built on it."""
    if isinstance(error, SystemExit):  # pdb exits since Python 3.14, and Hydra does after any exception
        frames = [frame.f_code.co_qualname for frame, _ in traceback.walk_tb(error.__traceback__)]
        return "Pdb.do_quit" in frames or is_debugger_quit(error.__context__)
    return type(error).__name__ == DEBUGGER_QUIT


def note_debugger_quit(error: BaseException | None) -> None:
    """Tell the launcher if ``error``, which ends the script, comes from quitting a debugger."""
    if is_debugger_quit(error):
        withdraw_failure()  # without a terminal, the wait at the prompt is recorded as a hang
        write_failure(FailureRecord(0, DEBUGGER_QUIT, "its debugger was quit"))


def withdraw_failure() -> None:
    """Delete this rank's failure file, because the hang that it reported has ended by itself."""
    if path := os.environ.get(VARIABLE):
        take_failure(Path(path))


def take_failure(path: Path) -> FailureRecord | None:
    """Read and delete the record in ``path``. Returns None if the rank left none that can be read."""
    record = read_failure(path)
    with contextlib.suppress(OSError, UnicodeError):
        path.unlink()
    return record


def read_failure(path: Path) -> FailureRecord | None:
    try:
        content = path.read_bytes()
        return None if refusal_of_json(content, FORMAT) else msgspec.json.decode(content, type=FailureRecord)
    except OSError, UnicodeError, msgspec.DecodeError:
        return None
