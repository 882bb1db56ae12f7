"""Addresses in an object store, with the part of ``pathlib.Path`` that the code of checkpoints uses.

fsspec does the work. Its back ends raise errors of their own when a server is down, and these become OSError,
so that an outage is handled as a failing disk is. Credentials and endpoints come from the back end's usual
settings, such as the AWS_ variables.
"""

from __future__ import annotations

import contextlib
import datetime
import fnmatch
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, cast

from ftruntime.protocol.errors import ConfigError

# The package that serves each scheme. Other schemes of fsspec are read-only, or do not outlast the process.
SCHEMES: Final = {"s3": "s3fs", "gs": "gcsfs", "az": "adlfs", "abfs": "adlfs"}
OPTIONS: Final[dict[str, Any]] = {"use_listings_cache": False}  # other processes write too
_URL: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)(::|:/+)(.*)", re.DOTALL)  # a Path keeps one slash of two


class Stat(NamedTuple):
    st_size: int
    st_mtime: float


@dataclass(frozen=True, order=True)
class ObjectPath:
    """An object, or the prefix of some objects. It has no ``__fspath__``, so it never names a local file."""

    url: str

    def __str__(self) -> str:
        return self.url

    def __truediv__(self, name: str) -> ObjectPath:
        return ObjectPath(f"{self.url}/{name}")

    @property
    def name(self) -> str:
        return self.url.rpartition("/")[2]

    @property
    def parent(self) -> ObjectPath:
        return ObjectPath(self.url.rpartition("/")[0]) if self.url.count("/") > 2 else self

    @property
    def parents(self) -> list[ObjectPath]:
        return [] if self.parent == self else [self.parent, *self.parent.parents]

    def with_name(self, name: str) -> ObjectPath:
        return self.parent / name

    def resolve(self) -> ObjectPath:
        return self

    def mkdir(self, parents: bool = False, exist_ok: bool = False) -> None:
        """Do nothing, because an object store has no folders to create."""

    @contextlib.contextmanager
    def _store(self) -> Iterator[Any]:
        """Yield the file system, and turn any error into an OSError that names this address."""
        import fsspec

        try:
            yield fsspec.filesystem(self.url.partition(":")[0], **OPTIONS)
        except (FileNotFoundError, FileExistsError):
            raise
        except Exception as error:
            raise OSError(f"{self}: {str(error).partition(chr(10))[0] or type(error).__name__}") from None

    def exists(self) -> bool:
        """Whether the object or prefix exists. Unlike fsspec's method, this raises OSError in an outage."""
        try:
            self._info()
        except FileNotFoundError:
            return False
        return True

    is_dir = exists

    def _info(self) -> dict[str, Any]:
        with self._store() as store:
            return dict(store.info(self.url))

    def stat(self) -> Stat:
        with self._store() as store:
            modified: datetime.datetime = store.modified(self.url)
        return Stat(self._info()["size"], modified.timestamp())

    def iterdir(self) -> list[ObjectPath]:
        with contextlib.suppress(FileNotFoundError), self._store() as store:
            own = store._strip_protocol(self.url)
            keys = {key.rstrip("/") for key in store.ls(self.url, detail=False)} - {own}
            return [self / key.rpartition("/")[2] for key in sorted(keys)]
        return []

    def sizes(self) -> dict[str, int]:
        """Return the size of each object directly below this prefix by name, without a request for each."""
        with contextlib.suppress(FileNotFoundError), self._store() as store:
            own = store._strip_protocol(self.url)
            found = {entry["name"].rstrip("/"): entry["size"] for entry in store.ls(self.url, detail=True)}
            return {key.rpartition("/")[2]: size or 0 for key, size in found.items() if key != own}
        return {}

    def glob(self, pattern: str) -> Iterator[ObjectPath]:
        """Match one level at a time, so that the files of all checkpoints need not be listed."""
        first, _, rest = pattern.partition("/")
        if set(first) & set("*?["):
            matches = [child for child in self.iterdir() if fnmatch.fnmatchcase(child.name, first)]
        else:
            matches = [self / first] if rest or (self / first).exists() else []
        for match in matches:
            yield from match.glob(rest) if rest else (match,)

    @contextlib.contextmanager
    def open(self, mode: str) -> Iterator[IO[bytes]]:
        with self._store() as store, store.open(self.url, mode) as file:
            yield file

    def read_bytes(self) -> bytes:
        with self._store() as store:
            return bytes(store.cat_file(self.url))

    def read_text(self) -> str:
        return self.read_bytes().decode()

    def write_bytes(self, content: bytes, exclusive: bool = False) -> None:
        """Store the object, which appears whole or not at all. If ``exclusive``, raise FileExistsError
        instead of replacing one."""
        try:
            with self._store() as store:
                store.pipe_file(self.url, content, mode="create" if exclusive else "overwrite")
        except OSError:
            if exclusive and self.exists():  # back ends differ in how they report that
                raise FileExistsError(self.url) from None
            raise

    def unlink(self, missing_ok: bool = True) -> None:
        with contextlib.suppress(FileNotFoundError), self._store() as store:
            store.rm_file(self.url)

    def remove_all(self) -> None:
        """Delete all objects below this prefix."""
        with contextlib.suppress(FileNotFoundError), self._store() as store:
            store.rm(self.url, recursive=True)


def as_object(path: object) -> ObjectPath | None:
    """Return a result of ``location`` under its real type if it is in an object store, and otherwise None."""
    return path if isinstance(path, ObjectPath) else None


def is_url(text: object) -> bool:
    """Whether ``text`` begins with a scheme, also after ``Path`` has merged its two slashes."""
    return _URL.fullmatch(str(text)) is not None


def location(text: object) -> Path:
    """Return the folder or the object store's prefix that ``text`` names. Raises ConfigError.

    An ``ObjectPath`` is returned under the type of a path, which is how all callers use it.
    """
    match = _URL.fullmatch(str(text))
    if match is None:
        return Path(str(text))
    scheme, separator, rest = match.groups()
    if scheme == "file":
        return Path("/", rest)
    if scheme not in SCHEMES or separator == "::":
        known = ", ".join(f"{name}://" for name in SCHEMES)
        raise ConfigError(f"{text}: checkpoints cannot be kept in {scheme!r}; name a folder, or use {known}")
    if not rest.strip("/") or set(rest) & set("*?[") or "//" in rest.strip("/"):
        raise ConfigError(f"{text} does not name a bucket and a prefix: write {scheme}://BUCKET/PREFIX")
    try:
        __import__(SCHEMES[scheme])
    except ImportError:
        raise ConfigError(f"{text} needs the package {SCHEMES[scheme]}: install it on every host") from None
    return cast(Path, ObjectPath(f"{scheme}://{rest.strip('/')}"))
