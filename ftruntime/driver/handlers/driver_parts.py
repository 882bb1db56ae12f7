"""The objects that all handlers of one driver share."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from ftruntime.driver.device.rank_device import RankDevice
from ftruntime.driver.job import Settings
from ftruntime.driver.peers.links import Links
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.rank import Rank
from ftruntime.wire import Loop

from .event_journal import EventJournal

Handlers = Mapping[type[f.Effect], Callable[[Any], None]]  # which effects a part carries out, and how


class DriverParts(NamedTuple):
    """Gives a handler the rank, its device and its connections. ``handle`` passes an event to the protocol at
    once, and may only be called on the control thread."""

    settings: Settings
    loop: Loop
    rank: Rank
    device: RankDevice
    links: Links
    journal: EventJournal
    handle: Callable[[e.Event], object]

    @property
    def me(self) -> MemberId:
        return self.rank.member.me

    def soon(self, event: e.Event) -> None:
        """Queue an event that results from an effect; pending effects are carried out first."""
        self.loop.soon(lambda: self.handle(event))
