"""Reports long work on the data before a job's first step."""

import os
import time
from typing import Final

from torch.utils.data import get_worker_info

from ftruntime.observe import inform

EVERY_S: Final = 10.0


class Progress:
    """Prints at most one line in ``EVERY_S``. All ranks and workers do the same work, so only one prints."""

    def __init__(self) -> None:
        self._reported_s = time.monotonic()

    def report(self, line: str) -> None:
        if time.monotonic() - self._reported_s >= EVERY_S:
            self._reported_s = time.monotonic()
            if os.environ.get("RANK", "0") == "0" and not getattr(get_worker_info(), "id", 0):
                inform(line)
