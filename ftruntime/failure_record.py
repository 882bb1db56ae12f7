"""Lets a failing rank tell its launcher where it failed and with which kind of error (docs/launch.md).

The launcher names a file in ``FTHSDP_FAILURE_FILE``. The rank writes a record there before it exits, and the
launcher, or the node that started the rank, reads it after the exit.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

import msgspec

from .formats import refusal_of_json

VARIABLE: Final = "FTHSDP_FAILURE_FILE"
FORMAT: Final = 1
MESSAGE_CHARACTERS: Final = 1000
HANG: Final = "hang"
COMPUTES_DIFFERENTLY: Final = "ComputesDifferently"  # the replica gets other bits than the job
NEXT_PHASE: Final = "next phase"  # no failure: the script has reached its next Trainer, which needs a restart


class FailureRecord(msgspec.Struct, frozen=True):
    """Describes the failure that ends a rank.

    step:      the step at which the rank failed
    kind:      the class name of the exception, or a word such as ``HANG``
    message:   one line for people
    samples:   the stream and the first sample on which the rank was working, if it was
    culprits:  for the kind ``HANG``, the positions that held the replica up; none if the evidence names
               nobody. The rank that writes such a record has usually only waited
    """

    step: int
    kind: str
    message: str
    samples: tuple[int, int] | None = None
    format: int = FORMAT
    culprits: tuple[int, ...] = ()


def write_failure(record: FailureRecord) -> None:
    """Write ``record`` for the launcher, if there is one. Errors are ignored, so that a full disk cannot hide
    the failure. A recorded hang is overwritten only by another hang, since later errors follow from it.
    """
    if path := os.environ.get(VARIABLE):
        earlier = _read(Path(path))
        if earlier is not None and earlier.kind == HANG and record.kind != HANG:
            return
        short = msgspec.structs.replace(record, message=record.message[:MESSAGE_CHARACTERS])
        with contextlib.suppress(OSError, UnicodeError):
            Path(path).write_bytes(msgspec.json.encode(short))


def withdraw_failure() -> None:
    """Delete this rank's failure file, because the hang that it reported has ended by itself."""
    if path := os.environ.get(VARIABLE):
        take_failure(Path(path))


def take_failure(path: Path) -> FailureRecord | None:
    """Read and delete the record in ``path``. Returns None if the rank left none that can be read."""
    record = _read(path)
    with contextlib.suppress(OSError, UnicodeError):
        path.unlink()
    return record


def _read(path: Path) -> FailureRecord | None:
    try:
        content = path.read_bytes()
        return None if refusal_of_json(content, FORMAT) else msgspec.json.decode(content, type=FailureRecord)
    except (OSError, UnicodeError, msgspec.DecodeError):
        return None
