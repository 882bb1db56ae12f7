"""What the doctor is asked to do, what it finds, and the file in which it is saved."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

FORMAT: Final = 1
STOPPED: Final = 3  # the exit status of a member that has reported why it cannot go on
MEETING: Final = "meeting"
KILL: Final = "a killed member"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The work of one of the two members of the doctor's ring.

    index:    0 for the member that listens at ``port`` of its own address, 1 for the one that dials ``host``
    remote:   whether the other member is on another host
    gpu:      the number of the member's GPU; it wraps around if the host has fewer
    seconds:  how long sums are compared under load
    checkpoints:  the folder or URL that is tried as their storage, or ""
    """

    index: int
    host: str
    port: int
    remote: bool
    interface: str
    gpu: int
    size_bytes: int
    seconds: float
    checkpoints: str = ""


class Finding(msgspec.Struct, frozen=True, tag=True):
    """The result of one check. ``text`` includes the remedy, and ``facts`` are for the file."""

    check: str
    status: Literal["ok", "warning", "failed", "skipped"]
    text: str
    facts: dict[str, Any] = {}
    member: int = 0


class Begun(msgspec.Struct, frozen=True, tag=True):
    """A member's announcement that it begins ``check``, which must end within ``limit_s``."""

    check: str
    limit_s: float


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the doctor's file. ``complete`` is false if the doctor was interrupted."""

    format: int = FORMAT
    complete: bool
    request: Request
    findings: list[Finding]
