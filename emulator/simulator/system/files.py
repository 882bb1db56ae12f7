"""The file calls of ``os`` and ``open``, on the virtual disk. Real files, such as sources, are read-only."""

import builtins
import errno
import fcntl
import io
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import Any, Final

from . import procfs
from .disk import ROOT, File, Folder, Operation, disk
from .kernel import EPOCH_S, FIRST_NUMBER, Descriptor, failure, kernel

CHANGE_S: Final = 3e-4
SYNC_S: Final = 2e-3
BLOCKS: Final = 1 << 28
MODE_FLAGS: Final = {
    "w": os.O_CREAT | os.O_TRUNC,
    "a": os.O_CREAT | os.O_APPEND,
    "x": os.O_CREAT | os.O_EXCL,
}
_real_open: Final = io.open


def _begin(operation: Operation, path: str) -> None:
    """Let an operation take its time and meet the present faults."""
    if operation in ("sync", "change", "delete"):
        kernel.on_call()
        seconds = kernel.about(SYNC_S if operation == "sync" else CHANGE_S)
        kernel.process.disk_s += seconds
        kernel.sleep(seconds)
    for hazard in tuple(disk.hazards):
        hazard(operation, path)


class OpenFile(Descriptor):
    """A descriptor of a file or folder. Its methods are the functions of ``os`` with the same names."""

    def __init__(self, path: str, inode: File | Folder, flags: int = 0) -> None:
        super().__init__()
        self._path = path
        self._inode = inode
        self._appends = bool(flags & os.O_APPEND)
        self._offset = len(self.file.content) if self._appends else 0

    @property
    def file(self) -> File:
        if not isinstance(self._inode, File):
            raise failure(errno.EISDIR, self._path)
        return self._inode

    def pread(self, count: int, offset: int) -> bytes:
        return bytes(self.file.content[offset : offset + count])

    def read(self, count: int) -> bytes:
        data = self.pread(count, self._offset)
        self._offset += len(data)
        return data

    def pwrite(self, data: bytes, offset: int) -> int:
        _begin("write", self._path)
        data = bytes(data)
        disk.write(self.file, offset, offset + len(data), data)
        return len(data)

    def write(self, data: bytes) -> int:
        offset = len(self.file.content) if self._appends else self._offset
        self._offset = offset + self.pwrite(data, offset)
        return self._offset - offset

    def lseek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, len(self.file.content))[whence]
        return self._offset

    def ftruncate(self, size: int) -> None:
        disk.write(self.file, size, None, b"")

    def fstat(self) -> os.stat_result:
        return _status(self._inode)

    def fchmod(self, mode: int) -> None:
        """Do nothing, since there is only one user."""

    def fsync(self) -> None:
        _begin("sync", self._path)
        disk.sync(self._inode)

    fdatasync = fsync

    def flock(self, how: int) -> None:
        holder = self.file.locked_by
        if holder is not None and holder is not self and holder.number > 0:
            assert how & fcntl.LOCK_NB, "waits for a lock are not simulated"
            raise failure(errno.EAGAIN)
        self.file.locked_by = self if how & fcntl.LOCK_EX else None

    lockf = flock


class _RawFile(io.RawIOBase):
    def __init__(self, opened: OpenFile, name: object) -> None:
        self._opened = opened
        self.name = name

    def readable(self) -> bool:
        return True

    writable = seekable = readable

    def fileno(self) -> int:
        return self._opened.number

    def readall(self) -> bytes:
        return self._opened.read(len(self._opened.file.content))

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        data = self._opened.read(len(view))
        view[: len(data)] = data
        return len(data)

    def write(self, data: Any) -> int:
        return self._opened.write(data)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._opened.lseek(offset, whence)

    def truncate(self, size: int | None = None) -> int:
        size = self.tell() if size is None else size
        self._opened.ftruncate(size)
        return size

    def close(self) -> None:
        self._opened.close()
        super().close()


def _open_descriptor(path: str, flags: int, mode: int = 0) -> int:
    _begin("change" if flags & os.O_CREAT else "read", path)
    if flags & os.O_CREAT and disk.find(path) is None:
        disk.change({path: File()})
    elif flags & os.O_EXCL:
        raise failure(errno.EEXIST, path)
    opened = OpenFile(path, disk.get(path), flags)
    if flags & os.O_TRUNC:
        opened.ftruncate(0)
    return opened.number


def _open(file: Any, mode: str = "r", buffering: int = -1, *more: Any, **named: Any) -> Any:
    path = _absolute(file)
    opened: Descriptor
    if _is_virtual(path):
        opened = kernel.process.descriptors[_open_descriptor(path, MODE_FLAGS.get(mode[0], 0))]
    elif path.startswith(procfs.ROOTS):
        opened = OpenFile(path, File(procfs.read(path)))
    elif isinstance(file, int) and file >= FIRST_NUMBER:
        opened = kernel.process.descriptors[file]
    elif path not in ("", os.devnull) and mode[0] != "r":
        raise failure(errno.EROFS, path)
    else:
        return _real_open(file, mode, buffering, *more, **named)
    assert isinstance(opened, OpenFile) and opened.file
    raw = _RawFile(opened, file)
    if not buffering:
        return raw
    return io.BufferedRandom(raw) if "b" in mode else io.TextIOWrapper(io.BufferedRandom(raw), "utf-8")


def _status(inode: File | Folder) -> os.stat_result:
    kind, size = (stat.S_IFREG, len(inode.content)) if isinstance(inode, File) else (stat.S_IFDIR, 0)
    at = EPOCH_S + inode.modified_s
    times = (*[int(at)] * 3, *[at] * 3, *[int(1e9 * at)] * 3)
    return os.stat_result((kind | 0o700, inode.number, 1, 1, os.getuid(), 0, size, *times))


def _stat(path: str, follow_symlinks: bool = True) -> os.stat_result:
    _begin("look", path)
    return _status(disk.get(path))


def _listdir(path: str) -> list[str]:
    _begin("look", path)
    names = list(disk.folder(path).entries)
    kernel.random.shuffle(names)
    return names


class _DirEntry:
    def __init__(self, folder: str, name: str) -> None:
        self.name = name
        self.path = os.path.join(folder, name)
        self._inode = disk.get(_absolute(self.path))

    def is_dir(self, follow_symlinks: bool = True) -> bool:
        return isinstance(self._inode, Folder)

    def is_file(self, follow_symlinks: bool = True) -> bool:
        return not self.is_dir()

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink

    def stat(self, follow_symlinks: bool = True) -> os.stat_result:
        return _status(self._inode)


class _Listing(Iterator[_DirEntry], AbstractContextManager["_Listing"]):
    def __init__(self, folder: Any) -> None:
        self._entries = [_DirEntry(folder, name) for name in _listdir(_absolute(folder))]

    def __next__(self) -> _DirEntry:
        if not self._entries:
            raise StopIteration
        return self._entries.pop()

    def __exit__(self, *exception: object) -> None:
        self._entries = []


def _create(path: str, inode: File | Folder) -> None:
    _begin("look" if disk.find(path) else "change", path)
    if disk.find(path):
        raise failure(errno.EEXIST, path)
    disk.change({path: inode})


def _unlink(path: str) -> None:
    _begin("delete" if disk.find(path) else "look", path)
    if isinstance(disk.get(path), Folder):
        raise failure(errno.EISDIR, path)
    disk.change({path: None})


def _rmdir(path: str) -> None:
    _begin("delete", path)
    if disk.folder(path).entries:
        raise failure(errno.ENOTEMPTY, path)
    disk.change({path: None})


def _rmtree(path: str, *handlers: object, **named_handlers: object) -> None:
    _begin("delete", path)
    disk.change({path: None})


def _rename(path: str, to: Any) -> None:
    target = _absolute(to)
    _begin("change", target)
    inode, replaced = disk.get(path), disk.find(target)
    if isinstance(replaced, Folder) and replaced.entries:
        raise failure(errno.ENOTEMPTY, target)
    disk.change({path: None, target: inode})
    disk.on_rename(target)


def _utime(path: str, times: None = None) -> None:
    _begin("look", path)
    disk.get(path).modified_s = kernel.now


def _statvfs(path: str) -> os.statvfs_result:
    _stat(path)
    return os.statvfs_result((4096, 4096, *[BLOCKS] * 6, 0, 255))


@lru_cache(maxsize=4096)
def _normalised(path: str) -> str:
    return os.path.normpath(os.path.join(ROOT, path))


def _absolute(path: Any) -> str:
    """Return the absolute form of a virtual process's ``path``, and "" for anything else."""
    return on_disk(os.fsdecode(path)) if kernel.is_inside and not isinstance(path, int) else ""


def on_disk(path: str) -> str:
    """Return where the virtual disk keeps what the running process calls ``path``."""
    path, mount = _normalised(path), kernel.process.host.mount
    if mount is not None and f"{path}/".startswith(f"{mount[0]}/"):
        return mount[1] + path.removeprefix(mount[0])
    return path


def _is_virtual(path: str) -> bool:
    return path == ROOT or path.startswith(ROOT + "/")


def _by_path(real: Callable[..., Any], virtual: Callable[..., Any], changes: bool) -> Callable[..., Any]:
    def call(given: Any = ".", *more: Any, **named: Any) -> Any:
        path = _absolute(given)
        if _is_virtual(path):
            return _Listing(given) if virtual is _Listing else virtual(path, *more, **named)
        if path == "/proc" and virtual is _listdir:
            return procfs.listing()
        if path.startswith(procfs.ROOTS) and virtual is _open_descriptor:
            return procfs.reopen(path)
        if path.startswith(procfs.ROOTS):
            raise failure(errno.ENOENT, path)
        if changes and path not in ("", os.devnull):
            raise failure(errno.EROFS, path)
        return real(given, *more, **named)

    return call


def _by_descriptor(real: Callable[..., Any]) -> Callable[..., Any]:
    def call(given: Any, *more: Any) -> Any:
        number = given if isinstance(given, int) else given.fileno()
        if kernel.is_inside and number in kernel.process.descriptors:
            return getattr(kernel.process.descriptors[number], real.__name__)(*more)
        return real(given, *more)

    return call


_READING: Final[dict[str, Callable[..., Any]]] = {
    "stat": _stat,
    "lstat": _stat,
    "listdir": _listdir,
    "scandir": _Listing,
    "statvfs": _statvfs,
    "access": lambda path, mode: disk.find(path) is not None,
}
_CHANGING: Final[dict[str, Callable[..., Any]]] = {
    "open": _open_descriptor,
    "mkdir": lambda path, mode=0: _create(path, Folder()),
    "link": lambda path, to: _create(_absolute(to), disk.get(path)),
    "unlink": _unlink,
    "remove": _unlink,
    "rmdir": _rmdir,
    "rename": _rename,
    "replace": _rename,
    "utime": _utime,
    "chmod": lambda path, mode, follow_symlinks=True: _stat(path),
}
_OF_DESCRIPTORS: Final = "read write pread pwrite lseek ftruncate fstat fchmod fsync fdatasync close".split()
_real_getcwd: Final = os.getcwd

CALLS: Final[dict[Any, dict[str, Any]]] = {
    os: {
        **{name: _by_path(getattr(os, name), call, changes=False) for name, call in _READING.items()},
        **{name: _by_path(getattr(os, name), call, changes=True) for name, call in _CHANGING.items()},
        **{name: _by_descriptor(getattr(os, name)) for name in _OF_DESCRIPTORS},
        "getcwd": lambda: ROOT if kernel.is_inside else _real_getcwd(),
    },
    shutil: {"rmtree": _by_path(shutil.rmtree, _rmtree, changes=True)},
    fcntl: {"flock": _by_descriptor(fcntl.flock), "lockf": _by_descriptor(fcntl.lockf)},
    io: {"open": _open, "FileIO": lambda path, mode: _open(path, mode[0] + "b", 0)},
    builtins: {"open": _open},
}
