"""Finds the newest checkpoint that an unchanged script has written to its end, in its ranks' records.

A closed file does not show that no other was to follow. So one of these must hold too:

- Each process that took part has finished its files and trained on, or a later save has begun.
- It has all kinds of files that the earlier checkpoints had.
- If there is no earlier one: all ranks have ended without an exception, or DCP has written its ``.metadata``.
- The script is given only a file, and that has the weights together with the rest.

Its files must also be unchanged since. Weights alone count only if the script never saves an optimizer.
"""

from __future__ import annotations

import contextlib
import functools
import json
import operator
import os
import re
import zipfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from ._names import DRAFT, kind_of_file
from ._recorder import Record

COMPARED_SAVES: Final = 16  # earlier ones, by which a save's files are judged


class Checkpoint(NamedTuple):
    """A complete checkpoint: its largest ``file``, and the optimizer's step at which it was written."""

    file: Path
    updates: int


@dataclass(eq=False)
class _File:
    path: Path
    begun: Record
    whole: Record | None = None
    is_replaced: bool = False

    @property
    def kind(self) -> str:
        return kind_of_file(self.path)

    @property
    def is_enough(self) -> bool:
        return self.whole is not None and self.whole.is_enough

    @functools.cached_property
    def size(self) -> int:
        """Its bytes if it is as the script has finished it, and otherwise -1."""
        if self.whole is None or self.is_replaced:
            return -1
        with contextlib.suppress(OSError), self.path.open("rb") as file:  # NFS then looks at it anew
            size = os.fstat(file.fileno()).st_size
            if self.whole.size in (size, -1) and (file.read(4) != b"PK\3\4" or zipfile.is_zipfile(file)):
                return size
        return -1


@dataclass
class _Save:
    files: list[_File] = field(default_factory=list)
    writers: set[str] = field(default_factory=set)  # the processes that have not trained on
    is_followed: bool = False  # by another in its life
    has_exited: bool = False  # every rank of its life has

    @property
    def has_optimizer(self) -> bool:
        return any(one.begun.has_optimizer or (one.whole and one.whole.has_optimizer) for one in self.files)

    @property
    def is_closed(self) -> bool:
        names = {file.path.name for file in self.files}
        lacks_metadata = ".metadata" not in names and any(name.endswith(".distcp") for name in names)
        return not lacks_metadata and all(file.whole for file in self.files if file.begun.is_binary)

    @property
    def is_finished(self) -> bool:
        return self.is_closed and (self.is_followed or not self.writers)

    @functools.cached_property
    def kinds(self) -> Counter[str]:
        return Counter(file.kind for file in self.files if file.whole)


def newest_checkpoint(folder: Path, only_file: bool) -> Checkpoint | None:
    """Return the newest complete checkpoint in the records in ``folder``, if any. ``only_file`` says that
    the script is told neither its folder nor its step. Raises OSError."""
    saves = sorted(_saves(folder).items())
    if any(save.has_optimizer for _, save in saves):
        saves = [(key, save) for key, save in saves if save.has_optimizer]
    while saves:
        (_, updates), save = saves.pop()
        files = [file for file in save.files if file.begun.is_binary and _may_be_named(file, save)]
        if not files:
            continue
        named = min(files, key=lambda file: (not file.is_enough, -file.size, file.path))
        earlier = [one for _, one in saves if one.is_finished][-COMPARED_SAVES:]
        is_alone = only_file and named.is_enough
        changed = [file for file in save.files if file.whole and file.begun.is_binary and file.size < 0]
        if _is_complete(save, named, earlier, is_alone):
            if not any(_needs(named, file, is_alone) for file in changed):
                return Checkpoint(named.path, updates)
    return None


def _may_be_named(file: _File, save: _Save) -> bool:
    if file.size <= 0 or DRAFT.search(file.path.name):
        return False
    # Without an optimizer, it may as well hold an evaluation's results, or the best weights so far.
    return save.has_optimizer or (file.size >= file.begun.least_bytes and "best" not in file.path.name)


def _is_complete(save: _Save, named: _File, earlier: list[_Save], is_alone: bool) -> bool:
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
    has_metadata = any(file.path.name == ".metadata" for file in save.files)
    return is_alone or (save.is_closed and (save.has_exited or has_metadata))


def _needs(named: _File, other: _File, is_alone: bool) -> bool:
    """Return whether the checkpoint of ``named`` is useless without ``other``, which was saved with it."""
    if other.kind == named.kind or (other.is_enough and not named.is_enough):
        return True
    # A numbered checkpoint does not need a copy, such as last.pt, that each save replaces.
    common = os.path.commonpath([named.path.parent, other.path])
    own = named.path if named.is_enough else named.path.parent
    is_numbered = [bool(re.search(r"\d", os.path.relpath(path, common))) for path in (own, other.path)]
    return not is_alone and is_numbered != [True, False]


def _saves(folder: Path) -> dict[tuple[int, int], _Save]:
    """Return the recorded saves by their life and step, with the present names of their files."""
    saves: dict[tuple[int, int], _Save] = {}
    numbered: dict[tuple[str, int], _File] = {}
    present: dict[Path, _File] = {}
    exits = Counter[int]()
    exited: set[int] = set()
    for life, writer, record in _records(folder):
        path = Path(record.path)
        if record.event == "begin":
            save = saves.setdefault((life, record.save), _Save())
            if (old := present.get(path)) is not None:
                old.is_replaced = True
                if old in save.files:
                    save.files.remove(old)
            present[path] = numbered[writer, record.number] = _File(path, record)
            save.files.append(present[path])
            save.writers.add(writer)
        elif record.event == "whole" and (file := numbered.get((writer, record.number))):
            file.whole = record
        elif record.event == "move":
            _move(present, Path(record.source), path if record.path else None, saves, life)
        elif record.event == "done" and (life, record.save) in saves:
            saves[life, record.save].writers.discard(writer)
        elif record.event == "exit":
            exits[life] += 1
            exited.update([life] if exits[life] == record.ranks else [])
    saves = {key: save for key, save in sorted(saves.items()) if save.files}
    last_steps = dict(saves.keys())
    for (life, step), save in saves.items():
        save.is_followed, save.has_exited = step < last_steps[life], life in exited
    return saves


def _move(
    present: dict[Path, _File],
    source: Path,
    path: Path | None,
    saves: dict[tuple[int, int], _Save],
    life: int,
) -> None:
    """Rename the file or folder ``source`` to ``path``, or for None forget a temporary file."""
    if source == path:
        return
    prefix = f"{source}/"
    moved = [source] if source in present else [one for one in present if str(one).startswith(prefix)]
    if path in present and not moved:
        present.pop(path).is_replaced = True
    for old in moved:
        file = present.pop(old)
        own = saves.get((life, file.begun.save), _Save()).files
        if path is None:
            own[:] = [one for one in own if one is not file]
            continue
        file.path = path / old.relative_to(source)
        if (replaced := present.get(file.path)) is not None:
            replaced.is_replaced = True
            own[:] = [one for one in own if one is not replaced]
        present[file.path] = file


def _records(folder: Path) -> list[tuple[int, str, Record]]:
    """Return each record with its life and its process, in their order. Clocks only order those of a step."""
    found = []
    for file in folder.glob("*-*-*.jsonl"):
        for line in file.read_bytes().splitlines():
            with contextlib.suppress(ValueError, TypeError):  # a kill has cut it
                found.append((int(file.name.partition("-")[0]), file.stem, Record(*json.loads(line))))
    return sorted(found, key=lambda one: (one[0], one[2].step, one[2].at))
