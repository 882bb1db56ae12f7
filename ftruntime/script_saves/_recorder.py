"""Records which files a rank's script begins and finishes when it saves, for ``_newest.py``.

A *save* is what the ranks write between two optimizer steps. A thread's files belong to the step at which the
optimizer's state was last taken. Each process has its own file of records, since appends of several hosts
would overwrite each other on NFS.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from ftruntime.step_count import StepCounter

from ._names import CHECKPOINT, LOG_FILE, has_optimizer

VARIABLE: Final = "FTHSDP_SAVE_RECORDS"
EVENTS: Final = frozenset(("open", "os.rename", "os.remove", "os.truncate"))
UNRELATED: Final = re.compile(
    r"^/(dev/(?!shm/.*/)|proc/|sys/)|/(__pycache__|\.triton|torchinductor\w*|wandb)/"
)
TEXT: Final = re.compile(r"\.(json|md|yml|toml|jinja)$")
AWAITED_SAVES: Final = 2  # the threads of a pool never end, so older saves are no longer awaited


class Record(NamedTuple):
    """One event of a process, at its optimizer ``step`` and the Unix time ``at``.

    event  meaning
    -----  ---------------------------------------------------------------------------------------------
    begin  the script begins ``path``, the process's file ``number``, for the save of step ``save``
    whole  that file is closed, with ``size`` bytes, or -1 if another rank has moved it already
    move   it renames ``source`` to ``path``, or deletes it if ``path`` is empty
    done   it has trained on after the save of step ``save``
    exit   it ends without an exception

    is_binary:      the file may hold tensors, unlike a JSON file beside them
    has_optimizer:  in ``begin``, the optimizer's state was taken for the save; in ``whole``, the file has it
    is_enough:      the file holds the weights and all else that the script has gathered
    least_bytes:    the least that can hold a rank's part of the weights
    """

    event: str
    step: int
    at: float
    ranks: int
    save: int = 0
    number: int = 0
    path: str = ""
    source: str = ""
    size: int = -1
    is_binary: bool = False
    has_optimizer: bool = False
    is_enough: bool = False
    least_bytes: int = 0


class _File(NamedTuple):
    save: int
    number: int
    is_binary: bool
    has_optimizer: bool = False
    is_enough: bool = False


class SaveRecorder:
    """Writes the records of this process into ``folder``. ``counter`` counts its optimizer steps."""

    def __init__(self, folder: Path, counter: StepCounter) -> None:
        self._folder = folder
        self._counter = counter
        self._name = f"{os.environ['FTHSDP_LIFE']}-{os.environ['RANK']}"
        self._ranks = int(os.environ["WORLD_SIZE"])
        self._numbers = itertools.count()
        self._pid = os.getpid()
        self._taken_step = 0  # at which the optimizer's state was last taken
        self._buffered = (0, False)  # the last step at which torch.save wrote to memory, and ``is_enough``
        self._has_warned = False
        self.forget()
        self._write("start")  # NFS may show a new file to the launcher only after a minute

    def forget(self) -> None:
        """Forget the saves under way, as a forked child must."""
        self._lock = threading.RLock()
        self._inside = threading.local()  # the recorder opens files too
        self._open: dict[Path, _File] = {}
        self._paths: dict[Path, int] = {}  # of the awaited saves
        self._writers: dict[int, set[threading.Thread]] = {}  # the background threads of each awaited save

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Take in one of Python's audit events."""
        if event not in EVENTS or getattr(self._inside, "is_set", False) or not self._counter.count.step:
            return
        if event == "open" and not (arguments[2] & (os.O_TRUNC | os.O_CREAT) and ~arguments[2] & os.O_APPEND):
            return
        with self._recording():
            path = _absolute(arguments[event == "os.rename"])
            if path is None:
                return
            if event == "os.rename":
                self._renamed(_absolute(arguments[0]), path)
            elif event == "os.remove":
                if self._paths.get(path) == self._save():  # a temporary file
                    self._open.pop(path, None)
                    self._write("move", source=str(path))
            elif not path.is_dir() and (file := self._begin(path)) is not None:
                self._open[path] = file

    def native_save(self, save: Callable[[Any], object], content: Any, target: Any, is_torch: bool) -> object:
        """Call ``save``, which writes ``content`` to the path or file that it is given, for ``target``."""
        if not self._counter.count.step or getattr(self._inside, "is_set", False):
            return save(target)
        is_path = isinstance(target, str | os.PathLike)
        path = _absolute(target if is_path else getattr(target, "name", None))
        is_enough = is_torch and self._is_enough(content)
        if path is None:
            if is_enough:
                self._buffered = self._save(), True
            return save(target)
        # A kill must not destroy the only checkpoint of a script that overwrites it.
        overwrites = is_path and is_torch and path.is_file() and not path.is_symlink()
        is_safe = overwrites and os.access(path, os.W_OK) and os.access(path.parent, os.W_OK)
        written = path.with_name(f".{path.name}.{self._name.partition('-')[2]}.partial") if is_safe else path
        file = None
        with self._recording():
            file = (None if is_path else self._open.get(path)) or self._begin(written, has_tensors=True)
            self._open.pop(path, None)  # so it is never taken for whole if ``save`` raises
        self._inside.is_set = True
        try:
            result = save(written if is_safe else target)
            if is_safe:
                shutil.copymode(path, written)
                written.replace(path)
        except BaseException:
            if is_safe:
                written.unlink(missing_ok=True)
            raise
        finally:
            self._inside.is_set = False
        with self._recording():
            if file is not None:
                file = file._replace(has_optimizer=has_optimizer(content), is_enough=is_enough)
                if is_safe:
                    self._write("move", source=str(written), path=str(path))
                    self._paths[path] = file.save
                if not is_path:  # the script may add to it
                    self._open[path] = file
                if is_path or is_enough:
                    getattr(target, "flush", str)()
                    self._whole(path, file)
        return result

    def noted(self) -> None:
        """Take in a change of the counter."""
        count = self._counter.count
        if count.is_saving:
            self._taken_step = count.step
        if not self._writers or getattr(self._inside, "is_set", False):
            return
        # Another thread counts compiled steps, up to a second late, and so perhaps during a save.
        last_step = count.step - (threading.current_thread() is not threading.main_thread())
        with self._recording():
            if passed := [save for save in self._writers if save < last_step]:
                self._note_closed()
            for save in passed:
                is_open = any(file.save == save and file.is_binary for file in self._open.values())
                if not (is_open or any(thread.is_alive() for thread in self._writers[save])):
                    self._write("done", save=save)
                    self._drop(save)

    def exiting(self) -> None:
        if self._counter.count.step and not hasattr(sys, "last_value") and os.getpid() == self._pid:
            with self._recording():
                self._note_closed()
                self._write("exit")

    @contextlib.contextmanager
    def _recording(self) -> Iterator[None]:
        self._inside.is_set = True
        try:
            with self._lock, contextlib.suppress(OSError, ValueError):  # the script's own call will raise it
                yield
        finally:
            self._inside.is_set = False

    def _is_in_background(self) -> bool:
        return threading.current_thread() is not threading.main_thread()

    def _save(self) -> int:
        return (self._is_in_background() and self._taken_step) or self._counter.count.step

    def _begin(self, path: Path, has_tensors: bool = False) -> _File | None:
        """Record that the script begins to write ``path``, unless that is no part of a checkpoint."""
        save = self._save()
        is_taken = save == self._taken_step
        is_named = bool(CHECKPOINT.search(path.name)) or (is_taken and os.getpid() == self._pid)
        is_binary = has_tensors or (is_named and not TEXT.search(path.name))
        if UNRELATED.search(str(path)) or (LOG_FILE.search(path.name) and not has_tensors):
            return None
        if not (is_binary or save in self._writers):
            return None
        self._note_closed()
        writers = self._writers.setdefault(save, set())
        if self._is_in_background() and is_binary:
            writers.add(threading.current_thread())
        for older in sorted(self._writers)[:-AWAITED_SAVES]:
            self._drop(older)
        self._paths[path] = save
        is_enough = is_binary and self._buffered == (save, True)
        file = _File(save, next(self._numbers), is_binary, is_enough=is_enough)
        facts = {"is_binary": is_binary, "has_optimizer": is_taken, "least_bytes": self._least_bytes()}
        self._write("begin", save=save, number=file.number, path=str(path), **facts)
        return file

    def _renamed(self, source: Path | None, path: Path) -> None:
        if source is None or UNRELATED.search(str(path)):
            return
        self._note_closed()
        if source in self._paths:
            self._paths[path] = self._paths.pop(source)
            if source in self._open:
                self._open[path] = self._open.pop(source)
        elif LOG_FILE.search(path.name) or TEXT.search(path.name):
            return
        elif source.is_file() and not source.is_symlink() and not CHECKPOINT.search(source.name):
            # Native code may have written it. The audit event comes before the rename.
            if CHECKPOINT.search(path.name) and (file := self._begin(path)) is not None:
                self._whole(source, file)
            return
        self._write("move", source=str(source), path=str(path))

    def _note_closed(self) -> None:
        """Record as whole the files that this process has closed. A thread's may be yet to be opened."""
        if not self._open:
            return
        still_open = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
        for path in [path for path in self._open if os.path.realpath(path) not in still_open]:
            if not self._writers.get(self._open[path].save) or (path.exists() and path.stat().st_size):
                self._whole(path, self._open.pop(path))

    def _whole(self, path: Path, file: _File) -> None:
        self._write("whole", size=path.stat().st_size if path.exists() else -1, **file._asdict())

    def _drop(self, save: int) -> None:
        del self._writers[save]
        self._paths = {path: one for path, one in self._paths.items() if one != save}
        self._open = {path: file for path, file in self._open.items() if file.save != save}

    def _is_enough(self, content: Any) -> bool:
        """Return whether ``content`` gathers the weights with more, and lacks no optimizer that was taken."""
        torch = sys.modules["torch"]
        parts = content.values() if isinstance(content, dict) else content
        has_weights = isinstance(content, dict | list | tuple) and any(
            isinstance(part, torch.nn.Module)
            or (isinstance(part, dict) and any(map(torch.is_tensor, part.values())))
            for part in parts
        )
        return has_weights and (has_optimizer(content) or self._save() != self._taken_step)

    def _least_bytes(self) -> int:
        """Half of the trained weights in 16 bits: shards may be uneven, and a file may hold only a part."""
        optimizers = list(self._counter.optimizers)
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        weights = sum(one.numel() for group in groups for one in group["params"] if one.requires_grad)
        return int(weights) // self._ranks

    def _write(self, event: str, **fields: Any) -> None:
        record = Record(event, self._counter.count.step, time.time(), self._ranks, **fields)
        try:  # NFS sends a file's changes when it is closed
            with open(self._folder / f"{self._name}-{os.getpid()}.jsonl", "a", encoding="utf-8") as file:
                file.write(json.dumps(record) + "\n")
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                print(f"--resume may miss this rank's checkpoints: {error}", file=sys.stderr)


def _absolute(path: Any) -> Path | None:
    """Return the absolute path, or None for a descriptor or a buffer."""
    return Path(os.path.abspath(os.fsdecode(path))) if isinstance(path, str | bytes | os.PathLike) else None
