"""Writes and reads *notes*: small JSON files that hold one value, a format version and a checksum."""

from pathlib import Path
from typing import Final

import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.formats import checked_json

from .catalogue import checked, create_once, durable, with_checksum

FORMAT: Final = 2  # 1 has no checksum


class _Note(msgspec.Struct):
    value: msgspec.Raw


def write_note(file: Path, value: object, format: int = FORMAT) -> None:
    """Store ``value`` in ``file``, atomically and with a checksum. Raises OSError."""
    durable(file, with_checksum({"format": format, "value": value}))


def create_note(file: Path, value: object) -> None:
    """Store ``value`` in ``file`` unless that exists. Of several writers the first wins. Raises OSError."""
    create_once(file, with_checksum({"format": FORMAT, "value": value}))


def read_note[T](file: Path, kind: type[T], format: int = FORMAT) -> T | None:
    """Return the value in ``file``, or None if there is no such file. Raises OSError and ConfigError."""
    try:
        content = file.read_bytes().decode("utf-8-sig", "replace").encode()
    except FileNotFoundError, NotADirectoryError:
        return None
    checked_json(content, format, file)
    try:
        if kind is str and not content.lstrip().startswith(b"{"):  # a path without a number has format 1
            return msgspec.convert(content.decode().rstrip("\r\n"), kind)
        return msgspec.json.decode(msgspec.json.decode(checked(content), type=_Note).value, type=kind)
    except ValueError as error:
        raise ConfigError(f"{file} is damaged ({error}): restore it, or delete it") from None
