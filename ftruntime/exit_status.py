"""Holds the exit status that a driver shares with ``copies.py``, which must not import a driver."""

from typing import Final

FOR_GOOD: Final = 76  # the launcher starts no other life: the process is fenced, or the job stops
