"""Lets ``torch.save`` and safetensors leave holes in their files where large placeholders would be.

Those are zeros, so the files read as before, and take almost no disk.
"""

import contextlib
import ctypes
import json
import os
import shutil
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial, wraps
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.system.after_import import when_imported

from ..gpu.cuda_module import replace
from .user_tests import is_testing

LARGE_BYTES: Final = 1 << 20
HEADER_SIZE: Final = struct.Struct("<Q")  # with which a file of safetensors begins


def save_sparsely(compute_bytes: int) -> None:
    """``compute_bytes`` is the size up to which a tensor on a mock GPU has values."""
    open_archive = torch.serialization._open_zipfile_writer
    copy_to_host: Any = torch.UntypedStorage.cpu
    saving = threading.local()

    def to_host(storage: torch.UntypedStorage) -> Any:
        """The mock's bytes for such a storage are not zeros, and would take the host's memory too."""
        is_large = storage.is_cuda and storage.nbytes() > compute_bytes and not is_testing()
        if getattr(saving, "now", False) and is_large:
            return torch.zeros(storage.nbytes(), dtype=torch.uint8, device="cpu").untyped_storage()
        return copy_to_host(storage)

    @contextlib.contextmanager
    def open_sparse_archive(file: Any) -> Iterator[object]:
        with open_archive(file) as archive:
            can_seek = not hasattr(file, "write") or getattr(file, "seekable", bool)()
            saving.now = True
            try:
                yield _SparseArchive(archive) if can_seek else archive
            finally:
                saving.now = False

    replace(torch.serialization, _open_zipfile_writer=open_sparse_archive)
    replace(torch.UntypedStorage, cpu=to_host)
    replace(shutil, copyfile=partial(_copy_with_holes, shutil.copyfile))
    when_imported("safetensors.torch", _adapt_safetensors)


def _copy_with_holes(copy_whole: Any, src: Any, dst: Any, **options: Any) -> Any:
    """As in ``shutil.copyfile("last.pt", "best.pt")``, which would fill them. If cp fails, that raises."""
    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        found = os.lstat(src)
        if found.st_size - 512 * found.st_blocks > LARGE_BYTES:
            subprocess.run(["cp", "--sparse=always", "-T", "--", src, dst], check=True, capture_output=True)
            return dst
    return copy_whole(src, dst, **options)


def _is_placeholder(address: int, size: int) -> bool:
    if size <= LARGE_BYTES or ctypes.string_at(address, 1) != b"\0":
        return False
    each_and_next = ctypes.c_void_p(address), ctypes.c_void_p(address + 1)
    return not ctypes.CDLL(None).memcmp(*each_and_next, ctypes.c_size_t(size - 1))


class _SparseArchive:
    def __init__(self, archive: Any) -> None:
        self._archive = archive

    def __getattr__(self, name: str) -> Any:
        return getattr(self._archive, name)

    def write_record(self, name: str, content: Any, size: int) -> None:
        if isinstance(content, torch.UntypedStorage) and _is_placeholder(content.data_ptr(), size):
            self._archive.write_record_metadata(name, size)  # it seeks past the content
        else:
            self._archive.write_record(name, content, size)


def _adapt_safetensors() -> None:
    library = sys.modules["safetensors.torch"]
    save_whole = library.save_file

    @wraps(save_whole)
    def save_file(tensors: Any, filename: Any, metadata: dict[str, str] | None = None) -> None:
        named = tensors.items() if isinstance(tensors, dict) else ()
        large = {name: tensor for name, tensor in named if _is_large_placeholder(tensor)}
        if not large:
            save_whole(tensors, filename, metadata)
            return
        # With one element of each, the library still refuses tied weights, and orders the tensors.
        firsts = {name: tensor.view(-1)[:1] for name, tensor in large.items()}
        _write_with_holes(library.save(tensors | firsts, metadata), large, filename)

    replace(library, save_file=save_file)


def _is_large_placeholder(tensor: object) -> bool:
    if type(tensor) not in (Tensor, torch.nn.Parameter):
        return False
    assert isinstance(tensor, Tensor)
    if tensor.is_meta or tensor.layout != torch.strided or not tensor.is_contiguous():
        return False
    return tensor.nbytes > LARGE_BYTES and _is_placeholder((held := tensor.cpu()).data_ptr(), held.nbytes)


def _write_with_holes(saved: bytes, large: dict[str, Tensor], filename: Any) -> None:
    """Write the file ``saved``, with each of the ``large`` tensors at its full size."""
    start = HEADER_SIZE.size + HEADER_SIZE.unpack_from(saved)[0]
    header = json.loads(saved[HEADER_SIZE.size : start])
    contents, size = {}, 0
    for name in sorted(header.keys() - {"__metadata__"}, key=lambda name: header[name]["data_offsets"]):
        begin, end = header[name]["data_offsets"]
        if name in large:
            header[name]["shape"] = large[name].shape
        elif end > begin:
            contents[size] = memoryview(saved)[start + begin : start + end]
        header[name]["data_offsets"] = (
            size,
            (size := size + (large[name].nbytes if name in large else end - begin)),
        )
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)  # the tensors must stay aligned
    with open(filename, "wb") as file:
        start = file.write(HEADER_SIZE.pack(len(text)) + text)
        for offset, content in contents.items():
            file.seek(start + offset)
            file.write(content)
        file.truncate(start + size)
