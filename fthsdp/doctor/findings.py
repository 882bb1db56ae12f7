"""Defines the data types of ``fthsdp doctor``: its settings, its check results and its report file."""

from typing import Any, Final, Literal

import msgspec

FORMAT: Final = 1
STOPPED: Final = 3  # the exit status of a member that has reported why it cannot go on
MEETING: Final = "meeting"
KILL: Final = "a killed member"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the settings of one of the two processes (members) that run the checks of ``fthsdp doctor``.

    index:    0 for the member that listens at ``port`` of its own address, 1 for the one that dials ``host``
    remote:   whether the other member is on another host
    gpu:      the number of the member's GPU; it wraps around if the host has fewer
    seconds:  how long all-reduce results are compared under load
    checkpoints:  the folder or URL to test as checkpoint storage, or ""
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
    """Holds one check's result. ``text`` is the message with any remedy; ``facts`` go to the JSON report."""

    check: str
    status: Literal["ok", "warning", "failed", "skipped"]
    text: str
    facts: dict[str, Any] = {}
    member: int = 0


class Begun(msgspec.Struct, frozen=True, tag=True):
    """Tells the parent process that ``check`` has begun, and must end within ``limit_s`` seconds."""

    check: str
    limit_s: float


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the doctor's file. ``complete`` is false if the doctor was interrupted."""

    format: int = FORMAT
    complete: bool
    request: Request
    findings: list[Finding]
