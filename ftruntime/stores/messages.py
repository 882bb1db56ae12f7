"""Messages between a member and the embedded store, sent over ``ftruntime.wire``."""

import msgspec

from ftruntime.observe import Report
from ftruntime.protocol import store
from ftruntime.protocol.ids import Address, Position, Replica
from ftruntime.wire import Endpoint


class StoreRequest(msgspec.Struct, frozen=True, array_like=True, tag="Ask"):
    """A client's request. The reply has the same ``call`` id, and is sent once any change is durable."""

    call: int
    request: store.Read | store.Cas | store.Put | store.Renew | store.Expire


class StoreReply(msgspec.Struct, frozen=True, array_like=True, tag="Answered"):
    call: int
    answer: store.View | store.CasDone | store.PutDone | store.Renewed | store.Expired


class Subscribe(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Asks the store for its ``CurrentState``, and for every later change.

    changes:  whether to send the head, records and leases too, and not only ranks' endpoints
    of:       the only rank whose endpoint is wanted; None for all ranks
    """

    changes: bool
    of: Address | None = None


class Changed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    change: store.HeadChanged | store.RecordChanged | store.LeaseChanged


class RankEndpoint(msgspec.Struct, frozen=True, array_like=True):
    """Where the rank at (replica, position) listens, in its life number ``life``."""

    replica: Replica
    position: Position
    life: int
    endpoint: Endpoint


class Announce(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Broadcast the endpoint ``seat``; ignored if a later life of the rank has announced itself."""

    seat: RankEndpoint


class RankEndpoints(msgspec.Struct, frozen=True, array_like=True, tag="Seated"):
    seats: tuple[RankEndpoint, ...]


class CurrentState(msgspec.Struct, frozen=True, array_like=True, tag="Standing"):
    """The store's content at the moment of ``Subscribe``; ``view`` is None if changes were not requested."""

    view: store.View | None
    seats: tuple[RankEndpoint, ...]


class Publish(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Keep ``report`` in memory for ``fthsdp status``. There is no reply."""

    report: Report


class StatusRequest(msgspec.Struct, frozen=True, array_like=True, tag="Look"):
    """Asks the store for the head, records, leases and status reports. It answers with ``StatusReply``."""


class StatusReply(msgspec.Struct, frozen=True, array_like=True, tag="Looked"):
    view: store.View
    reports: tuple[Report, ...]
