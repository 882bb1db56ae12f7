"""Connects a rank to the consensus store: registration, requests, watches and status reports.

Only leaders stay connected to it. Endpoints of ranks are relayed along the tree (``relay``).
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from ftruntime.driver.peers.relay import ChildLinks, ParentLink
from ftruntime.driver.peers.replica_assembly import ReplicaAssembly
from ftruntime.observe import Observer
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address, Position, Step
from ftruntime.protocol.record import gone
from ftruntime.protocol.tree import children, parent
from ftruntime.stores import Client, RankEndpoint, StoreCallbacks, connect
from ftruntime.wire import Connection, Loop, PeerIdentity
from ftruntime.wire.handshake import reworded

from .checkpoint_writer import CheckpointWriter
from .driver_parts import DriverParts, Handlers

DRAIN_S: Final = 0.5
NAMED: Final = 8  # missing ranks in one message
LAST_CALL: Final = -1  # id of the last call before an exit, whose answer is not used


class Access(NamedTuple):
    """What a rank needs to connect: the job's token as a key, its own identity, and the address to dial
    from."""

    token: bytes
    who: Callable[[], PeerIdentity]
    source: str


class StoreRequests:
    """Sends the protocol's requests to the store and passes answers and changes back. ``observer`` tracks the
    replica's status, if that is enabled, and ``children`` are the ranks below this one in the tree.

    parent:  the connection to the rank above; None at the leader, and before ``open``
    """

    def __init__(
        self,
        parts: DriverParts,
        checkpoint_writer: CheckpointWriter,
        observer: Observer | None,
        access: Access,
    ) -> None:
        self._parts = parts
        self._checkpoint_writer = checkpoint_writer
        self._observer = observer
        self._access = access
        settings = parts.settings
        self._replica = settings.replica
        self._leads = settings.position == 0
        self._parent_position = parent(settings.position, settings.config.fan_out)
        self._own = RankEndpoint(settings.replica, settings.position, settings.life, parts.links.endpoint)
        config = settings.config
        self.children = ChildLinks(parts.loop, self._own, config.job, access.token, config.fan_out)
        self._client: Client | None = None  # only a leader has one
        self.parent: ParentLink | None = None
        self._adopted: dict[Position, RankEndpoint] = {}
        self.handlers: Handlers = {f.StoreCall: self.store_call}

    def open(self, until: Step) -> None:
        """Publish this rank's endpoint, and start the protocol once the replica's other ranks have
        started."""
        parts = self._parts
        settings = self._parts.settings
        below = children(settings.position, settings.config.ranks_per_replica, settings.config.fan_out)
        running = settings.positions or range(settings.config.ranks_per_replica)
        # A rank other than the leader can only rely on getting its parent's endpoint.
        awaited = running[1:] if self._parent_position is None else (self._parent_position,)
        self._assembly = ReplicaAssembly(
            parts.loop,
            self._replica,
            settings.life,
            awaited,
            lambda: self._begin(until),
            self._absent,
            [child for child in below if child in running],
        )
        self.children.on_assembled = self._assembly.connected
        if self._leads:
            callbacks = StoreCallbacks(self._answered, self._watched, self._endpoints_changed)
            self._client = self._dialled(parts.loop, callbacks)
            self._client.announce(self._own)
        else:
            self.parent = ParentLink(parts.loop, self._endpoints_changed, partial(self._dialled, parts.loop))
            self.parent.announce(self._own)
        if self._leads and settings.observe.publish_s > 0:
            parts.loop.after(settings.observe.publish_s, self._publish)

    def _begin(self, until: Step) -> None:
        self._parts.handle(e.Started(until))
        if self.parent is not None:
            self.parent.assembled()

    def welcome_parent(self, connection: Connection, position: Position) -> object:
        """Accept the connection of the rank at ``position``, if that is this rank's parent in the tree."""
        if self.parent is not None and position == self._parent_position:
            return self.parent.welcome(connection)
        connection.close()
        return None

    def _dialled(self, loop: Loop, callbacks: StoreCallbacks, of: Address | None = None) -> Client:
        token, who, source = self._access
        return connect(loop, self._parts.settings.store, token, who(), callbacks, source, of)

    def store_call(self, effect: f.StoreCall) -> None:
        assert self._client is not None and isinstance(effect.request, s.Request)
        self._client.ask(effect.call, effect.request)

    def give_lease_up(self, for_good: bool = False) -> None:
        """Expire the replica's lease as this rank exits, so that other replicas need not wait for it to time
        out; torchrun would not expire it. The leader may be dead, so its children send the request too. A
        leader that exits ``for_good`` also records that, so that no rollback waits for its return."""
        if not self._parts.me.incarnation:
            return
        if self._client is not None:
            if for_good:
                self._client.ask(LAST_CALL - 1, s.Put(gone(self._parts.me)))
            self._client.ask(LAST_CALL, s.Expire(self._parts.me))
            if self._observer is not None and self._parts.settings.observe.publish_s > 0:
                self._client.publish(self._observer.report())  # with the reason of the exit
            self._client.drain(DRAIN_S)
        elif self._parent_position == 0:
            self._say_once(s.Expire(self._parts.me))

    def _say_once(self, request: s.Request) -> None:
        """Send ``request`` to the store on a temporary connection and event loop, so no other event runs."""
        loop = Loop()
        callbacks = StoreCallbacks(lambda call, answer: loop.stop(), None, lambda endpoints: None)
        client = self._dialled(loop, callbacks, (self._replica, self._parts.settings.position))
        client.ask(LAST_CALL, request)
        loop.after(DRAIN_S, loop.stop)
        loop.run()

    def close(self) -> None:
        self.children.close()
        if self.parent is not None:
            self.parent.close()
        if self._client is not None:
            self._client.drain(DRAIN_S)
            self._client.close()

    # -- store events --------------------------------------------------------------------------

    def _answered(self, call: int, answer: s.Answer) -> None:
        if isinstance(answer, s.CasDone) and answer.head is not None:
            self._checkpoint_writer.seen(answer.head)  # the watch may report the last checkpoint too late
        self._parts.handle(e.StoreAnswer(call, answer))

    def _watched(self, change: s.Change) -> None:
        """Pass a change in the store to the protocol, unless it is a head that the leader knows already.
        Changes are skipped until all ranks of the replica have started, since the store is read afresh
        then."""
        if isinstance(change, s.HeadChanged):
            self._checkpoint_writer.seen(change.head)
        leader = self._parts.rank.leader
        known = None if leader is None else leader.session.client.stored_head
        if self._assembly.over and not (isinstance(change, s.HeadChanged) and change.head == known):
            self._parts.handle(e.Watched(change))

    def _endpoints_changed(self, endpoints: tuple[RankEndpoint, ...]) -> None:
        if self._leads:
            self._adopt(endpoints)
        self._parts.links.update_endpoints(endpoints)
        self._assembly.update_endpoints(endpoints)
        self.children.update_endpoints(endpoints)

    def _adopt(self, endpoints: tuple[RankEndpoint, ...]) -> None:
        """Have the leader's store client announce the endpoints of this life's other ranks. Those ranks
        disconnect from the store, so the leader must restore their endpoints if the store loses them. Each is
        announced only once, because a store may report every announcement as a change."""
        assert self._client is not None
        life = (self._replica, self._parts.settings.life)
        for endpoint in endpoints:
            is_mate = endpoint.position and (endpoint.replica, endpoint.life) == life
            if is_mate and self._adopted.get(endpoint.position) != endpoint:
                self._adopted[endpoint.position] = endpoint
                self._client.announce(endpoint)

    # -- status reports -----------------------------------------------------------------------

    def problem(self) -> str:
        """Return why the store or the other ranks of the replica cannot be used, or "" if they can."""
        client = self._client if self.parent is None else self.parent.lookup
        if client is not None and (client.reason or not client.up):
            reason = client.reason or "no answer yet"
            return reworded(f"waits for the store at {self._parts.settings.store}: {reason}", reason)
        if missing := sorted(self._assembly.missing):
            return f"cannot join yet, not started: {self._ranks(missing)}"
        if self._leads and (silent := sorted(self._assembly.unconnected)):
            return f"cannot join yet, no connection to {self._ranks(silent)} or to ranks that report there"
        return ""

    def _absent(self, positions: list[Position], seconds: float) -> None:
        if self._observer is not None:
            self._observer.absent(f"not started after {seconds:.0f} s: {self._ranks(positions)}")

    def _ranks(self, positions: list[Position]) -> str:
        more = f" and {len(positions) - NAMED} more" if len(positions) > NAMED else ""
        return f"rank {', '.join(map(str, positions[:NAMED]))}{more} of replica {self._replica}"

    def _publish(self) -> None:
        """Publish this replica's status if it has changed."""
        assert self._observer is not None and self._client is not None
        if self._observer.changed:
            self._client.publish(self._observer.report())
        self._parts.loop.after(self._parts.settings.observe.publish_s, self._publish)
