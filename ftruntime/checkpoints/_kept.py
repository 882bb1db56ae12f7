"""Marks the checkpoints that no rotation may delete. Both kinds of mark are empty files.

    ROOT/keep-NAME      a job has finished with checkpoint NAME, or somebody has chosen it
    ROOT/marks-finish   the run gets such a mark whenever it finishes. Releases up to 0.7 made none

All functions raise OSError.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from .catalogue import NAME, durable, is_original, is_valid, step_in

KEEP: Final = "keep-"
MARKS_FINISH: Final = "marks-finish"


def keep_file(path: Path) -> Path:
    """Return the mark of the checkpoint that ``path`` is, or whose upload or draft it is."""
    return path.with_name(KEEP + path.name.partition(".")[0])


def protect(checkpoint: Path) -> None:
    if not keep_file(checkpoint).exists():
        durable(keep_file(checkpoint))


def adopt_run(folder: Path) -> None:
    """Prepare the run in ``folder`` for rotation. If an earlier release has written it, it may have finished
    with its newest checkpoint, which therefore stays."""
    if not (folder / MARKS_FINISH).exists():
        named = (path for path in folder.glob("step-*") if NAME.fullmatch(path.name))
        if saved := [path for path in named if is_valid(path) and is_original(path)]:
            protect(max(saved, key=step_in))
        durable(folder / MARKS_FINISH)
