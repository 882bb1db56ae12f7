"""Writes and reads checkpoints with torch.distributed.checkpoint, atomically (docs/driver.md).

All ranks of a replica write one checkpoint together, into a temporary folder that is renamed once everything
is on disk. Each rank adds a file with the checksums of the files that it wrote. ``dcp.load`` and torch's
other tools ignore those. In a large replica each rank also writes an index of its own (``indexes.py``).
"""

from __future__ import annotations

import contextlib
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
    METADATA,
    NUMBER,
    PART,
    POINTER,
    UPLOAD,
    check_format,
    checksum,
    delete,
    durable,
    flush,
    index_of,
    publish_upload,
    settle,
    sums_of,
    write_format,
)
from ftruntime.checkpoints.object_path import OPTIONS, ObjectPath
from ftruntime.checkpoints.shelf import NO_COPY
from ftruntime.memory import Bytes
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint
from ftruntime.train.model.replica_collectives import first_given, largest
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_state import used_bytes
from ftruntime.train.torch_internals import FsspecWriter

from .indexes import write_index
from .restore import first_line, read_state, whole_index
from .state_dicts import Names

EXISTS = "exists"  # status of a checkpoint that needs no writing
ONE_INDEX_RANKS = 16  # more ranks write an index each
JOINED_ENTRIES = 250_000  # up to this size, rank 0 also joins those indexes, for torch's tools


class TorchShelf:
    """Stores one rank's part of a job's checkpoints in torch's distributed format. It implements ``Shelf``.

    ``folder`` belongs to this job alone, and ``writer`` names this process start as REPLICA-LIFE. All ranks
    of a replica must construct it together, because it creates a process group.

    creates:   whether a missing ``folder`` is made. If it should exist, its volume may not be mounted, and
               the job would then list checkpoints that only this host has (!)
    inspects:  whether checkpoints of a newer format are looked for, which a running job has done already
    """

    def __init__(
        self,
        folder: Path,
        trainee: TorchTrainee,
        position: int,
        ranks: int,
        writer: str,
        *,
        creates: bool = True,
        inspects: bool = True,
    ) -> None:
        self.folder = folder
        self._uploads = isinstance(folder, ObjectPath)
        self._position = position
        self._ranks = ranks
        self._writer = writer
        self._creates = creates
        self._indexes = ranks if ranks > ONE_INDEX_RANKS else 0
        self._names = Names(trainee)
        self._group = dist.new_group(backend="gloo") if ranks > 1 else None
        if position == 0:
            with contextlib.suppress(OSError):  # reported when a checkpoint is read or written
                if inspects:
                    _refuse_newer(folder)
                for left in () if self._uploads else folder.glob(f"*{PART}{writer.split('-')[0]}-*"):
                    delete(left)  # left unfinished by an earlier life

    def write(self, name: str, state: Bytes | None, why: str = "") -> None:
        """Write checkpoint ``name``. All ranks of the replica must call it, and if one fails, all raise
        OSError."""
        final = self.folder / name
        status = self._status(final, state, why)
        self._agree("" if status == EXISTS else status)
        if status == EXISTS if self._group is None else largest(status == EXISTS, self._group):
            return  # equal names are equal states, whoever wrote them
        assert state is not None, "a rank without a copy refuses"
        if self._uploads:
            self._upload(final, state)
            return
        part = self.folder / f"{name}{PART}{self._writer}"
        try:
            self._save(part, state)
            if self._position == 0:
                _publish(part, final)
        finally:
            if self._position == 0:  # every rank has finished with it, successfully or not
                delete(part)

    def _upload(self, final: Path, state: Bytes) -> None:
        """Write ``final`` to an object store. An upload that may have been published is never deleted (!).

        What an outage leaves behind is deleted with the checkpoints of its time.
        """
        upload = final.with_name(f"{final.name}{UPLOAD}{self._writer}")
        unused = True
        try:
            self._save(upload, state)
            unused = False
            unused = self._position == 0 and not publish_upload(upload, final)
        finally:
            if unused and self._position == 0:
                with contextlib.suppress(OSError):
                    delete(upload)

    def _status(self, final: Path, state: Bytes | None, why: str) -> str:
        """Return EXISTS if ``final`` exists, the reason why this rank cannot write it, or "" if it can.

        It never raises, whatever the disk does, because the other ranks wait for this rank's status (!).
        """
        try:
            if self._uploads:  # some servers show the prefix of an object that was never stored
                exists = self._position == 0 and ((final / POINTER).exists() or (final / METADATA).exists())
            else:
                exists = final.exists()
            return EXISTS if exists else self._refusal(state, why)
        except OSError as error:
            return str(error)

    def _refusal(self, state: Bytes | None, why: str) -> str:
        if state is None:
            return why or NO_COPY
        if self._uploads:
            return ""
        if not (self._creates or self.folder.exists()):
            return f"{self.folder} is missing on this host: mount its volume, or create the folder"
        self.folder.mkdir(parents=True, exist_ok=True)
        needed = len(state) * self._ranks
        free = shutil.disk_usage(self.folder).free
        if free < needed:
            return f"{self.folder} has {free >> 20} MiB left, and a checkpoint takes {needed >> 20}"
        return ""

    def _agree(self, failure: str) -> None:
        """Wait for all ranks, and raise OSError at all of them if any has a ``failure``."""
        if self._group is None and failure:
            raise OSError(failure)
        if self._group is not None and (found := first_given(failure, self._group)) is not None:
            raise OSError(f"rank {found.first}: {found.value}" if found.first else found.value)

    def _content(self, state: Bytes) -> dict[str, Any]:
        return content_of(self._names, state, self._position)

    def _save(self, folder: Path, state: Bytes) -> None:
        content = self._content(state)
        # The tensors are on the host. Copying ahead would create a context on GPU 0.
        writer = (
            FsspecWriter(str(folder), sync_files=False, per_thread_copy_ahead=0, **OPTIONS)
            if self._uploads
            else FileSystemWriter(folder, per_thread_copy_ahead=0)
        )
        if self._indexes:
            self._save_alone(folder, content, writer)
            return
        try:
            dcp.save(content, storage_writer=writer, process_group=self._group, no_dist=self._group is None)
        except CheckpointException as error:
            raise OSError(first_line(error)) from None
        self._agree(self._write_checksums(folder, [METADATA] if self._position == 0 else []))

    def _save_alone(self, folder: Path, content: dict[str, Any], writer: FileSystemWriter) -> None:
        """Write this rank's file and index. These are the steps of ``dcp.save(use_collectives=False)``, which
        would leave the other ranks waiting if it failed."""
        try:
            planner = dcp.DefaultSavePlanner()
            planner.set_up_planner(content, writer.storage_meta())
            writer.set_up_storage_writer(False, rank=self._position, use_collectives=False)
            (plan,), index = planner.create_global_plan(
                [writer.prepare_local_plan(planner.create_local_plan())]
            )
            writer.finish(index, [writer.write_data(planner.finish_plan(plan), planner).wait()])
            failure = self._write_checksums(folder, [index_of(self._position)])
        except Exception as error:
            failure = str(error).partition("\n")[0] or type(error).__name__
        self._agree(failure)
        if self._position == 0 and len(index.storage_data) * self._ranks <= JOINED_ENTRIES:
            try:
                write_index(folder, whole_index(folder))
            except BadCheckpoint as error:
                raise OSError(str(error)) from None

    def _write_checksums(self, folder: Path, indexes: list[str]) -> str:
        """Write the checksums of this rank's files. Returns why that has failed, or ""."""
        try:
            names = [f"__{self._position}_0.distcp", *indexes]  # torch writes one file for each rank
            if self._position == 0:
                write_format(folder, self._indexes)
                names.append(NUMBER)
            sums = {name: checksum(folder / name) for name in names}
            durable(folder / sums_of(self._position), msgspec.json.encode(sums))
        except OSError as error:
            return str(error)
        return ""

    def read(self, name: str, size: int) -> Bytes:
        """Read this rank's part of checkpoint ``name``, which has ``size`` bytes. Raises BadCheckpoint."""
        return read_state(
            self._names, self.folder / name, np.zeros(size, np.uint8), self._position, self._ranks
        )

    def settle(self, recorded: Sequence[Checkpoint], kept: int) -> None:
        settle(self.folder, recorded, kept)


def content_of(names: Names, state: Bytes, position: int) -> dict[str, Any]:
    """Return the state_dict that the rank at ``position`` contributes to a checkpoint."""
    values = state[-names.values_bytes :]
    extras = {str(position): torch.from_numpy(values[: used_bytes(values)].copy())}
    return {**names.whole(state, position), "fthsdp": {"extras": extras}}


def _refuse_newer(folder: Path) -> None:
    """Raise ConfigError if ``folder`` has a checkpoint in a format that is too new for this release.

    The job could not continue from that checkpoint, and an older one would lose the steps in between.
    """
    try:
        for path in folder.glob(f"*/{NUMBER}"):
            check_format(path.parent)
    except BadCheckpoint as error:
        raise ConfigError(str(error)) from None


def _publish(part: Path, final: Path) -> None:
    """Rename the complete folder ``part`` to ``final``, unless another replica has already written the same
    checkpoint."""
    flush(part)
    try:
        os.rename(part, final)
    except OSError:
        if not final.exists():
            raise
    flush(final.parent)
