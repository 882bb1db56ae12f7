"""Defines the exit status with which a rank tells its launcher not to restart it. It has its own module so
that ``plain_script/copies.py`` can use it without importing a driver."""

from typing import Final

FOR_GOOD: Final = 76  # the launcher starts no other life: the process is fenced, or the job stops
