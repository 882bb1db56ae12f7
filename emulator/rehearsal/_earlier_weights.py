"""Keeps the weights that a script replaces or deletes in a dry run, and puts them back when that ends.

Each process keeps its own copies, which are hard links where the file system allows. It lists them in the dry
run's folder, because it may be killed at any moment. Each host puts its own back, since disks may be local.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import json
import os
import re
import shlex
import shutil
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from ftruntime._file_watch import TENSOR_FILE, FileWatch, is_compilers_call, named_in
from ftruntime._kept_files import INDEX, KeptFiles
from ftruntime.protocol.description import some
from ftruntime.script_saves._names import CHECKPOINT, LOG_FILE
from ftruntime.step_count import file_time

OTHER_WEIGHTS: Final = re.compile(r"^\.metadata$|\.(bin|onnx|gguf)$")
# In the working folder, weights lie beside results that a user wants renewed. These belong to the weights.
DESCRIBES_WEIGHTS: Final = re.compile(r"(config|index)\.json$|^(latest|last)([._]|$)")
TRANSFERS: Final = re.compile(r"(?:^|[;&|]|\s-c)\s*(?:\S*/)?(mv|cp)\s([^;&|>]+)")
GROWING: Final = re.compile(r"\.(log|csv|jsonl|lock|pyc)$|tfevents")


class EarlierWeights(FileWatch):
    """Keeps the weights from before ``started_unix_s``, and the files that belong to them. ``folder`` is the
    dry run's."""

    def __init__(self, folder: Path, started_unix_s: float, has_stepped: Callable[[], bool]) -> None:
        super().__init__()
        self._folder = folder.resolve()
        self._home = Path.cwd()
        self._started_unix_s = started_unix_s
        self._has_stepped = has_stepped
        self._kept: dict[int, KeptFiles] = {}  # by process, since a fork must not use its parent's names
        self._had_weights = functools.cache(self._holds_weights)  # asked before the first is deleted

    def _will_write(self, path: Path, is_new: bool) -> None:
        if self._is_precious(path := path.resolve()):
            is_moved = os.access(path, os.W_OK) and os.access(path.parent, os.W_OK)
            self._keep(path, is_rewritten=not is_moved)
            if is_moved:  # the script gets a new file, since a kept link would change with the old one
                path.unlink()
                if not is_new:
                    shutil.copy(self._kept[os.getpid()].copies[path], path)

    def _will_remove(self, path: Path) -> None:
        for file in self._precious_in(_in_real_folder(path)):
            self._keep(file, is_rewritten=False)

    def _will_move(self, path: Path, target: Path) -> None:
        for file in self._precious_in(path := _in_real_folder(path)):
            self._keep(file, is_rewritten=False, moved_to=_in_real_folder(target) / file.relative_to(path))

    def _will_run(self, command: Any) -> None:
        """Follow ``mv`` and ``cp`` too. A real job does not, since it may stage a dataset at each start."""
        super()._will_run(command)
        for is_move, source, path in _transfers(command):
            if is_move:
                self._will_remove(path)
                self._will_move(source, path)
            else:
                for file in (source, *source.rglob("*")):
                    self._will_write(path / file.relative_to(source), is_new=True)

    def _precious_in(self, path: Path) -> list[Path]:
        if path.is_symlink() or not path.is_dir():
            return [path] if self._is_precious(path) else []
        self._had_weights(path.parent)  # a file there may name the newest checkpoint, and be replaced next
        files = [file for file in path.rglob("*") if self._is_earlier(file)]
        return files if any(map(_is_weights, files)) and not is_compilers_call() else []

    def _is_earlier(self, path: Path) -> bool:
        if path.is_relative_to(self._folder) or path.parts[1:2] in (("proc",), ("sys",)):
            return False
        return (path.is_symlink() or path.is_file()) and path.lstat().st_mtime < self._started_unix_s

    def _is_precious(self, path: Path) -> bool:
        if not self._is_earlier(path) or is_compilers_call():
            return False
        is_beside_weights = self._had_weights(path.parent)
        if path.is_symlink() or _is_weights(path):
            return True
        if not is_beside_weights or GROWING.search(path.name):
            return False
        return path.parent != self._home or bool(DESCRIBES_WEIGHTS.search(path.name)) or self._renews_cache()

    def _renews_cache(self) -> bool:
        """Return whether the script has replaced tensors in the working folder before its first step. A file
        that follows may say that they are up to date, which would be false once they are put back."""
        kept = self._kept.get(os.getpid())
        return bool(kept and not self._has_stepped() and any(one.parent == self._home for one in kept.copies))

    def _holds_weights(self, folder: Path) -> bool:
        """Return whether an earlier file or folder in ``folder`` is named like weights."""
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            named = (entry for entry in entries if _is_named_like_weights(entry.name))
            return any(entry.stat(follow_symlinks=False).st_mtime < self._started_unix_s for entry in named)
        return False

    def _keep(self, path: Path, is_rewritten: bool, moved_to: Path | str = "") -> None:
        kept = self._kept.get(os.getpid())
        if kept is None or path in kept.copies:
            kept = self._kept[os.getpid()] = KeptFiles(self._home)
        try:
            kept.keep(path, is_rewritten)
            with _list_in(self._folder).open("a") as listed:
                listed.write(
                    json.dumps([str(path), str(kept.copies[path]), str(moved_to), file_time()]) + "\n"
                )
        except OSError as error:
            if os.path.lexists(path):  # or else another rank has kept it
                raise RuntimeError(
                    f"the script would replace or delete {path}, and the dry run cannot keep a copy "
                    f"({error}): give the script an empty output folder"
                ) from None


class PutBack(NamedTuple):
    """Lines for the verdict."""

    notes: list[str]
    problems: list[str]


def put_back(folder: Path) -> PutBack:
    """Put back what this host has kept for the dry run in ``folder``."""
    try:  # a launcher and nodes may share a host
        listed = _list_in(folder).rename(folder / f"kept.{os.getpid()}")
    except FileNotFoundError:
        return PutBack([], [])
    entries = list(map(json.loads, listed.read_text().splitlines()))
    folders = {os.path.dirname(copy) for _, copy, *_ in entries}
    moved_to: dict[str, str] = {}  # the first path of each file that the script has moved, by its new one
    restored: dict[str, None] = {}
    said = PutBack([], [])
    for path, _, target, _ in entries:
        if target:
            moved_to[target] = moved_to.get(path, path)
    remade = {home for path, *_ in entries if not os.path.isdir(home := os.path.dirname(path))}
    settled = set[str]()  # what the script puts there afterwards is not the user's, whatever its time says
    for path, copy, target, kept_unix_s in entries:
        try:
            if path not in settled and os.path.lexists(copy):
                settled.add(path)
                if not (os.path.lexists(path) and os.path.samestat(os.lstat(path), os.lstat(copy))):
                    _restore(Path(copy), Path(path), kept_unix_s)
                    restored[path] = None
        except OSError as error:
            folders.discard(os.path.dirname(copy))
            said.problems.append(f"{path} cannot be put back ({error.strerror}), and is kept as {copy}")
        settled.add(target)
    for target, path in moved_to.items():
        with contextlib.suppress(OSError):  # or each dry run would leave another name for the same weights
            if path in restored and target not in restored and _is_same_version(path, target):
                os.unlink(target)
                if os.path.dirname(path) in remade:  # the script has moved the whole folder
                    os.rmdir(os.path.dirname(target))
    for done in folders:
        shutil.rmtree(done, ignore_errors=True)
    listed.unlink()
    if names := some([os.path.relpath(path) for path in restored]):
        said.notes.append(f"The script replaced or deleted earlier files, which were put back: {names}")
    return said


def left_behind() -> list[str]:
    """Return a line for each folder of copies in the working folder, which a killed dry run has left, or
    another host is yet to put back."""
    return [
        f"{index.parent} has earlier files that are not put back yet; {INDEX} there lists their paths"
        for index in Path().glob(f".fthsdp-kept-*/{INDEX}")
    ]


def _restore(copy: Path, path: Path, kept_unix_s: float) -> None:
    """Move ``copy`` to ``path``. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # a copy from another file system would follow a new link
    shutil.move(copy, path)
    # A dry run beside this one may have kept our placeholder, and would put that back.
    for other in copy.parent.parent.glob(f".fthsdp-kept-*/*-{glob.escape(path.name)}"):
        with contextlib.suppress(OSError):
            is_listed = os.fsencode(f"{other.name}\t{path}\n") in other.with_name(INDEX).read_bytes()
            written_s = other.lstat().st_mtime
            if is_listed and written_s >= kept_unix_s and written_s > path.lstat().st_mtime:
                other.unlink()


def _is_same_version(path: str, other: str) -> bool:
    return len({(found.st_size, found.st_mtime_ns) for found in map(os.lstat, (path, other))}) == 1


def _in_real_folder(path: Path) -> Path:
    return path.parent.resolve() / path.name


def _list_in(folder: Path) -> Path:
    return folder / f"kept-{socket.gethostname()}.jsonl"


def _is_named_like_weights(name: str) -> bool:
    return bool(CHECKPOINT.search(name) or OTHER_WEIGHTS.search(name)) and not LOG_FILE.search(name)


def _is_weights(path: Path) -> bool:
    if _is_named_like_weights(path.name):
        return True
    with contextlib.suppress(OSError), path.open("rb") as file:
        return bool(TENSOR_FILE.match(file.read(16)))
    return False


def _transfers(command: Any) -> Iterator[tuple[bool, Path, Path]]:
    """Yield whether ``command`` moves or copies, from where, and to where."""
    is_line = isinstance(command, str | bytes | os.PathLike)
    line = " ".join(map(os.fsdecode, [command] if is_line else command))
    for program, words in TRANSFERS.findall(line):
        *sources, last = [word for word in shlex.split(words) if not word.startswith("-")]
        target = Path(os.path.expanduser(os.path.expandvars(last))).absolute()
        for source in named_in(shlex.join(sources)):
            yield program == "mv", source, target / source.name if target.is_dir() else target
