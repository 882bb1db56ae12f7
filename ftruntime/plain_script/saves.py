"""Reads the ranks' records, and returns the script's saves in the order in which they began."""

import contextlib
import functools
import json
import math
import os
import re
import zipfile
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from ftruntime.system.formats import refusal

from .names import kind_of_file
from .recorder import FORMAT, Record

WEIGHT_SUFFIXES: Final = (".pt", ".pth", ".ckpt", ".bin", ".safetensors")  # DCP leaves empty shards
RECORDS_NAME: Final = re.compile(r"(\d+)-(\d+)-\d+(?:\.(\d+))?\.jsonl")  # the life, rank, process and format


@dataclass(eq=False)
class File:
    """One version of a file, under its present ``path``."""

    path: Path
    save: Save
    begun: Record
    whole: Record | None = None
    is_replaced: bool = False
    successor: File | None = None  # the version that has replaced it

    @property
    def kind(self) -> str:
        return kind_of_file(self.path)

    @property
    def has_optimizer(self) -> bool:
        return self.whole is not None and self.whole.has_optimizer

    @property
    def is_enough(self) -> bool:
        """Whether it holds all of its save. Weights that precede the optimizer's state seem to, but don't."""
        lacks_optimizer = self.save.has_optimizer and not (self.has_optimizer or self.begun.has_optimizer)
        return self.whole is not None and self.whole.is_enough and not lacks_optimizer

    @functools.cached_property
    def size(self) -> int:
        """Its bytes if it is as the script has finished it, and otherwise -1."""
        newest = self
        while newest.successor and newest.successor.save.is_repeat:
            newest = newest.successor
        if self.whole is None or newest.whole is None or newest.is_replaced or newest.path != self.path:
            return -1
        with contextlib.suppress(OSError), self.path.open("rb") as file:  # NFS then looks at it anew
            size = os.fstat(file.fileno()).st_size
            # Such as _SUCCESS. Weights are empty only after a failed write.
            is_marker = size == newest.whole.size == 0 and self.path.suffix not in WEIGHT_SUFFIXES
            if is_marker or (newest.whole.size in (size, -1) and not is_cut_off(self.path)):
                return size
        return -1


@dataclass(eq=False)
class Save:
    """What the ranks of one life have written between two optimizer steps.

    updates:    the optimizer's own count. A new optimizer counts from 1 again, so it orders nothing
    is_repeat:  it came before the first step of a life that had resumed, so its state was saved before
    """

    life: int
    updates: int
    at: float
    is_repeat: bool
    ranks: set[int] = field(default_factory=set)
    files: list[File] = field(default_factory=list)
    writers: set[str] = field(default_factory=set)  # the processes that have not trained on
    is_followed: bool = False  # by another in its life
    has_exited: bool = False  # every rank of its life has

    @functools.cached_property
    def has_optimizer(self) -> bool:
        return any(file.begun.has_optimizer or file.has_optimizer for file in self.files)

    @property
    def is_closed(self) -> bool:
        names = {file.path.name for file in self.files}
        lacks_metadata = ".metadata" not in names and any(name.endswith(".distcp") for name in names)
        return not lacks_metadata and all(file.whole for file in self.files if file.begun.is_binary)

    @functools.cached_property
    def is_finished(self) -> bool:
        return self.is_closed and (self.is_followed or not self.writers) and not self.is_repeat

    @functools.cached_property
    def kinds(self) -> Counter[str]:
        return Counter(file.kind for file in self.files if file.whole)


class _Entry(NamedTuple):
    life: int
    at: float  # never less than that of the writer's last record, whatever its clock does
    rank: int
    writer: str
    record: Record


def is_cut_off(path: Path) -> bool:
    """Return whether ``path`` is empty, or is an archive without its end. Raises OSError."""
    with path.open("rb") as file:
        start = file.read(4)
        return not start or (start == b"PK\3\4" and not zipfile.is_zipfile(file))


def read_saves(folder: Path, most_bytes: float = math.inf) -> tuple[list[Save], bool]:
    """Return the saves in the last ``most_bytes`` of each rank's records, and whether those are all. If they
    are not, the first ones may lack files. Raises OSError."""
    entries, are_all = _entries(folder, most_bytes)
    saves = _joined(entries)
    last_entry = {one.writer: one for one in entries}
    numbered: dict[tuple[str, int], File] = {}
    present: dict[Path, File] = {}
    exits = Counter[int]()
    exited: set[int] = set()
    for index, entry in enumerate(entries):
        life, _, rank, writer, record = entry
        save = saves.get((life, rank, record.step))
        if record.event == "begin" and save:
            numbered[writer, record.number] = new = File(Path(record.path), save, record)
            _place(present, new)
            save.files.append(new)
            save.writers.add(writer)
        elif record.event == "whole" and (file := numbered.get((writer, record.number))):
            file.whole = record
        elif record.event == "move":
            # The record comes before the rename, and a kill may come between them.
            if not (entry is last_entry[writer] and _has_stayed(record.source, entries[index + 1 :])):
                _move(present, Path(record.source), Path(record.path) if record.path else None)
        elif record.event == "done" and save:
            save.writers.discard(writer)
        elif record.event == "exit":
            exits[life] += 1
            exited.update([life] if exits[life] == record.ranks else [])
    ordered = sorted(dict.fromkeys(saves.values()), key=lambda save: (save.life, save.at))
    trained = {file.kind for save in ordered if not save.is_repeat for file in save.files}
    for save in ordered:  # before its first step, a script also writes caches and downloads
        save.files = [file for file in save.files if file.kind in trained]
    ordered = [save for save in ordered if save.files]
    last = {save.life: save for save in ordered}
    for save in ordered:
        save.is_followed, save.has_exited = save is not last[save.life], save.life in exited
    return ordered, are_all


def _has_stayed(source: str, later: list[_Entry]) -> bool:
    """Return whether ``source`` was still there when the script next used that name, or else is now."""
    uses = (one.record for one in later if source in (one.record.path, one.record.source))
    use = next(uses, None)
    return os.path.exists(source) if use is None else use.event == "begin" and use.size >= 0


def _joined(entries: list[_Entry]) -> dict[tuple[int, int, int], Save]:
    """Return the save to which each life's rank contributes at each of its steps.

    Ranks may differ in their steps, as if only one trains a probe, but they agree on the optimizer's count.
    If a count comes again, time tells the saves apart. Rank 0 goes first, since it takes part in most.
    """
    saves: dict[tuple[int, int, int], Save] = {}
    by_count = defaultdict[tuple[int, int, bool], list[Save]](list)
    for life, at, rank, _, record in sorted(entries, key=lambda entry: entry.rank):
        if record.event == "begin" and (life, rank, record.step) not in saves:
            alike = by_count[life, record.save, not record.step]
            if free := [save for save in alike if rank not in save.ranks]:
                save = min((abs(one.at - at), number, one) for number, one in enumerate(free))[-1]
            else:
                alike.append(save := Save(life, record.save, at, is_repeat=not record.step))
            save.ranks.add(rank)
            saves[life, rank, record.step] = save
    return saves


def _place(present: dict[Path, File], file: File) -> None:
    """Note that ``file`` is now at its path."""
    if (old := present.get(file.path)) is not None:
        old.is_replaced, old.successor = True, file
        if old.save is file.save:
            old.save.files.remove(old)
    present[file.path] = file


def _move(present: dict[Path, File], source: Path, path: Path | None) -> None:
    """Rename the file or folder ``source`` to ``path``, or for None forget a temporary file."""
    if source == path:
        return
    prefix = f"{source}/"
    moved = [source] if source in present else [one for one in present if str(one).startswith(prefix)]
    if path in present and not moved:
        present.pop(path).is_replaced = True
    for old in moved:
        file = present.pop(old)
        if path is None:
            file.save.files.remove(file)
        else:
            file.path = path / old.relative_to(source)
            _place(present, file)


def _entries(folder: Path, most_bytes: float) -> tuple[list[_Entry], bool]:
    """Return the newest records in their order, and whether those are all."""
    lives = defaultdict[int, list[re.Match[str]]](list)
    for name in filter(None, map(RECORDS_NAME.fullmatch, os.listdir(folder))):
        if why := refusal(int(name[3] or 1), FORMAT):
            raise OSError(f"{folder / name[0]}: {why}")
        lives[int(name[1])].append(name)
    entries: list[_Entry] = []
    for life in sorted(lives, reverse=True):
        own: list[_Entry] = []
        longest, known_from = 0, 0.0
        for name in lives[life]:
            with (folder / name[0]).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                file.seek(int(max(0, size - most_bytes)))
                tail = _parsed(name, file.read())
            own += tail
            longest = max(longest, size)
            if size > most_bytes:
                known_from = max(known_from, tail[0].at if tail else math.inf)
        entries[:0] = sorted((entry for entry in own if entry.at >= known_from), key=lambda entry: entry.at)
        if (most_bytes := most_bytes - longest) < 0:
            return entries, False
    return entries, True


def _parsed(name: re.Match[str], content: bytes) -> list[_Entry]:
    entries: list[_Entry] = []
    for line in content.splitlines():
        with contextlib.suppress(ValueError, TypeError):  # a kill or our seek has cut it
            record = Record(*json.loads(line))
            if not name[3]:  # format 1 knows a save only by the optimizer's count
                record = record._replace(step=record.save)
            at = max(record.at, entries[-1].at) if entries else record.at
            entries.append(_Entry(int(name[1]), at, int(name[2]), name[0], record))
    return entries
