"""A file system in memory that all hosts share, and what a power loss does to it.

The content of a file is durable after its fsync, or ``WRITEBACK_S`` after a write. Until then the writer's
host has the only copy. Changes of folders are journalled in order, as by ext4: any fsync makes the earlier
ones durable, and a power loss of the file server undoes some of the later ones.
"""

import errno
from collections.abc import Callable, Iterator
from typing import Final, Literal, NamedTuple

from .kernel import Descriptor, Host, failure, kernel

ROOT: Final = "/cluster"  # the working directory of every process
WRITEBACK_S: Final = 30.0

Operation = Literal["look", "read", "write", "sync", "change", "delete"]


class Inode:
    def __init__(self) -> None:
        self.number = next(kernel.numbers)
        self.created_s = self.modified_s = kernel.now


class Folder(Inode):
    def __init__(self) -> None:
        super().__init__()
        self.entries: dict[str, File | Folder] = {}


class File(Inode):
    def __init__(self, content: bytes = b"") -> None:
        super().__init__()
        self.content = bytearray(content)
        self.locked_by: Descriptor | None = None
        self.on_write: Callable[[], object] | None = None


class _Unsynced(NamedTuple):
    host: Host
    since_s: float
    durable: bytes


class _Entry(NamedTuple):
    folder: Folder
    name: str
    inode: File | Folder | None

    def apply(self) -> _Entry:
        """Set the entry, and return the one that undoes that."""
        before = self.folder.entries.pop(self.name, None)
        if self.inode is not None:
            self.folder.entries[self.name] = self.inode
        self.folder.modified_s = kernel.now
        return self._replace(inode=before)


class Disk:
    """Holds the files. Paths are absolute and normalised. Its own methods take no time and meet no fault.

    hazards:    each is called before an operation of a process on a path, and may sleep or raise OSError
    on_rename:  is called with the new path
    on_write:   is called with a file and the bytes that were written to it
    """

    def boot(self) -> None:
        self._root = Folder()
        self._unsynced: dict[File, _Unsynced] = {}
        self._journal: list[tuple[float, list[_Entry]]] = []  # undoes each change since the last fsync
        self.hazards: list[Callable[[Operation, str], object]] = []
        self.on_rename: Callable[[str], object] = lambda path: None
        self.on_write: Callable[[File, bytes], object] = lambda file, data: None

    def find(self, path: str) -> File | Folder | None:
        inode: File | Folder | None = self._root
        for name in path.split("/")[2:]:
            inode = inode.entries.get(name) if isinstance(inode, Folder) else None
        return inode

    def get(self, path: str) -> File | Folder:
        if (inode := self.find(path)) is None:
            self.folder(path.rpartition("/")[0], path)
            raise failure(errno.ENOENT, path)
        return inode

    def folder(self, path: str, wanted: str = "") -> Folder:
        """Return the folder at ``path``. An error names the path that is ``wanted`` in it."""
        inode = self.find(path)
        if not isinstance(inode, Folder):
            raise failure(errno.ENOENT if inode is None else errno.ENOTDIR, wanted or path)
        return inode

    def walk(self, path: str = ROOT) -> Iterator[tuple[str, File | Folder]]:
        """Yield everything below ``path``, if that is a folder."""
        folder = self.find(path)
        for name, inode in sorted(folder.entries.items()) if isinstance(folder, Folder) else ():
            yield f"{path}/{name}", inode
            yield from self.walk(f"{path}/{name}")

    def change(self, entries: dict[str, File | Folder | None]) -> None:
        """Atomically let each path name its inode, or nothing."""
        checked = []
        for path, inode in entries.items():
            parent, _, name = path.rpartition("/")
            checked.append(_Entry(self.folder(parent, path), name, inode))
        self._journal.append((kernel.now, [entry.apply() for entry in checked]))

    def put(self, path: str, inode: File | Folder | None) -> None:
        """Set or delete ``path`` durably, as a user has done some time ago."""
        self.change({path: inode})
        self._journal.clear()

    def write(self, file: File, start: int, end: int | None, data: bytes) -> None:
        """Replace a range of ``file`` in the page cache of the running process's host."""
        unsynced = self._unsynced.get(file)
        if unsynced is None or kernel.now > unsynced.since_s + WRITEBACK_S:
            self._unsynced[file] = _Unsynced(kernel.process.host, kernel.now, bytes(file.content))
        if start > len(file.content):
            file.content += bytes(start - len(file.content))
        file.content[start:end] = data
        file.modified_s = kernel.now
        kernel.record(data)
        self.on_write(file, data)
        if file.on_write is not None:
            file.on_write()

    def sync(self, inode: File | Folder) -> None:
        self._journal.clear()
        if isinstance(inode, File):
            self._unsynced.pop(inode, None)

    def lose_cache(self, host: Host) -> None:
        """Undo the writes of ``host`` that are not durable. An append may be torn."""
        for file, (writer, since_s, durable) in list(self._unsynced.items()):
            if writer is host and kernel.now <= since_s + WRITEBACK_S:
                del self._unsynced[file]
                if file.content.startswith(durable) and kernel.random.random() < 0.5:
                    del file.content[kernel.random.randint(len(durable), len(file.content)) :]
                else:
                    file.content[:] = durable

    def lose_journal(self) -> None:
        """Undo the last few changes of folders that are not durable."""
        recent = [entries for at_s, entries in self._journal if kernel.now <= at_s + WRITEBACK_S]
        for entries in reversed(recent[kernel.random.randint(0, len(recent)) :]):
            for entry in reversed(entries):
                entry.apply()
        self._journal.clear()


disk: Final = Disk()
