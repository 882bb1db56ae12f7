"""Applies ``checkpoints/candidates.py`` to a job with a store. A rank does that after an exception, and the
launcher after an exit status, which the rank cannot see."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path

from ftruntime.checkpoints.candidates import failed_at
from ftruntime.checkpoints.catalogue import folder_of
from ftruntime.protocol import steering
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import CANDIDATE, Head
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.planner import Members
from ftruntime.protocol.save_turns import holders_of
from ftruntime.stores.query import Connect, read_store

from .head_change import change_head


def candidate_of(head: Head | None) -> str:
    """Return the name of the candidate that has the job's newest state, or "" if there is none."""
    name = "" if head is None else head.stored(head.end.lineage)
    return name if name.endswith(CANDIDATE) else ""


def replica_failed(at: Connect, checkpoints: Path, replica: Replica, started_from: str) -> None:
    """Take in that the script has failed at ``replica``, whose process had found the candidate
    ``started_from``, if any. Raises OSError, BadCheckpoint and Unreachable."""
    view = read_store(at)[0]
    head, members = view.head, Members(view.records, frozenset(view.leased))
    if head is None or not (name := candidate_of(head)):
        return
    others = [one for one in holders_of(head, members) if one.replica != replica]
    if name == started_from and any(members.live(head, one) and members.stays(one) for one in others):
        return  # the job has not failed yet, and that replica comes here if it does
    if failed_at(folder_of(checkpoints, head.chain[0].lineage) / name, name == started_from):
        with contextlib.suppress(ConfigError):  # another rank was first
            change_head(at, None, partial(steering.forget, step=head.end.step))
