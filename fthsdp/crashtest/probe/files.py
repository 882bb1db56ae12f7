"""Observes the files that a job reads and writes, injects faults of the disk, and protects the user's files.

Python's audit events report what Python code does. ``torch.save`` and safetensors open their files in native
code, so they are wrapped.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import torch

from faultinject import vocabulary as v
from ftruntime.after_import import when_imported

from ..records import Read, Refused, Wrote
from .injector import Injector
from .recorder import Recorder
from .training import TrainingProbe, wrap

CHECKPOINT: Final = re.compile(r"checkpoint|ckpt|\.(pt|pth|safetensors|distcp)$", re.IGNORECASE)
LOG_FILE: Final = re.compile(r"\.(log|txt|csv|jsonl|lock|py|pyc|yaml|png|jpg)$|tfevents")
REMOVALS: Final = ("os.remove", "os.rmdir", "shutil.rmtree")
EVENTS: Final = frozenset(("open", "os.rename", "os.mkdir", *REMOVALS))
WRITING: Final = os.O_WRONLY | os.O_RDWR


class FileProbe:
    """Reports the points ``checkpoint.save``, ``checkpoint.saved`` and ``restore.begin``."""

    def __init__(self, recorder: Recorder, injector: Injector, training: TrainingProbe) -> None:
        self._recorder = recorder
        self._injector = injector
        self._training = training
        self._busy = threading.local()
        self._written: set[Path] = set()  # the files of checkpoints
        self.step: Callable[[], int] = lambda: training.step

    def install(self) -> None:
        sys.addaudithook(self._audit)
        wrap(torch, "save", self._torch_save)
        when_imported("safetensors.torch", self._wrap_safetensors)

    def _wrap_safetensors(self) -> None:
        wrap(sys.modules["safetensors.torch"], "serialize_file", self._save_safetensors)

    def _torch_save(self, save: Callable[..., None], /, obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        path = _absolute(f)
        is_named = path is not None
        if not (is_named or self._training.managed) and _has_optimizer(obj):
            path = _absolute(getattr(f, "name", None))  # of a file that is open already
        if path is not None:
            self._guarded(
                self._writing, path, is_named, is_checkpoint=True, has_optimizer=_has_optimizer(obj)
            )
        save(obj, f, *args, **kwargs)
        if path is not None:
            self._training.reached("checkpoint.saved")

    def _save_safetensors(
        self, save: Callable[..., None], /, data: Any, filename: Any, **kwargs: Any
    ) -> None:
        self._guarded(self._writing, _absolute(filename), truncates=False, is_checkpoint=True)
        save(data, filename, **kwargs)
        self._training.reached("checkpoint.saved")

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event in EVENTS:
            self._guarded(self._file_event, event, args)

    def _guarded(self, act: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Call ``act``, unless the event comes from the probe's own use of files."""
        if not getattr(self._busy, "now", False):
            self._busy.now = True
            try:
                act(*args, **kwargs)
            finally:
                self._busy.now = False

    def _file_event(self, event: str, args: tuple[Any, ...]) -> None:
        path = _absolute(args[0])
        relative_to_descriptor = event != "open" and args[-1] not in (-1, None)
        if path is None or relative_to_descriptor:
            return
        if event == "open" and args[2] & WRITING:
            self._writing(path, bool(args[2] & os.O_TRUNC), self._is_checkpoint(path))
        elif event == "open":
            if self._is_checkpoint(path) and path.is_file():
                self._reading(path)
        elif event == "os.rename" and (target := _absolute(args[1])) is not None:
            self._check_allowed(path)
            self._check_allowed(target)
            if self._is_checkpoint(target) or any(file.is_relative_to(path) for file in self._written):
                self._begin_checkpoint_file(target, truncates=False)
        elif path.exists() == (event in REMOVALS):
            self._check_allowed(path)

    def _is_checkpoint(self, path: Path) -> bool:
        if folder := os.environ.get("FTHSDP_CHECKPOINTS"):
            return path.is_relative_to(folder)
        work = self._recorder.settings.work
        inside = str(path.relative_to(work)) if path.is_relative_to(work) else ""
        return bool(CHECKPOINT.search(inside)) and not LOG_FILE.search(inside)

    def _reading(self, path: Path) -> None:
        if not self._training.managed and self._recorder.struck_before and self._training.index < 0:
            self._recorder.write(Read(path=str(path)))
            self._injector.reached("restore.begin", 0)
        if self._injector.active(v.CheckpointUnreadable):
            raise OSError(errno.EIO, f"{os.strerror(errno.EIO)} (injected)", str(path))

    def _writing(self, path: Path, truncates: bool, is_checkpoint: bool, has_optimizer: bool = False) -> None:
        self._check_allowed(path)
        is_linked = path.is_symlink() and path.is_file() and path.is_relative_to(self._recorder.folder)
        if is_linked and not path.resolve().is_relative_to(self._recorder.folder):
            original = path.resolve()  # a large file of the user's, which the scratch folder only links to
            path.unlink()
            shutil.copy2(original, path)
        if is_checkpoint:
            self._begin_checkpoint_file(path, truncates, has_optimizer)

    def _begin_checkpoint_file(self, path: Path, truncates: bool, has_optimizer: bool = False) -> None:
        """A fault strikes as if the file had just been opened: what it held before is gone."""
        step = self.step()
        if step >= 0:
            if truncates and path.parent.is_dir() and any(self._injector.due("checkpoint.save", step)):
                path.write_bytes(b"")
            self._injector.reached("checkpoint.save", step)
        if self._injector.active(v.DiskFull):
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} (injected)", str(path))
        if not self._training.managed:
            background = threading.current_thread() is not threading.main_thread()
            index = self._training.index
            self._written.add(path)
            self._recorder.write(
                Wrote(path=str(path), index=index, in_background=background, has_optimizer=has_optimizer)
            )
        for fault in self._injector.active(v.DiskSlow):
            time.sleep(fault.seconds)

    def _is_writable(self, path: Path) -> bool:
        return any(path.is_relative_to(folder) for folder in self._recorder.settings.writable)

    def _check_allowed(self, path: Path) -> None:
        if not self._is_writable(path.parent.resolve() / path.name):
            if "__pycache__" not in path.parts:
                self._recorder.write(Refused(path=str(path)))
            raise PermissionError(errno.EACCES, "outside the crash test's scratch folder", str(path))


def _has_optimizer(content: Any, depth: int = 3) -> bool:
    """Return whether ``content`` is or holds the ``state_dict`` of an optimizer."""
    if isinstance(content, dict) and "param_groups" in content:
        return True
    parts = (
        content.values()
        if isinstance(content, dict)
        else content
        if isinstance(content, list | tuple)
        else ()
    )
    return depth > 0 and any(_has_optimizer(part, depth - 1) for part in parts)


def _absolute(path: Any) -> Path | None:
    """Return the absolute path, or None for a descriptor or an open file."""
    named = isinstance(path, str | bytes | os.PathLike)
    return Path(os.path.abspath(os.fsdecode(path))) if named else None
