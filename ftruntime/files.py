"""Decodes the files that users save, and writes files that must appear whole."""

from __future__ import annotations

import logging
import os
from pathlib import Path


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
