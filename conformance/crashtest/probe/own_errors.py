"""Records the exceptions of the probes themselves, so that the job is not blamed for what follows."""

from __future__ import annotations

import dis
import functools
import os
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from ..records import LOG, ProbeFailed, append, probe_settings
from .copies import is_of_script

PROBES: Final = Path(__file__).parent


def guarded(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``hook``, changed to record any exception that it runs into. The exception goes on."""

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return hook(*args, **kwargs)
        except Exception as error:
            if _is_own(error):
                record_failure(f"{type(error).__name__}: {error}")
            raise

    return call


def of_the_job(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``function``, changed so that ``guarded`` takes its exceptions for the job's."""
    return functools.update_wrapper(functools.partial(_call_job, function), function)


def _call_job(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


def _is_own(error: Exception) -> bool:
    for frame, _ in traceback.walk_tb(error.__traceback__):
        # An injector raises faults, and waits for the job's signal handlers, which may raise too.
        if frame.f_code is _call_job.__code__ or Path(frame.f_code.co_filename).name == "injector.py":
            return False
        if is_of_script(frame.f_globals):  # such as a signal handler that interrupts a probe
            return False
    is_raised = dis.opname[frame.f_code.co_code[frame.f_lasti]] == "RAISE_VARARGS"
    return not (is_raised and Path(frame.f_code.co_filename).parent == PROBES)


def record_failure(text: str) -> None:
    if text and (settings := probe_settings()):
        log = os.open(Path(settings.folder, LOG), os.O_WRONLY | os.O_APPEND)
        append(log, ProbeFailed(text=text))
        os.close(log)
