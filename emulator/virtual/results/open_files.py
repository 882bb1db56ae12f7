"""Checks before a run that the limit of open files is high enough.

The error cannot be caught later: gloo accepts connections in its own thread, and aborts the process if that
fails.
"""

import errno
import resource

import psutil

from ..config.settings import RunSettings

OF_ONE = 24  # of one process alone: log, trace, schedule, libraries while they are loaded
OF_THE_GATE = 4  # of the store's gate, which also triples the cost of each store connection
OF_A_WORKER = 6  # pipes and connections of one more worker, seen from the first


def check_descriptors(settings: RunSettings, first: bool = True) -> str:
    """Return a message if this process cannot open as many files as the run needs, and otherwise ""."""
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    fits = psutil.Process().num_fds() - 1 + needed(settings, first) <= most  # the count takes one itself
    return "" if fits else too_few(OSError(errno.EMFILE, ""))


def needed(settings: RunSettings, first: bool = True) -> int:
    """Return the most files that a worker opens, as measured with 2 to 8 workers. The ``first`` worker needs
    more, because it starts the others."""
    workers = settings.workers
    if workers == 1:
        return OF_ONE
    return OF_ONE + (OF_THE_GATE + OF_A_WORKER * workers if first else workers)


def too_few(error: Exception) -> str:
    """Return an error message for the user if ``error`` means "too many open files", and otherwise ""."""
    said = str(error)
    if getattr(error, "errno", None) != errno.EMFILE and "open files" not in said and "EMFILE" not in said:
        return ""
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return f"too many open files for the limit of {most}: raise it (ulimit -n 1024), or lower --workers"
