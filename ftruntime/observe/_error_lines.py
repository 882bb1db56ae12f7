"""Puts a script's exception into one line."""

import contextlib
import traceback
from pathlib import Path
from types import TracebackType
from typing import Final

from .activity import LIBRARY_FOLDERS

LIBRARIES: Final = ("torch", "ftruntime", "fthsdp", "_fthsdp", "contextlib", "importlib", "runpy")


def line_of(error: BaseException, kind: type[BaseException]) -> str:
    with contextlib.suppress(Exception):  # a broken ``__str__`` must not prevent the last save
        return f"{kind.__name__}: {next(iter(str(error).splitlines()), '')}"
    return kind.__name__


def line_of_script(trace: TracebackType | None) -> str:
    """Return " (FILE, line N)" for the innermost frame of ``trace`` outside ``LIBRARIES``, or ""."""
    found: dict[bool, str] = {}  # by whether the file is installed
    for frame, line in traceback.walk_tb(trace):
        if frame.f_globals.get("__name__", "").partition(".")[0] in LIBRARIES:
            continue
        file = frame.f_code.co_filename
        found[file.startswith((*LIBRARY_FOLDERS, "<"))] = f" ({Path(file).name}, line {line})"
    return found.get(False) or found.get(True, "")  # the script itself may be installed


def cause_and_status(error: BaseException) -> tuple[BaseException, int]:
    """Return the exception that explains ``error``, and the status with which ``error`` ends Python."""
    if not isinstance(error, SystemExit):
        return error, 1
    status = (error.code % 256 if isinstance(error.code, int) else 0) or 1
    handled = error.__context__  # as in ``except Exception: sys.exit(1)``
    return handled if isinstance(handled, Exception) else error, status
