"""Writes a benchmark's results into its page, whose other text is written by hand."""

from __future__ import annotations

from pathlib import Path

END = "\n<!-- end -->"


def write_measured(page: Path, text: str, marker: str = "measured") -> None:
    """Replace what stands between ``marker`` and the next end marker of ``page`` with ``text``."""
    before, begin, rest = page.read_text(encoding="utf-8").partition(f"<!-- {marker} -->\n")
    after = rest[rest.index(END) :]
    page.write_text(before + begin + text.strip() + after, encoding="utf-8")
