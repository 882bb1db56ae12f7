"""Records which files a rank's script begins and finishes when it saves, for ``saves.py``.

A *save* is what the ranks write between two optimizer steps. A thread's files belong to the step at which the
optimizer's state was last taken. Each process has its own file of records, since appends of several hosts
would overwrite each other on NFS. Before its first step a script has nothing new to save, so those files are
recorded only once it has opened the checkpoint that it was given, which they may replace.
"""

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

from ftruntime.health.step_count import StepCounter

from .names import CHECKPOINT, LOG_FILE, has_optimizer, kind_of_file, may_have_weights

VARIABLE: Final = "FTHSDP_SAVE_RECORDS"
FORMAT: Final = 2  # it stands in the name of each file of records, from format 2 on
EVENTS: Final = frozenset(("open", "os.rename", "os.remove", "os.truncate"))
UNRELATED: Final = re.compile(
    r"^/(dev/(?!shm/.*/)|proc/|sys/)|/(__pycache__|\.triton|torchinductor\w*|wandb|\.fthsdp-kept-\w+)/"
)
TEXT: Final = re.compile(r"\.(json|md|yml|toml|jinja)$")
NO_WEIGHTS: Final = 1 << 62
AWAITED_SAVES: Final = 2  # the threads of a pool never end, so older saves are no longer awaited
OPEN_S: Final = 1.0  # a file that another thread has begun so long ago is no longer about to be opened


class Record(NamedTuple):
    """One event of a process, at the Unix time ``at``. The process knows a save by its ``step``, which grows
    from 0 whatever optimizer steps. All ranks know it by ``save``, the optimizer's own count.

    event  meaning
    -----  ---------------------------------------------------------------------------------------------
    begin  the script begins ``path``, the process's file ``number``; ``size`` is that of a file there
    whole  that file is closed, with ``size`` bytes, or -1 if another rank has moved it already
    move   it renames ``source`` to ``path``, or deletes it if ``path`` is empty
    done   it has trained on after the save
    exit   it ends without an exception

    is_binary:      the file may hold tensors, unlike a JSON file beside them
    has_optimizer:  in ``begin``, the optimizer's state was taken for the save; in ``whole``, the file has it
    is_enough:      the file holds the weights and all else that the script has gathered
    least_bytes:    the least that can hold a rank's part of the weights; ``NO_WEIGHTS`` if the file has none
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


class Resumed(NamedTuple):
    """Tells the ranks of the checkpoint that their start is given. ``names`` are the kinds of the names of
    the files that the script has saved."""

    updates: int
    has_optimizer: bool
    names: list[str]

    def knows(self, path: Path) -> bool:
        """Return whether ``path`` has one of the names, or a draft's name that is made of one."""
        kind = kind_of_file(path.name)
        return any(name in kind for name in self.names) and path.suffix not in (".py", ".pyc")


def note_resumed(folder: Path, resumed: Resumed | None) -> None:
    """Leave ``resumed`` for the next start. Raises OSError."""
    (folder / "resumed").write_text(json.dumps(resumed))  # in place, since NFS may hide a new file


def read_resumed(folder: Path) -> Resumed | None:
    with contextlib.suppress(OSError, ValueError, TypeError):
        return Resumed(*json.loads((folder / "resumed").read_bytes()))
    return None


class _Save(NamedTuple):
    step: int
    updates: int


class _File(NamedTuple):
    save: _Save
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
        self._resumed = resumed = read_resumed(folder)
        self._has_loaded = False  # what it writes before that, such as its initial weights, is no checkpoint
        self._unrecorded: set[Path | None] = set()  # such saves: it reads them to copy them, and not to load
        self._count = 0  # the counter's
        self._now = _Save(0, resumed.updates if resumed else 0)
        # The last for which the optimizer's state was taken. Before the first step, no hook shows that.
        self._taken = self._now if resumed and resumed.has_optimizer else None
        # The last for which torch.save wrote to memory what ``is_enough``.
        self._buffered: _Save | None = None
        self._begun_s = 0.0  # when the last file was
        self._has_warned = False
        self.forget()
        self._write("start")  # NFS may show a new file to the launcher only after a minute

    def forget(self) -> None:
        """Forget the saves under way, as a forked child must."""
        self._lock = threading.RLock()
        self._inside = threading.local()  # the recorder opens files too
        self._open: dict[Path, _File] = {}
        self._paths: dict[Path, _Save] = {}  # of the awaited saves
        self._writers: dict[_Save, set[threading.Thread]] = {}  # background threads of each awaited save

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Take in one of Python's audit events."""
        if event == "open" and not arguments[2] & os.O_WRONLY:
            self._will_read(arguments[0])
        if event not in EVENTS or not self._is_recording():
            return
        if event == "open" and not (arguments[2] & (os.O_TRUNC | os.O_CREAT) and ~arguments[2] & os.O_APPEND):
            return
        with self._recording():
            if (path := path_in(event, arguments)) is None:
                return
            if event == "os.rename":
                self._renamed(_absolute(arguments[0], arguments[2]), path)
            elif event == "os.remove":
                self._note_closed()  # it may be the old checkpoint, which the script no longer needs
                # A descriptor shows its folder without the links by which the script has named it.
                path = next((one for one in self._paths if one.resolve() == path), path)
                if self._paths.get(path) == self._save():  # a temporary file
                    self._open.pop(path, None)
                    self._write("move", source=str(path))
            elif not path.is_dir() and (file := self._begin(path)) is not None:
                self._open[path] = file

    def native_save(self, save: Callable[[Any], object], content: Any, target: Any, is_torch: bool) -> object:
        """Call ``save``, which writes ``content`` to the path or file that it is given, for ``target``."""
        is_path = isinstance(target, str | os.PathLike)
        path = _absolute(target if is_path else getattr(target, "name", None))
        if not self._is_recording():
            self._unrecorded.add(path)
            return save(target)
        is_enough = is_torch and self._is_enough(content)
        if path is None:
            if is_enough:
                self._buffered = self._save()
            return save(target)
        # A kill must not destroy the only checkpoint of a script that overwrites it.
        overwrites = is_path and is_torch and path.is_file() and not path.is_symlink()
        is_safe = overwrites and os.access(path, os.W_OK) and os.access(path.parent, os.W_OK)
        written = path.with_name(f".{path.name}.{self._name.partition('-')[2]}.partial") if is_safe else path
        file = None
        with self._recording():
            file = (None if is_path else self._open.get(path)) or self._begin(
                written, has_tensors=True, has_weights=self._may_have_weights(content)
            )
            self._open.pop(path, None)  # so it is never taken for whole if ``save`` raises
        self._inside.is_set = True
        try:
            result = save(written if is_safe else target)
            if file is not None:
                file = file._replace(has_optimizer=has_optimizer(content), is_enough=is_enough)
                with self._lock, contextlib.suppress(OSError, ValueError):
                    self._saved(file, written, path, None if is_path else target)
            if is_safe:
                shutil.copymode(path, written)
                written.replace(path)
        except BaseException:
            if is_safe:
                written.unlink(missing_ok=True)
            raise
        finally:
            self._inside.is_set = False
        return result

    def _saved(self, file: _File, written: Path, path: Path, opened: Any) -> None:
        """Record that ``file`` is ``written``, and about to be renamed to ``path`` if that differs."""
        if opened is not None:  # the script may add to it
            self._open[path] = file
        if opened is None or file.is_enough:
            getattr(opened, "flush", str)()
            self._whole(written, file)
        if written != path:
            self._write("move", source=str(written), path=str(path))
            self._paths[path] = file.save

    def noted(self) -> None:
        """Take in a change of the counter."""
        count = self._counter.count
        if count.step != self._count:  # optimizers that step together have one count, and share their saves
            self._count, self._now = count.step, _Save(self._now.step + 1, count.step)
        if count.is_saving:
            self._taken = self._now
        if not self._writers or getattr(self._inside, "is_set", False):
            return
        # Another thread counts compiled steps, up to a second late, and so perhaps during a save.
        last_step = self._now.step - self._is_in_background()
        with self._recording():
            passed = [save for save in self._writers if save.step < last_step]
            if passed or time.monotonic() > self._begun_s + OPEN_S:  # an evaluation may follow for minutes
                self._note_closed()
            for save in passed:
                is_open = any(file.save == save and file.is_binary for file in self._open.values())
                if not (is_open or any(thread.is_alive() for thread in self._writers[save])):
                    self._write("done", save)
                    self._drop(save)

    def exiting(self) -> None:
        if self._is_recording() and not hasattr(sys, "last_value") and os.getpid() == self._pid:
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

    def _will_read(self, target: Any) -> None:
        """Note whether the script loads its checkpoint. That matters only before its first step."""
        if self._resumed and not (self._has_loaded or self._now.step) and os.getpid() == self._pid:
            path = _absolute(target)
            self._has_loaded = path is not None and path not in self._unrecorded and self._resumed.knows(path)

    def _is_recording(self) -> bool:
        count = self._counter.count
        if getattr(self._inside, "is_set", False) or count.has_trainer:
            return False
        return bool(count.step or (self._has_loaded and os.getpid() == self._pid))  # no worker of a loader

    def _is_saved_again(self, path: Path) -> bool:
        return not self._save().step and self._resumed is not None and self._resumed.knows(path)

    def _is_in_background(self) -> bool:
        return threading.current_thread() is not threading.main_thread()

    def _save(self) -> _Save:
        taken = self._taken
        # An optimizer whose step is compiled is not listed, and no later taking of its state would be seen.
        if taken and self._is_in_background() and (taken.step or self._counter.optimizers):
            return taken
        return self._now

    def _begin(self, path: Path, has_tensors: bool = False, has_weights: bool = True) -> _File | None:
        """Record that the script begins to write ``path``, unless that is no part of a checkpoint."""
        save = self._save()
        is_taken = save == self._taken
        may_belong = bool(save.step) or self._is_saved_again(path)  # a start may unpack a whole dataset
        is_named = CHECKPOINT.search(path.name) or (may_belong and is_taken and os.getpid() == self._pid)
        is_binary = has_tensors or bool(is_named and not TEXT.search(path.name))
        if UNRELATED.search(str(path)) or (LOG_FILE.search(path.name) and not has_tensors):
            return None
        if not (is_binary or (may_belong and save in self._writers)):
            return None
        self._note_closed()
        writers = self._writers.setdefault(save, set())
        if self._is_in_background() and is_binary:
            writers.add(threading.current_thread())
        for older in sorted(self._writers)[:-AWAITED_SAVES]:
            self._drop(older)
        self._paths[path], self._begun_s = save, time.monotonic()
        is_enough = is_binary and self._buffered == save
        file = _File(save, next(self._numbers), is_binary, is_enough=is_enough)
        least_bytes = self._least_bytes() if has_weights else NO_WEIGHTS
        facts = {"is_binary": is_binary, "has_optimizer": is_taken, "least_bytes": least_bytes}
        self._write("begin", save, number=file.number, path=str(path), size=_size(path), **facts)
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
        elif source.is_file() and not source.is_symlink() and _may_be_draft(source):
            # Native code may have written it. The audit event comes before the rename.
            is_named = CHECKPOINT.search(path.name) or self._is_saved_again(path)
            if is_named and (file := self._begin(path)) is not None:
                self._whole(source, file)
            return
        self._write("move", source=str(source), path=str(path))

    def _note_closed(self) -> None:
        """Record as whole the files that this process has closed. A thread's may be yet to be opened."""
        if not self._open:
            return
        written = {path for path in self._open if _size(path) > 0}  # first, since a thread may open one now
        still_open = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
        for path in [path for path in self._open if os.path.realpath(path) not in still_open]:
            if not self._writers.get(self._open[path].save) or path in written:
                self._whole(path, self._open.pop(path))

    def _whole(self, path: Path, file: _File) -> None:
        self._write("whole", size=_size(path), **file._asdict())

    def _drop(self, save: _Save) -> None:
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
        return has_weights and (has_optimizer(content) or self._save() != self._taken)

    def _least_bytes(self) -> int:
        """Half of the trained weights in 16 bits: shards may be uneven, and a file may hold only a part."""
        return int(sum(one.numel() for one in self._trained())) // self._ranks

    def _trained(self) -> set[Any]:
        groups = [group for optimizer in list(self._counter.optimizers) for group in optimizer.param_groups]
        return {one for group in groups for one in group["params"] if one.requires_grad}

    def _may_have_weights(self, content: Any) -> bool:
        largest = max(self._trained(), key=lambda one: one.numel(), default=None)
        return largest is None or may_have_weights(content, largest.shape)

    def _write(self, event: str, save: _Save | None = None, **fields: Any) -> None:
        step, updates = save or self._now
        record = Record(event, step, time.time(), self._ranks, updates, **fields)
        path = self._folder / f"{self._name}-{os.getpid()}.{FORMAT}.jsonl"
        try:  # NFS sends a file's changes when it is closed
            with open(path, "a", encoding="utf-8") as file:
                file.write(json.dumps(record) + "\n")
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                print(f"--resume may miss this rank's checkpoints: {error}", file=sys.stderr)


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else -1


def _may_be_draft(source: Path) -> bool:
    """Return False for what looks like a checkpoint in a rotation. A kept copy that is put back is none."""
    return not CHECKPOINT.search(source.name) or bool(UNRELATED.search(str(source)))


def path_in(event: str, arguments: tuple[Any, ...]) -> Path | None:
    """Return the path that an audit event writes or deletes. ``rmtree`` names it within an open folder."""
    folder = arguments[-1] if event in ("os.rename", "os.remove", "shutil.rmtree") else None
    return _absolute(arguments[event == "os.rename"], folder)


def _absolute(path: Any, folder: int | None = None) -> Path | None:
    """Return the absolute path, or None for a descriptor or a buffer. ``folder`` is a ``dir_fd``."""
    if not isinstance(path, str | bytes | os.PathLike):
        return None
    within = "" if folder is None or folder < 0 else os.readlink(f"/proc/self/fd/{folder}")
    return Path(os.path.abspath(os.path.join(within, os.fsdecode(path))))
