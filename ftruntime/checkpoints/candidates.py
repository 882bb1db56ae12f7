"""Gives up a checkpoint that was saved after an error, if the job fails again from it.

The state may have caused the error, as after one corrupt gradient, and every restart would then repeat it.

    a process fails while it holds the state of a candidate that    what follows
    --------------------------------------------------------------  ---------------------------------------
    it has just saved                                               the candidate is marked as suspect
    it has just saved, at a step whose candidate was withdrawn      nothing: the state was not the cause
    it has started from, and that is suspect                        the candidate is withdrawn
    it has started from, and that is not, as after a ``break``      nothing
"""

from __future__ import annotations

from pathlib import Path

from ftruntime.observe import say
from ftruntime.protocol.head import CANDIDATE

from .catalogue import RECORDED, SUSPECT, WITHDRAWN, read_seal, step_in
from .notes import write_note


def failed_at(candidate: Path, has_started_from: bool) -> bool:
    """Take in a failure at the state of ``candidate``, and return whether that is now withdrawn. Raises
    OSError and BadCheckpoint."""
    if not (candidate / RECORDED).exists():
        return False
    if not has_started_from:
        if not _was_tried_before(candidate):
            write_note(candidate / SUSPECT, True)
        return False
    if (candidate / SUSPECT).exists() and not (candidate / WITHDRAWN).exists():
        write_note(candidate / WITHDRAWN, True)
        say(
            f"the job has failed again from {candidate}, which was saved after an error. That state may be "
            "the cause, so the job withdraws it, and tries the checkpoint before it"
        )
    return (candidate / WITHDRAWN).exists()


def _was_tried_before(candidate: Path) -> bool:
    # Without a launcher each restart is a run with its own folder.
    markers = candidate.parent.parent.glob(f"*/step-{step_in(candidate)}-*{CANDIDATE}/{WITHDRAWN}")
    return any(read_seal(marker.parent).job == read_seal(candidate).job for marker in markers)
