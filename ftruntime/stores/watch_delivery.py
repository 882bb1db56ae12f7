"""Delivers watch messages to a member's callbacks, including what an interrupted watch missed."""

from collections.abc import Callable

from ftruntime.protocol import store
from ftruntime.protocol.ids import Address, MemberId

from .messages import Changed, CurrentState, RankEndpoint, RankEndpoints
from .seam import StoreCallbacks


class WatchDelivery:
    """Passes the store's watch events to callbacks. A snapshot is turned into single events, including one
    for each lease that has ended.

    It also remembers the endpoints that this client has published, and calls ``send`` only for those that the
    store lacks. That saves many requests: a leader publishes the endpoints of all its ranks, and each one
    that is sent again costs a request.
    """

    def __init__(
        self, callbacks: StoreCallbacks, send: Callable[[RankEndpoint], object] = lambda seat: None
    ) -> None:
        self._callbacks = callbacks
        self._send = send
        self._announced: dict[Address, RankEndpoint] = {}
        self._stored: dict[Address, RankEndpoint] = {}  # as far as the watch has shown
        self._leased: set[MemberId] = set()

    def announce(self, seat: RankEndpoint) -> None:
        self._announced[seat.replica, seat.position] = seat
        if self._stored.get((seat.replica, seat.position)) != seat:
            self._send(seat)

    def announce_again(self) -> bool:
        """Resend the published endpoints that the store has not confirmed. Return whether there were any."""
        missing = [seat for address, seat in self._announced.items() if self._stored.get(address) != seat]
        for seat in missing:
            self._send(seat)
        return bool(missing)

    def tell(self, message: Changed | RankEndpoints | CurrentState) -> None:
        if isinstance(message, Changed):
            self._changed(message.change)
        elif isinstance(message, RankEndpoints):
            self._stored.update(((seat.replica, seat.position), seat) for seat in message.seats)
            self._callbacks.seats(message.seats)
        else:
            self._stands(message)

    def _changed(self, change: store.Change) -> None:
        if isinstance(change, store.LeaseChanged):
            (self._leased.add if change.live else self._leased.discard)(change.member)
        if self._callbacks.change is not None:
            self._callbacks.change(change)

    def _stands(self, message: CurrentState) -> None:
        """Deliver a snapshot of the store as single changes, which covers any that the watch has missed."""
        before, self._stored = self._stored, {(seat.replica, seat.position): seat for seat in message.seats}
        view = message.view
        if view is not None:
            if view.head is not None:
                self._changed(store.HeadChanged(view.head))
            for record in view.records:
                self._changed(store.RecordChanged(record))
            for member in sorted(self._leased - set(view.leased)):
                self._changed(store.LeaseChanged(member, False))
            for member in view.leased:
                self._changed(store.LeaseChanged(member, True))
        self._callbacks.seats(message.seats)
        # Only now, because the member may just have replaced an endpoint by a newer one of the same life (!).
        for address, seat in list(self._announced.items()):
            if before.get(address) == seat:  # the others were sent with the connection
                self.announce(seat)
