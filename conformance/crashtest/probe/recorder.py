"""Appends the records of one process to the log of its run."""

from __future__ import annotations

import os
from pathlib import Path

import torch.distributed as dist

from faultinject.live.injector import struck_file

from ..records import LOG, LeftOut, ProbeSettings, Record, append


class Recorder:
    """Knows which rank this process is, and writes its records.

    struck_before: whether a fault was injected before this process started, so that it may be resuming
    whole_ranks:   the full size of a Trainer's replica. A shrunk replica's tensors are not compared
    replica:       the number that a library other than fthsdp has given to this replica
    """

    def __init__(self, settings: ProbeSettings) -> None:
        self.settings = settings
        self.folder = Path(settings.folder)
        self._log = os.open(self.folder / LOG, os.O_WRONLY | os.O_APPEND)
        self._position = 0
        self._world = 1
        self._left_out: set[str] = set()
        self.replica = 0
        self.whole_ranks = 0
        self.struck_before = any(struck_file(self.folder, 0).parent.iterdir())

    def address(self) -> tuple[int, int]:
        """Return (replica, rank within it). The result is not cached, since a process may fork its ranks."""
        replica = os.environ.get("FTHSDP_REPLICA") or self.replica
        if dist.is_initialized():
            self._position = dist.get_rank()
            self._world = dist.get_world_size()
        elif "FTHSDP_REPLICA" in os.environ:
            self._position = int(os.environ.get("RANK", "0"))
        return int(replica), self._position

    def leave_out(self, part: str) -> None:
        """Make the verdict say that ``part`` was not tested."""
        if part not in self._left_out:
            self._left_out.add(part)
            append(self._log, LeftOut(part=part))

    def write(self, record: Record) -> None:
        record.pid = os.getpid()
        record.submission = self.settings.submission
        record.replica, record.position = self.address()
        record.world = self.whole_ranks or self._world
        restarts = [os.environ.get(name, "") for name in ("FTHSDP_LIFE", "TORCHELASTIC_RESTART_COUNT")]
        record.start = "/".join([str(record.submission), str(record.replica), *restarts])
        append(self._log, record)
