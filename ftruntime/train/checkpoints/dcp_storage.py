"""Checkpoints through torch.distributed.checkpoint: whole or not there (docs/driver.md).

A replica writes one together, into a folder that has another name until all of it is on the disk. Beside the
files of torch lie the checksums of each rank's; ``dcp.load`` and its tools take no notice of them.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemWriter

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    NUMBER,
    check_format,
    checksum,
    delete,
    durable,
    flush,
    settle,
    sums_of,
    write_format,
)  # fmt: skip
from ftruntime.checkpoints.shelf import NO_COPY
from ftruntime.memory import Bytes
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_state import used_bytes

from .restore import first_line, read_state
from .state_dicts import Names

THERE = "there"  # status of a checkpoint that needs no writing


class TorchShelf:
    """See ``Shelf``. ``folder`` is the job's own; ``writer`` is REPLICA-LIFE.

    Made at all ranks of a replica alike, since they get a process group for it.
    """

    def __init__(self, folder: Path, trainee: TorchTrainee, position: int, ranks: int, writer: str) -> None:
        self.folder, self._position, self._ranks, self._writer = folder, position, ranks, writer
        self._names = Names(trainee)
        self._group = dist.new_group(backend="gloo") if ranks > 1 else None
        _refuse_newer(folder)
        if position == 0:
            for left in folder.glob(f"*.part-{writer.split('-')[0]}-*"):  # by an earlier life
                delete(left)

    def write(self, name: str, state: Bytes | None, why: str = "") -> None:
        """All ranks of the replica together; what one cannot do, none has done."""
        final, part = self.folder / name, self.folder / f"{name}.part-{self._writer}"
        if THERE in self._agree(self._status(final, state, why)):
            return  # equal names are equal states, whoever wrote them
        assert state is not None, "a rank without a copy refuses"
        try:
            self._save(part, state)
            if self._position == 0:
                _publish(part, final)
        finally:
            if self._position == 0:  # every rank has come to an end with it, good or bad
                delete(part)

    def _status(self, final: Path, state: Bytes | None, why: str) -> str:
        """Whatever its disk does, each rank reports on ``final``: the others wait for it (!)."""
        try:
            return THERE if final.exists() else self._refusal(state, why)
        except OSError as error:
            return str(error)

    def _refusal(self, state: Bytes | None, why: str) -> str:
        if state is None:
            return why or NO_COPY
        self.folder.mkdir(parents=True, exist_ok=True)
        needed, free = len(state) * self._ranks, shutil.disk_usage(self.folder).free
        if free < needed:
            return f"{self.folder} has {free >> 20} MiB left, and a checkpoint takes {needed >> 20}"
        return ""

    def _agree(self, status: str) -> list[str]:
        """The status of every rank. Raises OSError if one of them refuses."""
        statuses: list[Any] = [status]
        if self._group is not None:
            statuses = [""] * self._ranks
            dist.all_gather_object(statuses, status, self._group)
        for rank, reported in enumerate(statuses):
            if reported not in ("", THERE):
                raise OSError(f"rank {rank}: {reported}" if rank else reported)
        return statuses

    def _content(self, state: Bytes) -> dict[str, Any]:
        return content_of(self._names, state, self._position)

    def _save(self, folder: Path, state: Bytes) -> None:
        content = self._content(state)
        try:
            dcp.save(
                content,
                storage_writer=FileSystemWriter(folder),
                process_group=self._group,
                no_dist=self._group is None,
            )
        except CheckpointException as error:
            raise OSError(first_line(error)) from None
        self._seal(folder)

    def _seal(self, folder: Path) -> None:
        """Checksums of what this rank wrote. Returns when all have theirs on the disk."""
        reason = ""
        try:
            files = list(folder.glob(f"__{self._position}_*"))
            if self._position == 0:
                write_format(folder)
                files += [folder / ".metadata", folder / NUMBER]
            sums = {file.name: checksum(file) for file in files}
            durable(folder / sums_of(self._position), msgspec.json.encode(sums))
        except OSError as error:
            reason = str(error)
        self._agree(reason)

    def read(self, name: str, size: int) -> Bytes:
        """This rank's part of a checkpoint of this job."""
        return read_state(
            self._names, self.folder / name, np.zeros(size, np.uint8), self._position, self._ranks
        )

    def settle(self, recorded: Sequence[Checkpoint], kept: int) -> None:
        settle(self.folder, recorded, kept)


def content_of(names: Names, state: Bytes, position: int) -> dict[str, Any]:
    """What ``position`` puts into a checkpoint."""
    values = state[-names.values_bytes :]
    extras = {str(position): torch.from_numpy(values[: used_bytes(values)].copy())}
    return {**names.whole(state, position), "fthsdp": {"extras": extras}}


def _refuse_newer(folder: Path) -> None:
    """The job would go back to an older checkpoint, and lose the steps between. Raises ConfigError."""
    try:
        for path in folder.glob(f"*/{NUMBER}"):
            check_format(path.parent)
    except BadCheckpoint as error:
        raise ConfigError(str(error)) from None


def _publish(part: Path, final: Path) -> None:
    """All is on the disk: give it its name. Another replica may have been first with the same."""
    flush(part)
    try:
        os.rename(part, final)
    except OSError:
        if not final.exists():
            raise
    flush(final.parent)
