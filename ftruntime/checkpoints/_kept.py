"""Marks the checkpoints that no rotation may delete. An empty file is enough for a mark.

    ROOT/keep-NAME        a job has finished with checkpoint NAME, or somebody has chosen it
    ROOT/early-end-NAME   the script has ended its job early there; this mark expires (``_early_ends.py``)
    ROOT/marks-finish     the run gets one of these whenever it ends. Releases up to 0.7 made none

All functions raise OSError.
"""

from pathlib import Path
from typing import Final

from .catalogue import NAME, durable, is_original, is_valid, step_in

KEEP: Final = "keep-"
EARLY: Final = "early-end-"
MARKS_FINISH: Final = "marks-finish"


def keep_file(path: Path) -> Path:
    """Return the mark of the checkpoint that ``path`` is, or whose upload or draft it is."""
    return path.with_name(KEEP + path.name.partition(".")[0])


def early_file(path: Path) -> Path:
    """Return the mark of an early end. With a file of its own, a user's ``touch keep-NAME`` still counts."""
    return path.with_name(EARLY + path.name.partition(".")[0])


def early_ends_in(folder: Path) -> list[Path]:
    names = (mark.name.removeprefix(EARLY) for mark in folder.glob(f"{EARLY}*"))
    return [folder / name for name in sorted(names) if NAME.fullmatch(name)]


def is_kept(path: Path) -> bool:
    return early_file(path).exists() or keep_file(path).exists()  # the second may replace the first meanwhile


def protect(checkpoint: Path, is_early: bool = False) -> None:
    """Mark ``checkpoint`` for ever, or as an early end."""
    if not (is_kept(checkpoint) if is_early else keep_file(checkpoint).exists()):
        durable(early_file(checkpoint) if is_early else keep_file(checkpoint))
        if not is_early and early_file(checkpoint).exists():
            early_file(checkpoint).unlink(missing_ok=True)


def adopt_run(folder: Path) -> None:
    """Prepare the run in ``folder`` for rotation. If an earlier release has written it, it may have finished
    with its newest checkpoint, which therefore stays."""
    if not (folder / MARKS_FINISH).exists():
        named = (path for path in folder.glob("step-*") if NAME.fullmatch(path.name))
        if saved := [path for path in named if is_valid(path) and is_original(path)]:
            protect(max(saved, key=step_in))
        durable(folder / MARKS_FINISH)
