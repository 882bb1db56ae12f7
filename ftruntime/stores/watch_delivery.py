"""Delivers watch messages to a member's callbacks, including what an interrupted watch missed."""

from __future__ import annotations

from ftruntime.protocol import store
from ftruntime.protocol.ids import MemberId

from .messages import Changed, CurrentState, RankEndpoints
from .seam import StoreCallbacks


class WatchDelivery:
    """Forwards changes, and converts a ``CurrentState`` into changes, including leases that have ended."""

    def __init__(self, callbacks: StoreCallbacks) -> None:
        self._callbacks = callbacks
        self._leased: frozenset[MemberId] = frozenset()

    def tell(self, message: Changed | RankEndpoints | CurrentState) -> None:
        if isinstance(message, Changed):
            self._changed(message.change)
        elif isinstance(message, RankEndpoints):
            self._callbacks.seats(message.seats)
        else:
            self._stands(message)

    def _changed(self, change: store.Change) -> None:
        if isinstance(change, store.LeaseChanged):
            if change.live:
                self._leased |= {change.member}
            else:
                self._leased -= {change.member}
        if self._callbacks.change is not None:
            self._callbacks.change(change)

    def _stands(self, message: CurrentState) -> None:
        """Deliver the whole current state as changes, which covers anything that was missed."""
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
