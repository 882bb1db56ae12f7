"""Moves the ranges of a state by one-sided reads on FTAR's transport, with TCP as the fallback.

    catcher                                donor
    RangeRequest with ``reads``     ->
                                    <-     RangeOffer: the range's address and checksum
    reads the range, and verifies it

If a read fails, is slow or has a wrong checksum, the catcher repeats the request without ``reads``, and that
donor sends over TCP for the rest of the fetch. The protocol sees only the range that arrives.
"""

import atexit
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from ftruntime.driver.peers.links import RangeOffer
from ftruntime.observe import say
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address
from ftruntime.wire import Frame

from .driver_parts import DriverParts
from .external_sums import ExternalSums

if TYPE_CHECKING:
    from ftruntime.ftar.transport.nixl_reads import NixlReads, Region


class RangeReads:
    """Chooses between a read and TCP for each range. The transport starts with the first range, so that a job
    without a recovery pays nothing for it."""

    def __init__(self, parts: DriverParts, sums: ExternalSums | None) -> None:
        self._parts = parts
        self._sums = sums
        self._is_enabled = False
        if parts.settings.config.ftar.sums == "ftar":
            from ftruntime.ftar.backends import reads_state

            self._is_enabled = reads_state()
        self._limit_s = parts.settings.config.timeouts.range / 2  # TCP gets the other half
        self._started: NixlReads | None = None
        self._readers: set[Address] = set()  # catchers whose last request asked for an offer
        self._over_tcp: set[Address] = set()  # donors from which a read has failed

    def _may_read(self) -> bool:
        return self._is_enabled and self._sums is not None and self._sums.path == "ftar"

    def _transport(self) -> NixlReads:
        if self._started is None:
            from ftruntime.ftar.transport.nixl_reads import NixlReads

            self._started = NixlReads(self._parts.me, self._parts.device.state.memory.pool)
            atexit.register(self._started.close)  # or nixl's thread would run while UCX is unloaded
        return self._started

    def close(self) -> None:
        if self._started is not None:
            self._started.close()

    # -- donor ---------------------------------------------------------------------------------

    def requested(self, source: Address, request: m.RangeRequest) -> None:
        self._readers.discard(source)
        if request.reads and self._may_read():
            self._readers.add(source)

    def send(self, to: Address, message: m.RangeData, data: memoryview) -> None:
        """Send an offer of the range ``data`` if the catcher can read it, or else the range itself."""
        loop, links = self._parts.loop, self._parts.links
        unsent = [Frame(message, (data,))]
        if to not in self._readers or not len(data):
            links.transfer(to, unsent.pop(), bulk=True)
            return
        size = len(data)

        def send_once(offer: RangeOffer | None, failure: str = "") -> None:
            if unsent:
                whole = unsent.pop()
                if failure and self._is_enabled:
                    self._is_enabled = False
                    say(f"this rank serves its state over TCP, because nixl cannot offer it: {failure}")
                links.transfer(to, whole if offer is None else Frame(offer), bulk=True)

        def offered(region: Region) -> None:
            loop.call(lambda: send_once(RangeOffer(*region, size, message)))

        self._transport().offer(data, offered, lambda failure: loop.call(lambda: send_once(None, failure)))
        loop.after(self._limit_s, lambda: send_once(None))  # registering memory may wait for CUDA

    # -- catcher -------------------------------------------------------------------------------

    def request(self, to: Address, request: m.RangeRequest) -> None:
        if self._may_read() and to not in self._over_tcp:
            self._transport()
            request = msgspec.structs.replace(request, reads=True)
        self._parts.links.send(to, request)

    def read(
        self, source: Address, offer: RangeOffer, into: memoryview, verified: Callable[[], object]
    ) -> None:
        """Read an offered range into ``into``, and call ``verified`` if it has the offer's checksum."""
        loop, me, wanted = self._parts.loop, self._parts.me, offer.range
        unanswered = [m.RangeRequest(wanted.lineage, wanted.index, me.replica, me.incarnation)]

        def fall_back(failure: str) -> None:
            target = self._parts.rank.member.staging
            if unanswered and target is not None and target.lineage == wanted.lineage:
                if source not in self._over_tcp:
                    self._over_tcp.add(source)
                    say(f"the state of replica {source[0]} comes over TCP: a one-sided read {failure}")
                self.request(source, unanswered.pop())

        def checked(intact: bool) -> None:
            if intact:
                unanswered.clear()
                verified()
            else:
                fall_back("had a wrong checksum")

        def ended(failure: str) -> None:
            timer.cancel()
            if failure:
                fall_back(f"failed: {failure}")
            else:
                self._parts.device.snapshots.check_range(wanted.index, wanted.data, into, checked)

        timer = loop.after(self._limit_s, lambda: fall_back(f"took over {self._limit_s:g} s"))
        region = (offer.metadata, offer.address)
        self._transport().read(region, into, lambda failure: loop.call(lambda: ended(failure)))

    def installed(self) -> None:
        self._over_tcp.clear()
