"""Writes a benchmark's results into its page, whose other text is written by hand."""

from __future__ import annotations

from pathlib import Path

BEGIN = "<!-- measured -->\n"
END = "\n<!-- end -->"


def write_measured(page: Path, text: str) -> None:
    """Replace what stands between the two markers of ``page`` with ``text``."""
    before, _, rest = page.read_text(encoding="utf-8").partition(BEGIN)
    after = rest[rest.index(END) :]
    page.write_text(before + BEGIN + text.strip() + after, encoding="utf-8")
