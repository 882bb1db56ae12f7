"""Frames: what travels over a connection.

    body length (u32) | payload length (u32) | body (msgpack) | payload (raw bytes)

The body is one struct of a union that both ends know: nothing that arrives is ever executed, as a pickle
would be. Bulk data is a payload, which is neither encoded nor copied on its way to the socket, and is read
straight into the memory that the receiver names.
"""

import copy
import functools
import operator
import struct
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

HEADER: Final = struct.Struct("<II")
MAX_BODY: Final = 64 << 20  # bytes; a head of a job of thousands of replicas has a few megabytes
MAX_PAYLOAD: Final = (1 << 32) - 1

_encode = msgspec.msgpack.Encoder().encode
Buffer = bytes | bytearray | memoryview
# Decoder errors, including excessive nesting and, with the oldest supported msgspec, invalid text.
SENSELESS: Final = (msgspec.MsgspecError, RecursionError, UnicodeDecodeError)


class FrameError(ValueError):
    """An invalid frame. The message names the defect."""


class Frame:
    """An outgoing message with an optional raw payload, encoded for sending on a connection.

    views:  what is left to send
    tag:    identifies it for ``Connection.withdraw``
    done:   called when the socket has taken all of it
    lent:   send the payload, one writable view, without a copy; it must not change until the peer reads it
    begun:  some of it is out already: it cannot be withdrawn any more
    """

    __slots__ = ("begun", "done", "lent", "message", "size", "tag", "views")

    def __init__(
        self,
        message: msgspec.Struct,
        payload: Sequence[Buffer] = (),
        tag: object = None,
        done: Callable[[], object] | None = None,
        lent: bool = False,
    ) -> None:
        self.message, body = message, _encode(message)
        parts = [memoryview(part).cast("B") for part in payload if len(part)] if payload else ()
        length = sum(map(len, parts)) if parts else 0
        if len(body) > MAX_BODY or length > MAX_PAYLOAD:
            raise FrameError(f"a frame of {len(body)} + {length} bytes is larger than a frame can be")
        self.views = [memoryview(HEADER.pack(len(body), length) + body), *parts]
        self.size = HEADER.size + len(body) + length
        self.tag, self.done, self.begun = tag, done, False
        self.lent = lent and len(parts) == 1

    def again(self) -> Frame:
        """Return a copy for another connection, without encoding again. Call it before this frame is sent."""
        other = copy.copy(self)
        other.views = list(self.views)
        return other


def decoder(*types: type[msgspec.Struct]) -> Callable[[Buffer], Any]:
    """Return a function that decodes one of the tagged structs ``types``, and else raises FrameError."""
    decode = msgspec.msgpack.Decoder(functools.reduce(operator.or_, types)).decode

    def read(body: Buffer) -> Any:
        try:
            return decode(body)
        except SENSELESS as error:
            raise FrameError(f"a body that is no message: {error}") from None

    return read
