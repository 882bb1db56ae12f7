"""The key layout in etcd, below ``/fthsdp/JOB/``:

    look/SOURCE/REPLICA              a status report
    register/head                    when it was written (Unix seconds), and the head
    register/lease/REPLICA/LIFE      exists while the member has its lease
    register/life/REPLICA/LIFE       written when the head registers this life, to fence earlier ones
    register/record/REPLICA/LIFE     a record
    seat/REPLICA/POSITION/LIFE       where a rank listens

Numbers have eight digits, so that keys sort numerically.
"""

from urllib.parse import quote


class Keys:
    """Builds and parses the etcd keys of ``job``. The end of a key range is exclusive, as in etcd."""

    def __init__(self, job: str) -> None:
        self._root = f"/fthsdp/{quote(job, safe='')}/"
        self.head = self.key("register", "head")

    def key(self, folder: str, *names: int | str) -> str:
        return self._root + "/".join((folder, *(f"{n:08}" if isinstance(n, int) else n for n in names)))

    def folder(self, folder: str, *names: int | str) -> tuple[bytes, bytes]:
        """Return the range of all keys in the folder with this path."""
        inside = self.key(folder, *names)
        return f"{inside}/".encode(), f"{inside}0".encode()

    def before(self, folder: str, *names: int | str) -> tuple[bytes, bytes]:
        """Return the key range of all earlier lives. The last of ``names`` is the number of this life."""
        return self.folder(folder, *names[:-1])[0], self.key(folder, *names).encode()

    def after(self, folder: str, *names: int | str) -> tuple[bytes, bytes]:
        """Return the key range of all later lives. The last of ``names`` is the number of this life."""
        return self.key(folder, *names[:-1], int(names[-1]) + 1).encode(), self.folder(folder, *names[:-1])[1]

    def named(self, key: bytes) -> tuple[str, tuple[int, ...]]:
        """Parse ``key`` into its kind, such as "head" or "lease", and the numbers in its path."""
        names = key.decode().removeprefix(self._root).removeprefix("register/").split("/")
        return names[0], tuple(map(int, names[1:]))
