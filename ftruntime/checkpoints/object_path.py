"""Addresses in an object store, with the part of ``pathlib.Path`` that the code of checkpoints uses.

fsspec does the work. Its back ends raise errors of their own when a server is down, and these become OSError,
so that an outage is handled as a failing disk is. Credentials and endpoints come from the back end's usual
settings, such as the AWS_ variables. Every request has a deadline, and none concerns the bucket itself.
"""

import contextlib
import errno
import fnmatch
import functools
import operator
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from ftruntime.protocol.errors import ConfigError

from .deadline import request

# The package that serves each scheme. Other schemes of fsspec are read-only, or do not outlast the process.
SCHEMES: Final = {"s3": "s3fs", "gs": "gcsfs", "az": "adlfs", "abfs": "adlfs"}
PART_BYTES: Final = 32 << 20  # of an upload; S3 allows 10,000 parts
DELETE_KEYS: Final = 1000  # the most that S3 deletes with one request
_URL: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)(::|:/+)(.*)", re.DOTALL)  # a Path keeps one slash of two
_clients: dict[tuple[str, int], Any] = {}  # by the URL of the bucket, and process id
Write = Callable[[memoryview], object]


class _Refusal(OSError):
    """A request has failed for its credentials or its kind, and not in an outage."""


def _is_lasting(error: Exception) -> bool:
    lacks_keys = type(error).__name__ == "NoCredentialsError"  # botocore's, which may not be installed
    is_unsupported = isinstance(error, NotImplementedError) or getattr(error, "errno", 0) == errno.ENOSYS
    return isinstance(error, PermissionError) or lacks_keys or is_unsupported


class Stat(NamedTuple):
    st_size: int
    st_mtime: float


@dataclass(frozen=True, order=True)
class ObjectPath:
    """Names an object or prefix in an object store. It lacks ``__fspath__``, so it opens no local file."""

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

    def _with_client[T](self, act: Callable[[Any], T], retries: bool = True) -> T:
        """Run ``act`` on the file system, and turn any error into an OSError that names this address.

        A client keeps the credentials that it read when it was created. So a client that fails is dropped,
        and if it came from the cache, the call is retried with a new client.
        """
        import fsspec

        key = ("/".join(self.url.split("/")[:3]), os.getpid())  # on Azure this part can name the account
        client = _clients.get(key)
        retries = retries and client is not None
        try:
            if client is None:  # no listings are cached, because other processes write too
                options: dict[str, Any] = {"skip_instance_cache": True, "use_listings_cache": False}
                if self.url.startswith("s3:"):  # or s3fs asks for an object's size before each read
                    options["max_concurrency"] = 1
                client, _ = fsspec.url_to_fs(key[0], **options)
                _clients[key] = client
            return act(client)
        except FileNotFoundError, FileExistsError:
            raise
        except Exception as error:
            _clients.pop(key, None)
            if not retries or isinstance(error, TimeoutError):
                line = str(error).partition("\n")[0] or type(error).__name__
                raise (_Refusal if _is_lasting(error) else OSError)(f"{self}: {line}") from None
        return self._with_client(act, retries=False)

    def _call[T](self, act: Callable[[Any], T], size_bytes: int = 0) -> T:
        return self._with_client(lambda client: request(lambda: act(client), size_bytes))

    def _get[T](self, act: Callable[[Any], T], size_bytes: int = 0) -> T:
        """Run ``act`` on the file system, for an object that may be missing.

        S3 answers "access denied" for a missing object unless the user may list the whole bucket. After that
        answer, a listing shows whether the object exists.
        """

        def get(client: Any) -> T:
            try:
                return act(client)
            except PermissionError:
                if not self._is_listed(client):
                    raise FileNotFoundError(self.url) from None
                raise

        return self._call(get, size_bytes)

    def _is_listed(self, client: Any) -> bool:
        """Whether a listing has this name. S3 is asked only for names that begin with it, because the folder
        may hold files for every rank."""
        if not self.url.startswith("s3://"):
            return self.name in self.parent._listing(client)
        bucket, _, key = self.url.removeprefix("s3://").partition("/")
        page = client.call_s3("list_objects_v2", Bucket=bucket, Prefix=key, Delimiter="/")
        folders = [entry["Prefix"] for entry in page.get("CommonPrefixes", ())]
        return f"{key}/" in folders or any(entry["Key"] == key for entry in page.get("Contents", ()))

    def _listing(self, client: Any) -> dict[str, int]:
        own = client._strip_protocol(self.url)
        with contextlib.suppress(FileNotFoundError):
            found = {entry["name"].rstrip("/"): entry["size"] for entry in client.ls(self.url, detail=True)}
            return {key.rpartition("/")[2]: size or 0 for key, size in found.items() if key != own}
        return {}

    def exists(self) -> bool:
        """Whether the object or prefix exists. Unlike fsspec's method, this raises OSError in an outage."""
        try:
            self._get(lambda client: client.info(self.url))
        except FileNotFoundError:
            return False
        return True

    is_dir = exists

    def stat(self) -> Stat:
        return self._get(lambda client: Stat(client.size(self.url), client.modified(self.url).timestamp()))

    def sizes(self) -> dict[str, int]:
        """Return the size of each object directly below this prefix by name, without a request for each."""
        return self._call(self._listing)

    def iterdir(self) -> list[ObjectPath]:
        return [self / name for name in sorted(self.sizes())]

    def glob(self, pattern: str) -> Iterator[ObjectPath]:
        """Yield the paths that match ``pattern``, level by level to avoid listing all checkpoints' files."""
        first, _, rest = pattern.partition("/")
        if set(first) & set("*?["):
            matches = [child for child in self.iterdir() if fnmatch.fnmatchcase(child.name, first)]
        else:
            matches = [self / first] if rest or (self / first).exists() else []
        for match in matches:
            yield from match.glob(rest) if rest else (match,)

    def read_range(self, start: int, end: int) -> bytes:
        return self._get(lambda client: bytes(client.cat_file(self.url, start=start, end=end)), end - start)

    def read_bytes(self) -> bytes:
        return self._get(lambda client: bytes(client.cat_file(self.url)))

    def read_text(self) -> str:
        return self.read_bytes().decode()

    def write_bytes(self, content: bytes, exclusive: bool = False) -> None:
        """Store the object, which appears whole or not at all. If ``exclusive``, raise FileExistsError
        instead of replacing one."""
        mode = "create" if exclusive else "overwrite"
        try:
            self._call(lambda client: client.pipe_file(self.url, content, mode=mode), len(content))
        except OSError:
            if exclusive and self.exists():  # back ends differ in how they report that
                raise FileExistsError(self.url) from None
            raise

    def upload[T](self, produce: Callable[[Write], T]) -> T:
        """Upload this object in parts: call ``produce`` with a function that writes to it, and return the
        result of ``produce``. A retry calls ``produce`` again."""

        def attempt(client: Any) -> T:
            file = request(lambda: client.open(self.url, "wb", block_size=PART_BYTES))

            def write(content: memoryview) -> None:
                while content:
                    room = PART_BYTES - file.tell() % PART_BYTES
                    if len(content) < room:  # it is only buffered
                        file.write(content)
                    else:
                        request(functools.partial(file.write, content[:room]), PART_BYTES)
                    content = content[room:]

            try:
                result = produce(write)
                request(file.close, file.tell() % PART_BYTES)
                return result
            finally:
                file.closed = True  # or the garbage collector would complete a failed upload

        return self._with_client(attempt)

    def copy_to(self, url: str) -> None:
        """Have the server copy this object, so that its bytes are not uploaded again."""
        self._call(lambda client: client.cp_file(self.url, url), self.stat().st_size)

    def unlink(self, missing_ok: bool = True) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._call(lambda client: client.rm_file(self.url))

    def unlink_in_bulk(self, names: list[str]) -> list[str]:
        """Delete the objects ``names`` below this prefix, and return those that are still there. Some servers
        cannot delete in bulk, and s3fs hides the errors of single keys."""
        with contextlib.suppress(OSError):
            for first in range(0, len(names), DELETE_KEYS):
                urls = [f"{self.url}/{name}" for name in names[first : first + DELETE_KEYS]]
                self._call(operator.methodcaller("rm", urls))
        return sorted(self.sizes().keys() & names)

    def rmdir(self) -> None:
        """Remove the empty folder that a bucket with a hierarchical namespace keeps, which S3 never does.
        Errors are ignored: other buckets have no such folder, and the next rotation tries again."""
        with contextlib.suppress(OSError):
            if not (self.url.startswith("s3://") or self.sizes()):
                self._call(lambda client: client.rm(self.url))  # adlfs's rmdir deletes only containers


def as_object(path: object) -> ObjectPath | None:
    """Return ``path`` if it is in an object store, and None if it is a local path."""
    return path if isinstance(path, ObjectPath) else None


def is_url(text: object) -> bool:
    """Whether ``text`` begins with a scheme, also after ``Path`` has merged its two slashes."""
    return _URL.fullmatch(str(text)) is not None


def location(text: object) -> Path:
    """Return the folder or the object store's prefix that ``text`` names. Raises ConfigError.

    For an object store, the result is an ``ObjectPath`` cast to ``Path``, since all callers use it as one.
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
