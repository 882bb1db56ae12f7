"""Gives the forecast's parts a text or a whole log, where the product has a file or a running emulation."""

from collections.abc import Iterable

from emulator.forecast.history import History, Watcher
from emulator.forecast.job import PlannedJob
from emulator.forecast.job_file import _converted, _typed
from emulator.virtual.results.lost_time import Stalls
from faultinject.checker import Entry


def parse_job(text: str) -> PlannedJob:
    """Parse the text of a job file. Raises ConfigError.

    The caller should put the file's name before the error's message. The message therefore begins with a text
    such as ", line 3: " or ": ".
    """
    return _converted(*_typed(text), {})


def watch(entries: Iterable[Entry], steps: int | None = None) -> tuple[History, Stalls]:
    """Return a run's timeline and its lost time, from its event log. ``steps`` is the run's target length."""
    watcher = Watcher(steps)
    for entry in entries:
        watcher.observe(entry)
    return watcher.finish()
