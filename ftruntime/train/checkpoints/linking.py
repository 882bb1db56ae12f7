"""Stores a run's initial state as hard links to the checkpoint from which the run has just loaded it. In
an object store, the server copies the files.

The result is a whole checkpoint, which outlives the original. Only the files of checksums are new, because
they name their checkpoint.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    METADATA,
    THREADS,
    Sums,
    delete,
    draft_of,
    durable,
    files_of,
    is_pointed_to,
    publish,
    read_sums,
    sums_of,
    with_checksum,
)
from ftruntime.checkpoints.object_path import as_object
from ftruntime.driver.checksums import streamed_check
from ftruntime.driver.compute_memory import host_pieces
from ftruntime.observe import inform
from ftruntime.system.threads import thread_pool
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import at_first_rank, largest
from ftruntime.train.state.trainee import TorchTrainee

from .restore import Loaded

LINKED_BYTES: Final = 4 << 20  # a smaller state is written as quickly


def link_unchanged(trainee: TorchTrainee, me: Environment, loaded: Loaded | None, final: Path) -> bool:
    """Make ``final`` a checkpoint with the files of ``loaded``, unless any rank holds another state than
    they do, or the storage cannot link them. Return whether it did. All ranks of the replica must call it.
    """
    views = trainee.state()
    if loaded is None or _store_of(loaded.path) != _store_of(final):
        return False
    if largest(sum(map(len, views))) < LINKED_BYTES:
        return False
    # A save must never write into this draft, which would change the original too. In an object store, a
    # copy that has timed out could still overwrite what the save has uploaded.
    draft = draft_of(final, f"{me.replica}-{me.life}-links")
    pieces = (piece for view in views for piece in host_pieces(trainee.place, view, None))
    is_linked = False
    try:
        if loaded.checksum and loaded.checksum == streamed_check(pieces):
            is_linked = _link_files(loaded.path, draft, f"{final.parent.name}/{final.name}", me.position)
    except (OSError, BadCheckpoint) as error:
        if as_object(final) and me.position == 0:
            inform(f"replica {me.replica} uploads the run's initial state, since a copy has failed: {error}")
    with contextlib.suppress(OSError, BadCheckpoint):
        has_failed = largest(not is_linked)
        at_first_rank(me.position, lambda: _discard(draft) if has_failed else publish(draft, final))
        return not has_failed
    return False


def _discard(draft: Path) -> None:
    """Delete ``draft``, unless an earlier call has published it. A slow store may have hidden that."""
    if not is_pointed_to(draft):
        delete(draft)


def _store_of(path: Path) -> str:
    """Return a name for the storage within which ``path`` can be linked or copied."""
    if as_object(path) is None:
        return ""
    scheme, _, bucket, *_ = str(path).split("/")
    return scheme + bucket.partition("@")[2]  # Azure's account, which a copy cannot leave


def _link(source: Path, target: Path) -> None:
    if (remote := as_object(source)) is None:
        os.link(source.resolve(), target)
        return
    remote.copy_to(str(target))
    if target.stat().st_size != source.stat().st_size:  # a server may take the request for an empty upload
        raise OSError(f"{target} does not have the size of {source}")


def _link_files(original: Path, draft: Path, name: str, position: int) -> bool:
    original = files_of(original)
    sums = read_sums(original, position)
    if not sums.checkpoint:  # before format 6
        return False
    joined = [METADATA] if position == 0 and (original / METADATA).exists() else []
    draft.mkdir(parents=True, exist_ok=True)
    files = dict.fromkeys([*sums.files, *joined])
    with thread_pool(THREADS, "ft-write") as threads:
        list(threads.map(lambda file: _link(original / file, draft / file), files))
    durable(draft / sums_of(position), with_checksum(Sums(name, sums.files)))
    return True
