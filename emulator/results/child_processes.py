"""Ties the processes of a pool to their parent."""

from __future__ import annotations

import multiprocessing
import os
import signal
from multiprocessing.connection import wait
from threading import Thread


def obey_the_parent() -> None:
    """Initialiser of pool processes: ignore Ctrl-C, which the parent handles, and exit if the parent dies.

    An orphaned pool would otherwise finish its work and then wait for ever.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    Thread(target=_end_with_the_parent, name="parent", daemon=True).start()


def _end_with_the_parent() -> None:
    parent = multiprocessing.parent_process()
    if parent is not None:
        wait([parent.sentinel])
        os._exit(1)
