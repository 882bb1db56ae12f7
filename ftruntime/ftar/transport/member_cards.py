"""What a member publishes so that others can reach it, and can tell when its process has ended."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from .wire import WireError


class Process(msgspec.Struct, frozen=True, array_like=True):
    """``pid`` within ``namespace``, which names a boot of a host and a PID namespace; empty if unknown."""

    namespace: str
    pid: int

    @classmethod
    def this(cls) -> Process:
        try:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
            return cls(f"{boot} {os.readlink('/proc/self/ns/pid')}", os.getpid())
        except OSError:
            return cls("", os.getpid())

    def is_local(self) -> bool:
        return bool(self.namespace) and self.namespace == Process.this().namespace

    def has_ended(self) -> bool:
        """True only when that is certain, so never for a process of another host."""
        if not self.is_local():
            return False
        try:
            os.kill(self.pid, 0)
        except OSError as error:
            return isinstance(error, ProcessLookupError)
        return False


class MemberCard(msgspec.Struct, frozen=True):
    """Cards of the wire and of the native loop. ``loop_version`` is 0 for a member without one."""

    wire: bytes
    process: Process
    dtypes: tuple[str, str]  # of gradients, and on the wire
    loop_version: int = 0
    loop: bytes = b""


def read_card(card: bytes) -> MemberCard:
    """Raises WireError."""
    try:
        return msgspec.msgpack.decode(card, type=MemberCard)
    except msgspec.DecodeError as error:
        raise WireError(f"its card cannot be read ({error}): run the same fthsdp on all replicas") from None
