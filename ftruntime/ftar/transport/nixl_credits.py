"""Credits by one-sided writes: 8 bytes that a member writes into its left neighbour (docs/ftar.md).

Acknowledgements are cumulative, so the latest supersedes earlier ones and none needs its own message. Every
member has a *cell* for each replica, which only that replica writes. It holds the round and the count of
consumed chunks in one word, which is written atomically.
"""

from __future__ import annotations

from typing import Any, Final

import torch

from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack

CELLS: Final = 4096  # one a replica; 32 KiB
BYTES: Final = 8
BITS: Final = 32  # of a word, for the chunks


class _Link:
    """A reusable write. ``wanted`` is the latest value that the peer must get."""

    __slots__ = ("busy", "posted", "wanted", "write")

    def __init__(self, write: Any) -> None:
        self.write, self.busy, self.posted, self.wanted = write, False, 0, 0


class Credits:
    """The credits of ``replica``, written through nixl's ``agent``. ``address``: of its own cells."""

    def __init__(self, agent: Any, replica: int) -> None:
        self._agent, self._replica = agent, replica
        own, given = (torch.zeros(CELLS, dtype=torch.int64) for _ in range(2))
        self._registered = [agent.register_memory(cells) for cells in (own, given)]
        self.address, self._given_at = own.data_ptr(), given.data_ptr()
        self._own, self._given = own.numpy().data, given.numpy().data
        self._seen = [0] * CELLS
        self._links: dict[MemberId, _Link] = {}

    def give(self, peer: MemberId, agent: str, address: int, ack: Ack) -> None:
        """Deliver ``ack``, or a later one, to ``peer``, whose cells are at ``address`` of ``agent``."""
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
        """Peers with a write in flight."""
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
        """The credit that ``peer`` has written since the last call, if any."""
        word = self._own[peer.replica]
        if word == self._seen[peer.replica]:
            return None
        self._seen[peer.replica] = word
        return Ack(word >> BITS, peer.incarnation, word & (1 << BITS) - 1)

    def forget(self, peer: MemberId) -> None:
        """Release the write to ``peer``, whose connection has ended or changed."""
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
