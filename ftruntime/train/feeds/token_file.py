"""Presents a flat file of token ids, such as nanoGPT's ``train.bin``, as a dataset."""

import os
import zlib
from pathlib import Path
from typing import BinaryIO

import numpy as np
import torch
from torch.utils.data import Dataset

from ftruntime.protocol.errors import ConfigError

WINDOWS = 16  # of 64 bytes each, by which a file that was written again is told from one that was touched


class TokenFile(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """A dataset over a file of token ids. Sample i is a pair of int64 tensors (inputs, targets): block i of
    ``block_size`` tokens, and the same block shifted by one token.

    ``dtype`` and ``header_bytes`` describe a raw file; a ``.npy`` file states both itself. Raises ConfigError
    for a file that is missing, too short, or not made of such integers.
    """

    def __init__(
        self, path: str | Path, block_size: int, dtype: str = "uint16", header_bytes: int = 0
    ) -> None:
        self._path = Path(path).absolute()
        self._block_size = block_size
        try:
            with self._path.open("rb") as file:
                is_npy = file.read(6) == b"\x93NUMPY"
                size = self._size = os.fstat(file.fileno()).st_size
                self._version = _version_of(file)
                self._checksum = self._sampled(file)
            self._dtype = np.dtype(dtype)
            self._header_bytes = header_bytes
            if is_npy:
                array = np.load(path, mmap_mode="r")
                if array.ndim != 1:
                    raise ValueError(f"its shape is {array.shape}; flatten it")
                self._dtype = array.dtype
                self._header_bytes = array.offset
        except (OSError, TypeError, ValueError) as error:
            raise ConfigError(f"cannot read token file {path}: {error}") from None
        self._tokens, rest = divmod(size - self._header_bytes, self._dtype.itemsize)
        if rest or self._dtype.kind not in "iu":
            raise ConfigError(f"{path} ({size} bytes) is not made of {self._dtype} token ids: give its dtype")
        if not 0 < block_size < self._tokens:
            raise ConfigError(
                f"block_size is {block_size}: make it above 0 and below the {self._tokens} tokens of {path}"
            )

    def __len__(self) -> int:
        return (self._tokens - 1) // self._block_size

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is not among the {len(self)} samples of {self._path}")
        # Not a memory map: there, a storage error is a SIGBUS that names no sample.
        offset = self._header_bytes + index * self._block_size * self._dtype.itemsize
        with self._path.open("rb") as file:
            tokens = np.fromfile(file, self._dtype, self._block_size + 1, offset=offset)
            if len(tokens) <= self._block_size:
                raise OSError(f"{self._path} became shorter while it was in use")
            if (version := _version_of(file)) != self._version and self._sampled(file) != self._checksum:
                raise OSError(f"{self._path} got other content while it was in use")
            self._version = version
        return torch.from_numpy(tokens[:-1].astype(np.int64)), torch.from_numpy(tokens[1:].astype(np.int64))

    def _sampled(self, file: BinaryIO) -> int:
        offsets = (self._size * window // WINDOWS for window in range(WINDOWS))
        return zlib.crc32(b"".join(os.pread(file.fileno(), min(64, self._size - at), at) for at in offsets))


def _version_of(file: BinaryIO) -> tuple[int, int]:
    found = os.fstat(file.fileno())
    return found.st_ino, found.st_mtime_ns
