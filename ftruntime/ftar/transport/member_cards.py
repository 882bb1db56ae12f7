"""Defines a member's *card*: the connection details that it publishes, so that other members can reach it and
can tell when its process has ended."""

import os
from pathlib import Path

import msgspec

from .wire import WireError


class Process(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a process by its ``pid`` and its ``namespace``, which names a host's boot and a PID
    namespace, and is empty if unknown."""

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
        """Return True if the process has certainly ended. For a process on another host that is never
        known."""
        if not self.is_local():
            return False
        try:
            os.kill(self.pid, 0)
        except OSError as error:
            return isinstance(error, ProcessLookupError)
        return False


class MemberCard(msgspec.Struct, frozen=True):
    """A member's connection details for the Python transport (``wire``) and for the C++ polling loop
    (``loop``). ``loop_version`` is 0 if the member has no C++ loop."""

    wire: bytes
    process: Process
    dtypes: tuple[str, str]  # the dtype of gradients, and the dtype on the wire
    loop_version: int = 0
    loop: bytes = b""


def read_card(card: bytes) -> MemberCard:
    """Decode a member's card. Raises WireError if it cannot be decoded."""
    try:
        return msgspec.msgpack.decode(card, type=MemberCard)
    except msgspec.DecodeError as error:
        raise WireError(f"its card cannot be read ({error}): run the same fthsdp on all replicas") from None
