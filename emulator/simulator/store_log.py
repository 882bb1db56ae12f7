"""Reads the heads that a job's store writes to its disk, which say what was committed and rolled back."""

from collections.abc import Iterator
from typing import Final

import msgspec

from ftruntime.protocol.head import Head
from ftruntime.protocol.store import Cas
from ftruntime.stores.durable import LOG, LoggedBatch, LoggedEndpoint, LoggedRequest
from ftruntime.stores.wal import record_at

_decode: Final = msgspec.msgpack.Decoder(LoggedRequest | LoggedEndpoint | LoggedBatch).decode


def log_of(folder: str) -> str:
    return f"{folder}/store/{LOG}"


def heads_in(appended: bytes) -> Iterator[Head]:
    """Yield the heads in the bytes of one write to the log, which are at most one record."""
    if (body := record_at(appended, 0)) is not None:
        record = _decode(body)
        for change in record.changes if isinstance(record, LoggedBatch) else [record]:
            if isinstance(change, LoggedRequest) and isinstance(change.request, Cas):
                yield change.request.head
