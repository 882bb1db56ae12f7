"""Observes the files that a job reads and writes, and injects faults of the disk.

Python's audit events report what Python code does. ``torch.save`` and safetensors open their files in native
code, so they are wrapped.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import os
import pickle
import re
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import torch

from ftruntime.plain_script.names import CHECKPOINT, LOG_FILE
from ftruntime.plain_script.names import has_optimizer as _has_optimizer
from ftruntime.system.after_import import when_imported

from ..records import SAVED, SAVING, Exported, Read, Wrote
from .copies import is_readable
from .injector import Injector
from .own_errors import guarded
from .recorder import Recorder
from .saving import Saves
from .tensors import combined, summarise, tensors_in
from .training import TrainingProbe, wrap

WEIGHT_SUFFIXES: Final = ("pt", "pth", "safetensors")
PACKED_TYPES: Final = (torch.int8, torch.uint8, torch.int32)  # in which quantised weights are stored
EXPORT: Final = re.compile(r"\.(onnx|gguf|pt2)$|(model|weight|final|export).*\.(bin|np[yz]|pkl)$")
LIBRARY_CACHE: Final = re.compile(r"/(\.triton|\.cache/(huggingface|torch|fthsdp))/")
REMOVALS: Final = ("os.remove", "os.rmdir", "shutil.rmtree")
LINKS: Final = ("os.symlink", "os.link")
EVENTS: Final = frozenset(("open", "os.rename", "os.mkdir", *LINKS, *REMOVALS))
WRITING: Final = os.O_WRONLY | os.O_RDWR


class FileProbe:
    """Hooks a job's file operations, so that faults can be injected at ``checkpoint.save``,
    ``checkpoint.saved`` and ``restore.begin``."""

    def __init__(self, recorder: Recorder, injector: Injector, training: TrainingProbe) -> None:
        self._recorder = recorder
        self._injector = injector
        self._training = training
        self._saves = Saves(recorder, training)
        self._busy = threading.local()
        self._home = Path.home()  # the scratch folder's

    def install(self) -> None:
        """Hook into Python's file operations, and into those of torch and safetensors."""
        sys.addaudithook(self._audit)
        wrap(torch, "save", self._torch_save)
        wrap(pickle, "dump", self._pickle)
        wrap(os, "_exit", self._saves.leave)
        wrap(torch.optim.Optimizer, "state_dict", self._saves.take_state)
        self._training.on_update = self._saves.note_rested_threads
        atexit.register(self._exit, os.getpid())
        when_imported("safetensors.torch", self._wrap_safetensors)

    def _wrap_safetensors(self) -> None:
        wrap(sys.modules["safetensors.torch"], "serialize_file", self._save_safetensors)

    def _torch_save(self, save: Callable[..., None], /, obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        path = _absolute(f)
        is_named = path is not None
        is_checkpoint = not self._training.managed and _has_optimizer(obj)  # a Trainer writes its own
        if is_checkpoint and not is_named:
            path = _absolute(getattr(f, "name", None))  # of a file that is open already
        if path is not None:
            self._guarded(self._change, path, "write", True, truncates=is_named, has_optimizer=is_checkpoint)
        # A distributed checkpoint saves its tensors one by one into an open file.
        target = path or (None if isinstance(obj, torch.Tensor) else _absolute(getattr(f, "name", None)))
        if target and not is_checkpoint and (matrices := _matrices(obj)) != []:
            self._export(target, matrices if is_named else None)  # an open file may get further content
        save(obj, f, *args, **kwargs)
        if path is not None:
            self._saved()

    def _pickle(self, dump: Callable[..., None], /, obj: Any, file: Any, *args: Any, **kwargs: Any) -> None:
        self._torch_save(dump, obj, file, *args, **kwargs)

    def _save_safetensors(
        self, save: Callable[..., None], /, data: Any, filename: Any, **kwargs: Any
    ) -> None:
        path = Path(os.path.abspath(filename))
        self._guarded(self._change, path, "write", is_checkpoint=True)
        # A library may have imported ``save_file`` before any probe, and here the tensors are already raw.
        library = sys.modules["safetensors.torch"]
        matrices = None
        with contextlib.suppress(Exception):  # it cannot load every type that it can save
            matrices = _matrices(library.load(library.serialize(data)))
        self._export(path, matrices)
        save(data, filename, **kwargs)
        self._saved()

    def _export(self, path: Path, matrices: list[torch.Tensor] | None) -> None:
        """Record that the script exports the weights ``matrices``; None if they cannot be inspected."""
        managed = self._training.managed
        is_trainers = managed and threading.current_thread() is not threading.main_thread()
        if matrices == [] or is_trainers or LIBRARY_CACHE.search(str(path)):
            return
        record = Exported(path=str(path), step=self._training.step if managed else 0)
        if matrices and all(map(_is_plain, matrices)):
            record.weights = combined(list(map(summarise, matrices)))
        self._recorder.write(record)

    def _saved(self) -> None:
        if not self._training.managed and (step := self._saves.moment()[1]) >= 0:
            self._injector.reached(SAVED, step)

    def _exit(self, pid: int) -> None:
        """Treat process exit as a last file operation, so that a job can be killed after all its writes."""
        if self._training.managed or self._training.index < 0 or os.getpid() != pid:
            return
        if self._recorder.address()[1] == 0:
            self._injector.reached(SAVING, self._training.step, self._saves.count_operation("exit"))

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event in EVENTS:
            self._guarded(self._file_event, event, args)

    def _guarded(self, act: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Call the file hook ``act``, unless this thread is already inside one, which would recurse."""
        if not getattr(self._busy, "now", False):
            self._busy.now = True
            try:
                guarded(act)(*args, **kwargs)
            finally:
                self._busy.now = False

    def _file_event(self, event: str, args: tuple[Any, ...]) -> None:
        path = _absolute(args[1] if event in LINKS else args[0])
        relative_to_descriptor = event != "open" and args[-1] not in (-1, None)
        if path is None or relative_to_descriptor:
            return
        if event == "open" and os.path.isdir(path):
            return  # ``tempfile`` opens its folder, with an opener that makes the file.
        if event == "open" and args[2] & WRITING:
            self._change(path, "write", self._is_checkpoint(path), truncates=bool(args[2] & os.O_TRUNC))
            if self._is_named_like_weights(path):
                self._export(path, None)
        elif event == "open":
            if self._is_checkpoint(path) and path.is_file():
                self._reading(path)
        elif event == "os.rename" and (target := _absolute(args[1])) is not None:
            moves_checkpoint = any(file.is_relative_to(path) for file in self._saves.paths.copy())
            # This comes first, so that weights which another process recorded for ``path`` replace it.
            if not moves_checkpoint and self._is_named_like_weights(target):
                self._export(target, None)
            self._change(target, "rename to", moves_checkpoint or self._is_checkpoint(target), source=path)
        elif path.exists() == (event in REMOVALS):
            self._change(path, "remove" if event in REMOVALS else "create", is_checkpoint=False)

    def _name_in_job(self, path: Path) -> str:
        """Return the relative path of a file in the job's own folders, or ""."""
        if folder := os.environ.get("FTHSDP_CHECKPOINTS"):
            roots = [Path(folder)]
        else:
            roots = [Path(self._recorder.settings.work), self._home]
        inside = (str(path.relative_to(root)) for root in roots if path.is_relative_to(root))
        is_own = "__pycache__" not in path.parts and not LIBRARY_CACHE.search(str(path))
        return next(inside, "") if is_own else ""

    def _is_checkpoint(self, path: Path) -> bool:
        name = self._name_in_job(path)
        if "FTHSDP_CHECKPOINTS" in os.environ:
            return bool(name)
        return bool(CHECKPOINT.search(name)) and not LOG_FILE.search(name)

    def _is_named_like_weights(self, path: Path) -> bool:
        name = self._name_in_job(path) or path.name
        return path.suffix.removeprefix(".") in WEIGHT_SUFFIXES or bool(EXPORT.search(name))

    def _reading(self, path: Path) -> None:
        training = self._training
        if not training.managed and training.index < self._recorder.settings.warm_up:
            self._recorder.write(Read(path=str(path)))
            if self._recorder.struck_before:
                self._injector.reached("restore.begin", 0)
        training.has_loaded = True
        if self._injector.active("checkpoint_unreadable"):
            raise OSError(errno.EIO, f"{os.strerror(errno.EIO)} (injected)", str(path))

    def _change(
        self,
        path: Path,
        verb: str,
        is_checkpoint: bool,
        *,
        truncates: bool = False,
        has_optimizer: bool = False,
        source: Path | None = None,
    ) -> None:
        """Record that the job is about to change ``path``, and inject the faults that are due. A save may
        also write markers, make links and remove files, so those count as operations too."""
        name = self._name_in_job(path)
        if is_checkpoint or (name and self._training.managed and verb == "create"):
            self._saves.begin_file(path)
        step = self._saves.moment()[1]
        counts = is_checkpoint or (name and (self._training.managed or self._saves.is_writer()))
        if step >= 0 and counts:
            number = self._saves.count_operation(f"{verb} {name or path.name}")
            for operation in (0, number) if is_checkpoint else (number,):
                # A fault strikes as if the file had just been opened: what it held before is gone.
                if truncates and path.parent.is_dir() and any(self._injector.due(SAVING, step, operation)):
                    path.write_bytes(b"")
                self._injector.reached(SAVING, step, operation)
        if not is_checkpoint:
            if EXPORT.search(name) and not self._training.managed:
                self._recorder.write(Wrote(path=str(path), index=-1))  # it belongs to no save
            return
        if self._injector.active("disk_full"):
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} (injected)", str(path))
        if not (self._training.managed and name):  # of a Trainer, only the script's own exports
            self._saves.record_file(path, source, has_optimizer)
        for fault in self._injector.active("disk_slow"):
            time.sleep(fault.seconds)


def _matrices(content: Any) -> list[torch.Tensor] | None:
    """Return the floating-point tensors with two or more dimensions in ``content``. Vectors are skipped
    because they may be logged losses.

    Return None if ``content`` holds only quantised matrices. These cannot be compared within any tolerance,
    since a tiny difference before quantisation can change an element by a whole unit.
    """
    matrices = [each for each in tensors_in(content, with_models=True) if each.ndim > 1]
    floating = [each for each in matrices if each.is_floating_point()]
    if not floating and any(each.is_quantized or each.dtype in PACKED_TYPES for each in matrices):
        return None
    return floating


def _is_plain(tensor: torch.Tensor) -> bool:
    is_dense = tensor.layout is torch.strided and not tensor.is_nested
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and is_dense and is_readable(tensor)


def _absolute(path: Any) -> Path | None:
    """Return the absolute path, or None for a descriptor or an open file."""
    named = isinstance(path, str | bytes | os.PathLike)
    return Path(os.path.abspath(os.fsdecode(path))) if named else None
