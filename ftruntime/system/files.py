"""Reads the files that users save, and writes files that must appear whole."""

import errno
import logging
import os
import zlib
from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, TypeAlias

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_FILE_MIB, MOST_ROWS

Unpackers: TypeAlias = Mapping[bytes, Callable[[Any], Any]]  # such as ``gzip.open``, by a file's first bytes


def read_bounded(path: Path, most_mib: int = MOST_FILE_MIB, unpackers: Unpackers | None = None) -> bytes:
    """Return a file's content. Raises OSError, also if it has more than ``most_mib``. The bytes are counted,
    since neither a pipe nor an archive tells its size."""
    with path.open("rb") as file:
        unpack = next(
            (each for mark, each in (unpackers or {}).items() if file.peek(8).startswith(mark)), None
        )
        pieces = iter(partial((unpack(file) if unpack else file).read, 1 << 20), b"")
        if os.fstat(file.fileno()).st_size <= most_mib << 20:
            content = list(islice(pieces, most_mib))
            if not any(pieces):
                return b"".join(content)
    raise OSError(errno.EFBIG, f"it has more than {most_mib:,} MiB", str(path))


def read_input(path: Path, what: str, most_mib: int, unpackers: Unpackers | None = None) -> bytes:
    """Return the content of a file that the user has named as ``what``, such as "a schedule file". Raises
    ConfigError, before whose message the caller puts the path."""
    try:
        return read_bounded(path, most_mib, unpackers)
    except FileNotFoundError:
        raise ConfigError("no such file; check the path") from None
    except IsADirectoryError:
        raise ConfigError(f"is a directory; name {what}") from None
    except (OSError, EOFError, ValueError, zlib.error) as error:
        is_long = getattr(error, "errno", None) == errno.EFBIG
        remedy = f"name {what} that is smaller" if is_long else "check the path and the file"
        raise ConfigError(f"cannot be read ({getattr(error, 'strerror', None) or error}); {remedy}") from None


def read_number(path: Path) -> int:
    """Return the number in a file, or 0 if it cannot be read, as while it is written or after a kill."""
    try:
        return int(path.read_text())
    except OSError, ValueError:
        return 0


def check_rows(content: bytes) -> None:
    """Raise ConfigError if ``content`` has more lines or JSON objects than a parser should hold."""
    is_json = content[:1000].translate(None, b"[ \t\r\n\0\xef\xbb\xbf\xfe\xff")[:1] in (b"{", b"]")
    objects = content.count(b"{") + content.count(b"[") if is_json else 0
    if (rows := max(objects, content.count(b"\n"), content.count(b"\r"))) > MOST_ROWS:
        raise ConfigError(f"has {rows:,} lines or JSON objects; keep at most {MOST_ROWS:,}")


def decoded(raw: bytes) -> str:
    """Return the text of a file in UTF-8, in UTF-16 with its mark, or as Western spreadsheets save it.
    Other bytes give some text too, so the caller's parser must refuse them."""
    # Not charset_normalizer, which guesses from the content: it takes some valid UTF-8 for cp1252.
    from bs4 import UnicodeDammit  # late, because every rank imports this module

    logging.getLogger("bs4.dammit").setLevel(logging.ERROR)  # it warns of an empty file
    return UnicodeDammit(raw, user_encodings=["utf-8", "cp1252", "latin-1"]).unicode_markup or ""


def write_atomic(path: Path, content: bytes) -> None:
    """Replace ``path``, so that neither a reader nor a kill finds a part of it. The content may still be lost
    in a power cut. Raises OSError."""
    draft = path.with_name(f".{path.name}.{os.getpid()}.part")
    try:
        draft.write_bytes(content)
        os.replace(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def write_all(file: int, content: bytes) -> None:
    """Write all of ``content``. On a full disk a write is short, and only the next one raises OSError."""
    view = memoryview(content)
    while view:
        view = view[os.write(file, view) :]


def remove_result(path: Path | None) -> None:
    """Delete an earlier output, which must not pass for the next. ``/dev/stdout`` and links to it stay."""
    if path is not None and path.is_file():
        targets = [path]
        while targets[-1].is_symlink():
            targets.append(targets[-1].parent / targets[-1].readlink())
        if {"/dev", "/dev/fd", "/proc/self/fd"}.isdisjoint(os.path.abspath(one.parent) for one in targets):
            path.unlink()


def flush(folder: Path) -> None:
    """Sync the directory ``folder``, so that files created or renamed in it survive a power loss."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
