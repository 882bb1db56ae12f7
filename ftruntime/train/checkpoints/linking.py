"""Stores a run's initial state as hard links to the checkpoint from which the run has just loaded it.

The result is a whole checkpoint, which outlives the original. Only the files of checksums are new, because
they name their checkpoint.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    METADATA,
    Sums,
    delete,
    draft_of,
    durable,
    publish,
    read_sums,
    sums_of,
    with_checksum,
)
from ftruntime.checkpoints.object_path import as_object
from ftruntime.driver.checksums import streamed_check
from ftruntime.driver.compute_memory import host_pieces
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import at_first_rank, largest
from ftruntime.train.state.trainee import TorchTrainee

from .restore import Loaded

LINKED_BYTES: Final = 4 << 20  # a smaller state is written as quickly


def link_unchanged(trainee: TorchTrainee, me: Environment, loaded: Loaded, final: Path) -> None:
    """Make ``final`` a checkpoint with the files of ``loaded``, unless any rank holds another state than
    they do, or the storage cannot link them. All ranks of the replica must call it."""
    views = trainee.state()
    if as_object(final) or as_object(loaded.path) or largest(sum(map(len, views))) < LINKED_BYTES:
        return
    # A save must never write into this draft, which would change the original too (!).
    draft = draft_of(final, f"{me.replica}-{me.life}-links")
    pieces = (piece for view in views for piece in host_pieces(trainee.place, view, None))
    is_linked = False
    with contextlib.suppress(OSError, BadCheckpoint):
        if loaded.checksum and loaded.checksum == streamed_check(pieces):
            is_linked = _link_files(loaded.path, draft, f"{final.parent.name}/{final.name}", me.position)
    with contextlib.suppress(OSError, BadCheckpoint):
        has_failed = largest(not is_linked)
        at_first_rank(me.position, lambda: delete(draft) if has_failed else publish(draft, final))


def _link_files(original: Path, draft: Path, name: str, position: int) -> bool:
    sums = read_sums(original, position)
    if not sums.checkpoint:  # before format 6
        return False
    joined = [METADATA] if position == 0 and (original / METADATA).exists() else []
    draft.mkdir(parents=True, exist_ok=True)
    for file in dict.fromkeys([*sums.files, *joined]):
        os.link((original / file).resolve(), draft / file)
    durable(draft / sums_of(position), with_checksum(Sums(name, sums.files)))
    return True
