"""Ends a rank with a failure status once its script has ended, without cutting other ranks' exports short."""

import contextlib
import os
import time
from typing import Final

import psutil

from ftruntime.driver.process import exit_at_once
from ftruntime.health.limits import HANG_S

from .environment import under_torchrun

POLL_S: Final = 0.1


def fail_last(status: int) -> None:
    """Exit with ``status``. torchrun then kills its other workers, so first wait for those of this host."""
    deadline_s = time.monotonic() + HANG_S
    try:
        while under_torchrun() and time.monotonic() < deadline_s:
            if not any(map(_is_higher_rank, psutil.Process(os.getppid()).children())):
                break
            time.sleep(POLL_S)
    finally:
        exit_at_once(status)


def _is_higher_rank(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):  # it has ended
        return int(process.environ().get("LOCAL_RANK", "0")) > int(os.environ.get("LOCAL_RANK", "0"))
    return False
