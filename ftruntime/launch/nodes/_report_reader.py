"""Decodes of a node's report only the part that changes while its ranks train.

Each report has the node's whole state, and a launcher may get twelve thousand a second. The fields that
change in every second come last, so most reports begin with the same bytes as the one before.
"""

from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from ftruntime.health.heartbeat import Vitals
from ftruntime.health.step_count import StepCount
from ftruntime.wire import decoder
from ftruntime.wire.frames import SENSELESS, Buffer

from .node_messages import NodeReport


class Advance(msgspec.Struct, frozen=True, gc=False):
    """The last fields of a ``NodeReport`` whose others have not changed."""

    steps: StepCount
    vitals: Vitals


class _RawAdvance(msgspec.Struct):
    steps: msgspec.Raw = msgspec.Raw()
    vitals: msgspec.Raw = msgspec.Raw()


_decode_raw: Final = msgspec.msgpack.Decoder(_RawAdvance).decode
decode_report: Final = decoder(NodeReport)
_decode_advance: Final = msgspec.msgpack.Decoder(Advance).decode
_MAP_HEADER: Final = bytes([0x80 + len(Advance.__struct_fields__)])  # of msgpack


class ReportReader:
    """Decodes the reports of one connection."""

    __slots__ = ("_beginning", "_report")

    def __init__(self) -> None:
        self._beginning = b""  # of the last whole report, up to its last fields

    def decode(self, body: Buffer) -> NodeReport | Advance:
        """Return the report, or its last fields if only they can have changed. Raises FrameError."""
        content, beginning = bytes(body), self._beginning
        if beginning and content.startswith(beginning):
            try:
                return _decode_advance(_MAP_HEADER + content[len(beginning) :])
            except SENSELESS:
                pass  # the other decoder says what is wrong
        report: NodeReport = decode_report(content)
        end = msgspec.msgpack.encode(_decode_raw(content))[len(_MAP_HEADER) :]
        self._beginning = content.removesuffix(end)
        self._report = report
        return report

    def whole(self, message: NodeReport | Advance) -> NodeReport:
        """Return the report for which ``decode`` has just returned ``message``."""
        return message if isinstance(message, NodeReport) else replace(self._report, **asdict(message))
