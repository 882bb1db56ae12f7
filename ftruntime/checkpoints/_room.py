"""Lets a job save on a disk that has no room for one checkpoint more than it keeps (README.md).

All functions raise OSError, BadCheckpoint and ConfigError.
"""

import shutil
from pathlib import Path
from typing import Final

from ftruntime.protocol.head import MILESTONE, SKIPPING

from ._earlier_runs import EarlierRuns, _rotates, runs_in
from ._early_ends import EarlyEnds
from ._kept import adopt_run, is_kept
from .catalogue import is_original, is_sealed, is_valid, step_in
from .jobs import other_ids
from .rotation import _delete_if_own
from .runs import INITIAL

NO_ROOM: Final = "the disk has no room for the next one"
SPARED: Final = 2  # the newest checkpoints, which are not deleted ahead of a save unless it all but fits


def copies_needed(kept: int) -> int:
    """Return how many checkpoints a job that keeps so many has on its disk at the end of a save."""
    return kept if kept > SPARED else kept + 1


class JobDisk:
    """Lists the checkpoints of the run in ``folder``, and of the runs that it merely continues."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        runs = self._all_runs = runs_in(folder.parent, {})
        self._bases = {run.began_with for run in runs.values()}
        self._runs: dict[Path, list[Path]] = {}
        self._spared = SPARED
        if (run := runs.get(folder)) is not None:
            adopt_run(folder)
            earlier = EarlierRuns([run.job_id, *other_ids(folder.parent, run.job_id)], runs)
            own = [path for path in folder.glob("step-*") if is_original(path) and is_sealed(path)]
            self._runs = {folder: own, **dict(earlier.continued_by(folder))}
            self._spared = max(SPARED, run.config.checkpoints_kept - 1)
        self._saved = sorted((path for saved in self._runs.values() for path in saved), key=step_in)

    def _may_go(self, path: Path) -> bool:
        return not (path.name.endswith(MILESTONE) or path.name in self._bases or is_kept(path))

    def make_room(self, step: int, all_but_fits: bool = False) -> bool:
        """Delete one checkpoint ahead of a save of ``step``, and return whether any could go. It is the next
        that rotation would delete, or else one that a rollback has given up, or else an early end that is
        older than the newest ``checkpoints_kept``.

        If the save ``all_but_fits``, it lacks little room, as for its seal. Then one more may go last,
        since the save is sure to take its place. Otherwise the room that was made for it would be wasted.
        """
        given_up = [path for path in self._saved if not is_valid(path)]
        valid = [path for path in self._saved if path not in given_up and step_in(path) <= step]
        valid = [path for path in valid if not path.name.endswith(SKIPPING)]
        trusted = [path for path in valid if _rotates(path)][-1:]  # later candidates may be withdrawn
        if self._delete_first([*valid[: -self._spared], *given_up], trusted):
            return True
        if self._folder in self._all_runs:
            ends = EarlyEnds(self._folder, step, self._all_runs)
            kept = max(SPARED, self._all_runs[self._folder].config.checkpoints_kept)
            for path in (path for path in ends.paths[:-kept] if path not in trusted):
                ends.delete(path, NO_ROOM)
                return True
        return all_but_fits and self._delete_first(valid[: 1 - self._spared], trusted)

    def _delete_first(self, paths: list[Path], trusted: list[Path]) -> bool:
        for path in paths:
            if self._may_go(path) and path not in trusted:
                for part in (path, *path.parent.glob(f"{path.name}.part-*")):  # it may point to its draft
                    _delete_if_own(part, NO_ROOM)
                self._saved.remove(path)
                return True
        return False

    def room_bytes(self) -> int:
        """Return the free space, plus what the initial states and the rotating checkpoints take."""
        paths = [*filter(self._may_go, self._saved), *(folder / INITIAL for folder in self._runs)]
        files = [file.stat() for path in paths for file in path.parent.glob(f"{path.name}*/*")]
        return shutil.disk_usage(self._folder).free + sum({one.st_ino: one.st_size for one in files}.values())
