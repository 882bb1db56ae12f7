"""An object store, with the calls of fsspec that the runtime makes.

``s3://cluster/KEY`` is kept at ``/cluster/KEY`` of the virtual disk, where faults and the judge find it.
An object appears whole and durable or not at all, and nothing can be renamed.
"""

import errno
import io
import sys
from datetime import UTC, datetime
from types import ModuleType
from typing import Any, Final

import fsspec

from .disk import File, Folder, Operation, disk
from .kernel import EPOCH_S, failure, kernel

SCHEME: Final = "s3:/"
REQUEST_S: Final = 1e-3


def _request(url: str, *operations: Operation) -> str:
    path = url.removeprefix(SCHEME)
    kernel.on_call()
    kernel.sleep(kernel.about(REQUEST_S))
    for operation in operations:
        for hazard in tuple(disk.hazards):
            hazard(operation, path)
    return path


def _object(path: str) -> File:
    if not isinstance(found := disk.find(path), File):
        raise failure(errno.ENOENT, path)
    return found


def _put(path: str, inode: File | Folder) -> None:
    if disk.find(parent := path.rpartition("/")[0]) is None:
        _put(parent, Folder())
    disk.put(path, inode)


class _Upload:
    def __init__(self, url: str) -> None:
        self._url = url
        self._content = io.BytesIO()
        self.write, self.tell = self._content.write, self._content.tell

    def close(self) -> None:
        Client().pipe_file(self._url, self._content.getvalue())


class Client:
    def _strip_protocol(self, url: str) -> str:
        return url.removeprefix(SCHEME)

    def ls(self, url: str, detail: bool) -> list[dict[str, Any]]:
        found = disk.find(path := _request(url, "look"))
        entries = sorted(found.entries.items()) if isinstance(found, Folder) else []
        return [{"name": f"{path}/{name}", "size": len(getattr(one, "content", ""))} for name, one in entries]

    def info(self, url: str) -> None:
        if disk.find(_request(url, "look")) is None:
            raise failure(errno.ENOENT, url)

    def size(self, url: str) -> int:
        return len(_object(_request(url, "look")).content)

    def modified(self, url: str) -> datetime:
        return datetime.fromtimestamp(EPOCH_S + _object(_request(url, "look")).modified_s, UTC)

    def cat_file(self, url: str, start: int = 0, end: int | None = None) -> bytes:
        return bytes(_object(_request(url, "read")).content[start:end])

    def pipe_file(self, url: str, content: bytes, mode: str = "overwrite") -> None:
        path = _request(url, "write", "sync")
        if mode == "create" and disk.find(path) is not None:
            raise failure(errno.EEXIST, url)
        kernel.record(content)
        _put(path, File(content))
        disk.on_rename(path)

    def open(self, url: str, mode: str, block_size: int) -> _Upload:
        return _Upload(url)

    def cp_file(self, url: str, target: str) -> None:
        path = _request(target, "write")
        _put(path, File(bytes(_object(self._strip_protocol(url)).content)))

    def rm_file(self, url: str) -> None:
        _object(path := _request(url, "delete"))
        disk.put(path, None)
        while not disk.folder(path := path.rpartition("/")[0]).entries:  # a prefix ends with its last object
            disk.put(path, None)

    def rm(self, urls: list[str]) -> None:
        for url in urls:
            self.rm_file(url)


def install() -> None:
    sys.modules["s3fs"] = ModuleType("s3fs")
    fsspec.url_to_fs = lambda url, **options: (Client(), url)
