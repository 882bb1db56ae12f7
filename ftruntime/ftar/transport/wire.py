"""What FTAR needs of a network with one-sided writes (docs/ftar.md).

A member writes into the receive slots of its right neighbour, which only gets a notification. Three rules
keep this safe when any member aborts, dies or stalls:

* A send slot, and the receive slot behind it, are written again only when every earlier write of them is
  ``Done`` (!). So a resent chunk cannot overwrite a later one.
* A member that was granted slots for a round sends ``Quiet`` when none of its writes of that round can land
  any more. Only then are the slots granted again (!).
* If no ``Quiet`` arrives, ``revoke`` replaces the slots with other memory. The old memory stays unused while
  a write might still reach it.
"""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol, TypeAlias

import msgspec

from ftruntime.protocol.ids import Incarnation, MemberId, Round
from ftruntime.protocol.messages import Ack, Chunk, Join, Probe, Waiting


class Quiet(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """To the right neighbour of ``round``: no write of it will touch the granted slots any more."""

    round: Round
    incarnation: Incarnation


class Grant(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """To the left neighbour, with a Join: where the sender's receive slots are now (``Wire.card``)."""

    join: Join
    card: bytes


Word: TypeAlias = Join | Chunk | Ack | Probe | Waiting | Quiet | Grant
encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Word).decode


class Heard(NamedTuple):
    """Message ``word`` arrived from ``peer``; data written before it is visible."""

    peer: MemberId
    word: Word


class Done(NamedTuple):
    """Write number ``write`` has left its send slot, and has reached its target."""

    write: int


class Failed(NamedTuple):
    """Write number ``write`` failed, and has ended. ``status`` as the transport names it."""

    write: int
    status: str


class Gone(NamedTuple):
    """The connection to ``peer`` has ended. ``status`` as the transport names it."""

    peer: MemberId
    status: str


Sight: TypeAlias = Heard | Done | Failed | Gone


class Wire(Protocol):
    """One rank's network. No call waits; everything comes back from ``poll``."""

    @property
    def card(self) -> bytes:
        """What another rank needs to reach this one, and its receive slots as they are now."""

    def meet(self, peer: MemberId, card: bytes) -> None:
        """Connect to ``peer``, or update its slots. Raises WireError for an incompatible card."""

    def tell(self, peer: MemberId, word: Word) -> None:
        """Send a small message, in order with others to ``peer``. It is dropped if the peer is gone."""

    def credit(self, peer: MemberId, ack: Ack) -> None:
        """As ``tell``, but of consecutive credits only the last must be delivered, and none twice. Delivery
        may wait until this rank polls again."""

    def feel(self, peer: MemberId) -> None:
        """Ping ``peer``, so that its death is detected soon even without writes to it."""

    def write(self, peer: MemberId, slot: int, size: int, word: Word) -> int:
        """From the send slot to ``peer``'s receive slot of this number, then ``word``. Returns the write's
        number, which a Done or Failed will name."""

    def poll(self) -> list[Sight]:
        """Events since the last call, in order for each peer."""

    def part(self, peer: MemberId) -> None:
        """End the connection to ``peer``: writes to it are Failed, then it is Gone. Bytes of such a write may
        still arrive later."""

    def revoke(self, received: Any) -> None:
        """``received`` takes the place of the receive slots. ``card`` changes."""

    def close(self) -> None:
        """Release all resources."""


class WireError(Exception):
    """The transport cannot do what was asked, in one line."""
