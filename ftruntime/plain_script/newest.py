"""Finds the newest checkpoint that an unchanged script has written to its end, among its recorded saves.

A closed file does not show that no other was to follow. So one of these must hold too:

- Each process that took part has finished its files and trained on, or a later save has begun.
- It has all kinds of files that the earlier checkpoints had.
- If there is no earlier one: all ranks have ended without an exception, or DCP has written its ``.metadata``.
- The script is given only a file, and that has the weights together with the rest.

Its files must also be unchanged since, except by a script that has resumed and taken no step yet. Weights
alone count only if the script never saves an optimizer.

These are guesses, so the launcher copies the files of later saves. If they find nothing,
``files_at_risk`` says what a new start could destroy.
"""

import contextlib
import functools
import operator
import os
import re
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from .names import DRAFT, kind_of_file, step_in_name
from .recorder import NO_WEIGHTS, Resumed
from .saves import WEIGHT_SUFFIXES, File, Save, is_cut_off, read_saves

COMPARED_SAVES: Final = 16  # earlier ones, by which a save's files are judged
FIRST_READ_BYTES: Final = 32 << 10  # of each rank's records, so that an old job restarts as fast as a new one
CLOCK_LAG_S: Final = 1.0  # of the clock that stamps files


class Checkpoint(NamedTuple):
    """A complete checkpoint: its largest ``file``, the ``updates`` for ``step_in_name``, what the ranks must
    know of it, and a Unix time ``since`` which the script has been saving. Its save began ``at`` a Unix time,
    and the ``later`` ones were passed over."""

    file: Path
    updates: int
    resumed: Resumed
    since: float
    at: float
    later: list[Save]


def newest_checkpoint(folder: Path, only_file: bool) -> Checkpoint | None:
    """Return the newest complete checkpoint in the records in ``folder``, if any. ``only_file`` says that
    the script is told neither its folder nor its step. Raises OSError."""
    most_bytes = FIRST_READ_BYTES
    while True:
        recorded, are_all = read_saves(folder, most_bytes)
        saves = _without_best([save for save in recorded if save.has_optimizer] or recorded, only_file)
        while saves:
            save = saves.pop()
            files = [file for file in save.files if _may_be_named(file)]
            if not files:
                continue
            named = min(files, key=_preference)
            earlier = [one for one in saves if one.is_finished]
            if not (are_all or (save.has_optimizer and len(earlier) > COMPARED_SAVES + 2)):
                break  # the first two that were read may lack files
            earlier = earlier[-COMPARED_SAVES:]
            is_alone = only_file and named.is_enough
            changed = [file for file in save.files if file.whole and file.begun.is_binary and file.size < 0]
            if _is_complete(save, named, earlier, is_alone):
                if not any(_needs(named, file, is_alone, recorded) for file in changed):
                    names = {kind_of_file(file.path.name) for one in recorded for file in one.files}
                    resumed = Resumed(save.updates, save.has_optimizer, sorted(names))
                    since = recorded[0].at - CLOCK_LAG_S
                    copies = [file for file in files if file.is_enough or file.size == named.size]
                    updates = _updates([named, *copies], earlier)
                    later = recorded[recorded.index(named.save) + 1 :]
                    return Checkpoint(named.path, updates, resumed, since, save.at, later)
        if are_all:
            return None
        most_bytes *= 8


def files_at_risk(folder: Path) -> list[Path]:
    """Return the recorded files that exist and may hold trained weights, the newest first. Raises OSError."""
    saves, _ = read_saves(folder)
    has_lost_work = any(
        map(_may_hold_weights, ([file for file in s.files if file.whole] for s in saves[:-1]))
    )
    found = []
    for save in reversed(saves):
        files = [file for file in save.files if not file.is_replaced and os.path.exists(file.path)]
        files = [file for file in files if not _is_mere_draft(file)]
        # A kill in the script's first save has cost no checkpoint, so the script may begin anew.
        if _may_hold_weights(files) and (has_lost_work or not all(map(_is_unfinished, files))):
            found += [file.path for file in files if file.begun.is_binary]
    return found


def loadable_files(saves: list[Save]) -> list[Path]:
    """Return the files of ``saves`` that exist, unless the disk shows that they are unfinished."""
    files = (file for save in saves for file in save.files if not (file.is_replaced or _is_mere_draft(file)))
    return [file.path for file in files if os.path.isfile(file.path) and not _is_unfinished(file)]


def _may_hold_weights(files: list[File]) -> bool:
    """Return whether ``files`` may be more than metrics or samples. An open file's size is unknown."""
    files = [file for file in files if file.begun.is_binary and file.begun.least_bytes < NO_WEIGHTS]
    sizes = [file.whole.size if file.whole and not file.has_optimizer else -1 for file in files]
    return bool(files) and (-1 in sizes or sum(sizes) >= files[0].begun.least_bytes)


def _is_mere_draft(file: File) -> bool:
    """A script may delete its checkpoint before it renames a whole draft. The recorder never does."""
    is_recorders = file.path.match(".*.partial")
    return is_recorders or (file.whole is None and bool(DRAFT.search(file.path.name)))


def _is_unfinished(file: File) -> bool:
    """Return whether the disk shows that nothing can be loaded from ``file``."""
    if file.path.suffix == ".distcp":
        return not file.path.with_name(".metadata").exists()
    with contextlib.suppress(OSError):
        return not file.begun.is_binary or (file.whole is None and is_cut_off(file.path))
    return False


def _is_best(file: File) -> bool:
    return "best" in f"{file.path.parent.name}/{file.path.name}"


def _without_best(saves: list[Save], only_file: bool) -> list[Save]:
    """Leave out files such as best.pt, unless they have an optimizer and the script is given a file, or the
    script saves nothing else. A folder that has every optimizer stays too: its name may be the run's."""
    files = [file for save in saves for file in save.files]
    holders = [file for file in files if file.has_optimizer]
    is_run = bool(holders) and all("best" in file.path.parent.name for file in holders)
    others = (file for file in files if _may_hold_weights([file]) and not _is_best(file))
    is_run &= all(file.path.suffix in WEIGHT_SUFFIXES for file in others)  # DCP and pickle hide an optimizer
    is_checkpoint = is_run or (only_file and any(map(_is_best, holders)))
    if is_checkpoint or not any(_may_hold_weights([file]) for file in files if not _is_best(file)):
        return saves
    return [replace(save, files=[file for file in save.files if not _is_best(file)]) for save in saves]


def _may_be_named(file: File) -> bool:
    if not file.begun.is_binary or DRAFT.search(file.path.name) or file.size <= 0:
        return False
    if file.begun.least_bytes == NO_WEIGHTS:
        return False
    # Without an optimizer, it may as well hold an evaluation's results, or the best weights so far.
    return file.save.has_optimizer or (file.size >= file.begun.least_bytes and "best" not in file.path.name)


def _preference(file: File) -> tuple[bool, bool, bool, int, bool, Path]:
    has_weights = file.whole is not None and file.whole.is_enough
    return not file.is_enough, not has_weights, _is_best(file), -file.size, not _numbers(file), file.path


def _is_complete(save: Save, named: File, earlier: list[Save], is_alone: bool) -> bool:
    if save.is_finished:
        return True
    if any(not file.whole and file.kind == named.kind for file in save.files):
        return False
    alike = [
        one.kinds
        for one in earlier
        if named.kind in one.kinds and one.files[0].begun.ranks == named.begun.ranks
    ]
    if alike:
        needed = functools.reduce(operator.and_, alike)
        return save.kinds[named.kind] >= needed[named.kind] if is_alone else needed <= save.kinds
    if save.is_repeat:  # it is only taken to have an optimizer, and may be an evaluation's results
        return is_alone or (named.is_enough and save.is_closed and not save.writers)
    has_metadata = any(file.path.name == ".metadata" for file in save.files)
    return is_alone or (save.is_closed and (save.has_exited or has_metadata))


def _needs(named: File, other: File, is_alone: bool, recorded: list[Save]) -> bool:
    """Return whether the checkpoint of ``named`` is useless without ``other``, which was saved with it."""
    if other.kind == named.kind or (other.is_enough and not named.is_enough):
        return True
    has_own_pace = any(
        s.is_finished and other.kind in s.kinds and named.kind not in s.kinds for s in recorded
    )
    if is_alone or (named.is_enough and has_own_pace):
        return False
    # A numbered checkpoint does not need a copy, such as last.pt, that each save replaces.
    common = os.path.commonpath([named.path.parent, other.path])
    own = named.path if named.is_enough else named.path.parent
    is_numbered = [bool(re.search(r"\d", os.path.relpath(path, common))) for path in (own, other.path)]
    return is_numbered != [True, False]


def _updates(files: list[File], earlier: list[Save]) -> int:
    """Return the number that changes from save to save, in the first of ``files`` whose name has one. The
    optimizer's count decides only in doubt, since SGD's begins anew in each life."""
    updates = files[0].save.updates
    for file in {file.kind: file for file in files}.values():
        others = (save for save in earlier if all(one.path != file.path for one in save.files))
        alike = (one for save in others for one in save.files if one.kind == file.kind)
        pairs = (zip(_numbers(file), _numbers(one), strict=False) for one in alike)
        changes = ({new for new, old in pair if new != old} for pair in pairs)
        if changed := min(changes, key=len, default=set[int]()):
            if changed & {updates, updates - 1}:
                return updates
            after_word = step_in_name(file.path, updates=0)
            return after_word if after_word in changed else changed.pop() if len(changed) == 1 else updates
    return updates


def _numbers(file: File) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", f"{file.path.parent.name}/{file.path.name}")]
