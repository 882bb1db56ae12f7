"""Describes how a system call, or its function in Python, changes the paths among its arguments."""

from __future__ import annotations

import os
from typing import Final, NamedTuple


class Change(NamedTuple):
    """What a call does to a path.

    follows:        it acts on the file to which a link leads, and not on the link
    keeps_content:  it may leave some of that file's bytes
    must_exist:     whether the call fails unless the path exists (True), or if it does (False)
    may_only_read:  it opens the file for reading and writing, as SQLite tries even for a query
    """

    follows: bool
    keeps_content: bool
    must_exist: bool | None
    may_only_read: bool = False


CREATE: Final = Change(False, False, False)
REMOVE: Final = Change(False, False, True)
REPLACE: Final = Change(False, False, None)
EDIT: Final = Change(True, True, True)
REWRITE: Final = Change(True, False, None)
WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
AT_SYMLINK_NOFOLLOW: Final = 0x100


class Operand(NamedTuple):
    """Says which arguments of a call hold a ``path``, the descriptor of its ``folder``, and its ``flags``.
    Without a ``change``, those are the flags of ``open``."""

    path: int
    change: Change | None
    folder: int | None = None
    flags: int | None = None

    def change_with(self, flags: int) -> Change | None:
        """Return the change that a call with these ``flags`` makes, or None if it only reads."""
        if self.change is not None:
            return REMOVE if flags & AT_SYMLINK_NOFOLLOW else self.change
        if flags & os.O_CREAT and flags & os.O_EXCL:
            return CREATE
        must_exist = None if flags & os.O_CREAT else True
        may_only_read = flags & (os.O_RDWR | os.O_TRUNC | os.O_APPEND) == os.O_RDWR
        return Change(True, not flags & os.O_TRUNC, must_exist, may_only_read) if flags & WRITING else None
