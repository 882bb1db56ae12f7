"""Congestion window of one link: additive increase, multiplicative decrease (design 3.4).

The window is the number of chunks that a rank may have in flight to its right neighbour, at most one per
slot. Long-distance links are oversubscribed (as published, 1:2.8 across zones and again across buildings), so
their windows start smaller and grow more slowly. A ``Window`` is immutable, and each round starts with the
last round's final window.
"""

import enum
from typing import Final

import msgspec


class Tier(enum.IntEnum):
    """Says how far apart the ends of a link are: in the same rack, zone, building or region."""

    RACK = 0
    ZONE = 1
    BUILDING = 2
    REGION = 3


# What share of the slots a fresh link may use, as a divisor; and chunks gained per window of acks.
START: Final = {Tier.RACK: 1, Tier.ZONE: 2, Tier.BUILDING: 4, Tier.REGION: 8}
GAIN: Final = {Tier.RACK: 4, Tier.ZONE: 2, Tier.BUILDING: 1, Tier.REGION: 1}


class Window(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A congestion window: ``size`` chunks, 1 to ``limit``, may be in flight. ``credit`` counts the acks
    since it last grew."""

    tier: Tier
    limit: int
    size: int
    credit: int = 0

    def acked(self, chunks: int) -> Window:
        """Return the window after ``chunks`` more acks. It grows by ``GAIN`` for each full window of acks."""
        size, credit = self.size, self.credit + chunks
        while size < self.limit and credit >= size:
            credit -= size
            size = min(self.limit, size + GAIN[self.tier])
        return Window(self.tier, self.limit, size, 0 if size == self.limit else credit)

    def halved(self) -> Window:
        """Return the window at half its size, as after a transient error on the link."""
        return Window(self.tier, self.limit, max(1, self.size // 2))


def fresh_window(tier: Tier, slots: int) -> Window:
    """Return the initial congestion window of a link of ``tier``: between 1 and ``slots`` chunks."""
    assert slots >= 1, "a link without slots carries nothing"
    return Window(tier, slots, max(1, slots // START[tier]))
