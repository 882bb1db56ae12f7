"""Sends credits as one-sided writes of 8 bytes into the memory of the left neighbour (ftar/README.md).

Acknowledgements are cumulative, so the latest supersedes earlier ones and none needs its own message. Every
member has a *cell* for each replica, which only that replica writes. It holds the round and the count of
consumed chunks in one word, which is written atomically.
"""

from dataclasses import dataclass
from typing import Any, Final

import torch

from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack

CELLS: Final = 4096  # one for each replica; 32 KiB in all
BYTES: Final = 8
BITS: Final = 32  # the low bits of a cell, which count chunks


@dataclass(slots=True)
class _Link:
    """Holds the reusable nixl transfer that writes credits to one peer. ``wanted`` is the latest value that
    the peer must get."""

    write: Any
    busy: bool = False
    posted: int = 0
    wanted: int = 0


class Credits:
    """Sends and receives chunk acknowledgements (credits) as 8-byte remote writes through nixl's ``agent``.
    ``address`` is the start of the array into which other members write theirs."""

    def __init__(self, agent: Any, replica: int) -> None:
        self._agent = agent
        self._replica = replica
        own, given = (torch.zeros(CELLS, dtype=torch.int64) for _ in range(2))
        self._registered = [agent.register_memory(cells) for cells in (own, given)]
        self.address = own.data_ptr()
        self._given_at = given.data_ptr()
        self._own = own.numpy().data
        self._given = given.numpy().data
        self._seen = [0] * CELLS
        self._links: dict[MemberId, _Link] = {}

    def give(self, peer: MemberId, agent: str, address: int, ack: Ack) -> None:
        """Write ``ack`` into ``peer``'s credit array at ``address``. A later ack may replace an unsent
        one."""
        link = self._links.get(peer)
        if link is None:
            link = self._links[peer] = _Link(self._write(peer, agent, address))
        link.wanted = ack.round << BITS | ack.count
        self._go_on(peer, link)

    def _write(self, peer: MemberId, agent: str, address: int) -> Any:
        mine = [(self._given_at + BYTES * peer.replica, BYTES, 0)]
        theirs = [(address + BYTES * self._replica, BYTES, 0)]
        both = (self._agent.get_xfer_descs(rows, "DRAM") for rows in (mine, theirs))
        return self._agent.initialize_xfer("WRITE", *both, agent, b"")

    def busy(self) -> list[MemberId]:
        """Return the peers to which a credit is still being written."""
        return [peer for peer, link in self._links.items() if link.busy]

    def go_on(self, peer: MemberId) -> None:
        """Poll the write to ``peer``, and post a waiting credit if it has completed."""
        link = self._links[peer]
        link.busy = _is_busy(self._agent.check_xfer_state(link.write))
        self._go_on(peer, link)

    def _go_on(self, peer: MemberId, link: _Link) -> None:
        if not link.busy and link.posted != link.wanted:
            self._given[peer.replica] = link.posted = link.wanted
            link.busy = _is_busy(self._agent.transfer(link.write))

    def got(self, peer: MemberId) -> Ack | None:
        """Return the credit that ``peer`` has written since the last call, or None."""
        word = self._own[peer.replica]
        if word == self._seen[peer.replica]:
            return None
        self._seen[peer.replica] = word
        return Ack(word >> BITS, peer.incarnation, word & (1 << BITS) - 1)

    def forget(self, peer: MemberId) -> None:
        """Free the nixl transfer handle for credits to ``peer``, whose connection has ended or changed."""
        link = self._links.pop(peer, None)
        if link is not None:
            link.write.release()

    def close(self) -> None:
        for peer in list(self._links):
            self.forget(peer)
        for registered in self._registered:
            self._agent.deregister_memory(registered)


def _is_busy(status: str) -> bool:
    """Whether a write is in flight. Raises RuntimeError if it failed, as all later ones will."""
    if status not in ("DONE", "PROC"):
        raise RuntimeError(f"a credit could not be written: {status}")
    return status == "PROC"
