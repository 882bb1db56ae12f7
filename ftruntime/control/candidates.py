"""Gives up a checkpoint that was saved after an error, if the job fails again from it.

The state may have caused the error, as after one corrupt gradient, and every restart would then repeat it.

    a process fails while it holds the state of a candidate that    what follows
    --------------------------------------------------------------  ---------------------------------------
    it has just saved                                               the candidate is marked as suspect
    it has just saved, at a step whose candidate was withdrawn      nothing: the state was not the cause
    it has started from, and that is suspect                        the candidate is withdrawn
    it has started from, and that is not, as after Ctrl-C           nothing
    it has gone back to, from one that was withdrawn                nothing: the job has trained on from it

A rank applies this after an exception, and the launcher after an exit status, which the rank cannot see.
"""

import contextlib
from functools import partial
from pathlib import Path

from ftruntime.checkpoints.catalogue import RECORDED, SUSPECT, WITHDRAWN, folder_of, read_seal, step_in
from ftruntime.checkpoints.notes import write_note
from ftruntime.observe import say
from ftruntime.protocol import steering
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import CANDIDATE, Head
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.planner import Members
from ftruntime.protocol.save_turns import holders_of
from ftruntime.stores.query import Connect, read_store

from .head_change import change_head


def failed_at(candidate: Path, has_started_from: bool) -> bool:
    """Take in a failure at the state of ``candidate``, and return whether that is now withdrawn. Raises
    OSError and BadCheckpoint."""
    if not (candidate / RECORDED).exists():
        return False
    if not has_started_from:
        if step_in(candidate) not in map(step_in, _withdrawn(candidate)):
            write_note(candidate / SUSPECT, True)
        return False
    if (candidate / SUSPECT).exists() and not (candidate / WITHDRAWN).exists() and not _was_passed(candidate):
        say(
            f"the job has failed again from {candidate}, which was saved after an error. That state may be "
            "the cause, so the job withdraws it, and tries the checkpoint before it"
        )
        write_note(candidate / WITHDRAWN, True)  # only now, since a failing replica may be killed at any time
    return (candidate / WITHDRAWN).exists()


def _withdrawn(candidate: Path) -> list[Path]:
    # Without a launcher each restart is a run with its own folder.
    markers = candidate.parent.parent.glob(f"*/step-*{CANDIDATE}/{WITHDRAWN}")
    return [marker.parent for marker in markers if read_seal(marker.parent).job == read_seal(candidate).job]


def _was_passed(candidate: Path) -> bool:
    """Whether the job has trained on from ``candidate``, to one that it has withdrawn."""
    written = (candidate / RECORDED).stat().st_mtime
    later = (one for one in _withdrawn(candidate) if (one / RECORDED).stat().st_mtime >= written)
    return any(step_in(one) > step_in(candidate) for one in later)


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
