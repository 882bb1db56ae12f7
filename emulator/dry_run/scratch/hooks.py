"""Adapts each Python process of a script to its scratch folder. ``FTHSDP_EARLY_HOOK`` names this module."""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
import shutil
import sys
import threading
from os.path import realpath
from pathlib import Path
from typing import Any, Final

from ftruntime.system.after_import import when_imported

from .changes import CREATE, EDIT, REMOVE, REPLACE, Operand
from .folder import Scratch, current, is_in
from .uploads import drop_uploads

# Python's audit events, by which a process guards itself if the kernel holds no calls.
EVENTS: Final = {
    "open": (Operand(0, None, flags=2),),
    "os.truncate": (Operand(0, EDIT),),
    "os.mkdir": (Operand(0, CREATE, 2),),
    "os.rmdir": (Operand(0, REMOVE, 1),),
    "os.remove": (Operand(0, REMOVE, 1),),
    "os.rename": (Operand(0, REMOVE, 2), Operand(1, REPLACE, 3)),
    "os.link": (Operand(0, EDIT, 2), Operand(1, CREATE, 3)),
    "os.symlink": (Operand(1, CREATE, 2),),
    "os.chmod": (Operand(0, EDIT, 2),),
    "os.utime": (Operand(0, EDIT, 3),),
}
# These raise no event. The columns are the module, the function, and the position of its path.
NATIVE_SAVES: Final = (
    ("torch.serialization", "_open_zipfile_writer", 0),
    ("safetensors.torch", "serialize_file", 1),
)
_inside: Final = threading.local()  # the check changes files too


@functools.cache
def adapt_libraries() -> None:
    """Call this before the libraries are imported, which bind each other's functions. A fork server may do so
    before its forks have their scratch folders."""
    drop_uploads()
    when_imported("datasets.arrow_dataset", _adapt_datasets)
    shutil.rmtree = _through_links(shutil.rmtree)
    os.path.realpath = _within_mirror


def enter() -> None:
    """Adapt this process, which has its scratch folder."""
    adapt_libraries()
    if (scratch := current()) and not scratch.is_held:
        _guard_itself()


def _within_mirror(filename: Any, **options: Any) -> Any:
    """Resolve a path as ``realpath`` does, but stay in the mirror. The script may write to the result."""
    real = realpath(filename, **options)
    if (scratch := current()) is None or isinstance(real, bytes):
        return real
    named = os.path.abspath(filename)
    if is_in(real, scratch.run, *scratch.shared) or not is_in(named, scratch.root):
        return real
    return str(scratch.mirrored(real) if is_in(real, scratch.project) else named)


def _through_links(rmtree: Any) -> Any:
    """``rmtree`` refuses a link. Below one, it would delete by the descriptors of the user's folders."""

    @functools.wraps(rmtree)
    def remove(path: Any, *args: Any, **kwargs: Any) -> None:
        scratch, named = current(), Path(os.path.abspath(os.fsdecode(path)))
        if scratch and is_in(named, scratch.root) and not is_in(realpath(named), scratch.run):
            with contextlib.suppress(OSError):  # this makes the mirror recreate its parents
                return os.rmdir(path)
            if named.is_symlink():
                return os.unlink(path)
        rmtree(path, *args, **kwargs)

    return remove


def _adapt_datasets() -> None:
    """``map`` stores its result beside the data. That may be outside every cache, and the real job must not
    load what mock GPUs have computed."""
    dataset: Any = sys.modules["datasets.arrow_dataset"].Dataset
    usual_path = dataset._get_cache_file_path

    def cache_path(own: object, fingerprint: str) -> str:
        path: str = usual_path(own, fingerprint)
        if (scratch := current()) is None or glob.glob(glob.escape(path.removesuffix(".arrow")) + "*"):
            return path
        cuda = sys.modules.get("torch.cuda")
        has_model = cuda is not None and cuda.is_initialized() and cuda.memory_allocated()
        is_cached = is_in(realpath(path), *scratch.caches)
        return (
            path if is_cached and not has_model else os.path.join(scratch.temporary, os.path.basename(path))
        )

    dataset._get_cache_file_path = cache_path


@functools.cache
def _guard_itself() -> None:
    sys.addaudithook(_audit)
    for module, *function in NATIVE_SAVES:
        when_imported(module, functools.partial(_announce_saves, module, *function))


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in EVENTS or getattr(_inside, "is_set", False) or (scratch := current()) is None:
        return
    _inside.is_set = True
    try:
        for operand in EVENTS[event]:
            _check(scratch, operand, arguments)
    finally:
        _inside.is_set = False


def _check(scratch: Scratch, operand: Operand, arguments: tuple[Any, ...]) -> None:
    named = arguments[operand.path]
    change = operand.change_with(0 if operand.flags is None else arguments[operand.flags])
    if change is None or not isinstance(named, (str, bytes, os.PathLike)):
        return
    folder = -1 if operand.folder is None else arguments[operand.folder]
    path = Path(os.getcwd() if folder < 0 else os.readlink(f"/proc/self/fd/{folder}"), os.fsdecode(named))
    if not scratch.allows(path, change):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), named)


def _announce_saves(module: str, name: Any, position: Any) -> None:
    save = getattr(sys.modules[module], name)

    def announced(*args: Any, **kwargs: Any) -> object:
        _audit("open", (args[position], "wb", os.O_WRONLY | os.O_CREAT | os.O_TRUNC))
        return save(*args, **kwargs)

    setattr(sys.modules[module], name, announced)
