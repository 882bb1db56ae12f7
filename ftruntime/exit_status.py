"""Defines the exit status that forbids a restart, here because ``copies.py`` must not import a driver."""

from typing import Final

FOR_GOOD: Final = 76  # the launcher starts no other life: the process is fenced, or the job stops
