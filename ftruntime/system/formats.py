"""Checks the format version of stored files, and builds the error messages for a version that is too new.

A file without a number has format 1, because the first release numbered few of its files. A change to a
file's meaning needs a higher number, and lower numbers must stay readable. A new kind of journal entry needs
no new number, because every release rejects an unknown kind and names it. A JSON file stores the number under
a key. From format 2 on, a binary log of length-prefixed blocks begins with ``header(number)``, which the
first release reads as a block of impossible length.
"""

import struct
from typing import Final

import msgspec

from ftruntime.protocol.errors import ConfigError

FIRST: Final = 1
MARK: Final = b"FTFM"
_HEADER: Final = struct.Struct("<4sI")
HEADER_BYTES: Final = _HEADER.size


def refusal(number: object, known: int, key: str = "format") -> str:
    """Return why format ``number`` cannot be read, or "" if it can. Callers prefix the file's name.

    known: the highest format that the reader supports
    """
    if type(number) is not int or number < FIRST:
        shown = msgspec.json.encode(number).decode()
        return f"{key}: {shown} is no number of a format; write {known}"
    if number > known:
        remedy = "install a newer fthsdp"
        return f"{key} {number} is newer than {known}, the newest that this fthsdp reads; {remedy}"
    return ""


def refusal_of_json(content: bytes, known: int) -> str:
    """Return why the format number in the JSON object ``content`` cannot be read, or "" if it can. Content
    that is no such object also gives "", because the caller's parser reports it."""
    try:
        number = msgspec.json.decode(content, type=dict[str, msgspec.Raw]).get("format")
    except RecursionError:
        return "it is nested too deeply; use the file as fthsdp wrote it"
    except msgspec.DecodeError:
        return ""
    return "" if number is None else refusal(msgspec.json.decode(number), known)


def checked_json(content: bytes, known: int, file: object, error: type[Exception] = ConfigError) -> bytes:
    """Return the ``content`` of ``file``, or raise ``error`` if its format number cannot be read."""
    if why := refusal_of_json(content, known):
        raise error(f"{file}: {why}")
    return content


def header(number: int) -> bytes:
    """Return the first bytes of a binary log file, which give its format version ``number``."""
    return _HEADER.pack(MARK, number)


def refusal_of_blocks(start: bytes, known: int) -> str:
    """Check the format version in ``start``, a binary log's first bytes. Return an error message, or ""."""
    if len(start) < HEADER_BYTES or not start.startswith(MARK):
        return ""
    return refusal(_HEADER.unpack_from(start)[1], known)
