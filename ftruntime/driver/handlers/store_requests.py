"""A rank's use of the consensus store: registration, answers and watches, and status reports.

Only leaders stay connected to it. Endpoints of ranks are relayed along the tree (``relay``).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from ftruntime.driver.peers.relay import CHILD, Downwards, Upwards
from ftruntime.driver.peers.replica_assembly import ReplicaAssembly
from ftruntime.observe import Observer, Report
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address, Position, Step
from ftruntime.protocol.tree import parent
from ftruntime.stores import Client, RankEndpoint, StoreCallbacks, connect
from ftruntime.wire import Loop, PeerIdentity

from .checkpoint_writer import CheckpointWriter
from .driver_parts import Acts, DriverParts

DRAIN_S: Final = 0.5
NAMED: Final = 8  # missing ranks in one message
LAST_CALL: Final = -1  # id of the last call before an exit, whose answer is not used


class Access(NamedTuple):
    """Credentials: the job's token as a key, this rank's identity, and the address to dial from."""

    token: bytes
    who: Callable[[], PeerIdentity]
    source: str


class StoreSide:
    """``observer``: tracks this replica's status, if enabled. ``below``: the rank's children."""

    def __init__(
        self, rig: DriverParts, keeper: CheckpointWriter, observer: Observer | None, access: Access
    ) -> None:
        self._rig, self._keeper, self._observer, self._access = rig, keeper, observer, access
        settings = rig.settings
        self._replica, self._leads = settings.replica, settings.position == 0
        self._above = parent(settings.position, settings.config.fan_out)
        self.below = Downwards(
            settings.position, settings.config.fan_out, self._announce, self.pass_to_leader
        )
        self.wait_of_rank = ""
        self._client: Client | None = None
        self.acts: Acts = {f.StoreCall: self.store_call}

    def open(self, until: Step) -> None:
        """Announce this rank's endpoint, and start the protocol once the replica is assembled."""
        rig, settings = self._rig, self._rig.settings
        address = (settings.replica, settings.position)
        running = settings.positions or range(settings.config.ranks_per_replica)
        # A rank other than the leader can only rely on getting its parent's endpoint.
        awaited = running[1:] if self._above is None else (self._above,)
        self._assembly = ReplicaAssembly(
            rig.loop, self._replica, settings.life, awaited,
            lambda: rig.handle(e.Started(until)), self._absent,
        )  # fmt: skip
        self._client = self._connected()
        self._announce(RankEndpoint(*address, settings.life, rig.links.endpoint))
        if self._leads and settings.observe.publish_s > 0:
            rig.loop.after(settings.observe.publish_s, self._publish)

    def _connected(self) -> Client:
        """To the store, or to the parent in the tree."""
        loop, (token, who, source) = self._rig.loop, self._access
        if self._above is None:
            return self._dialled(loop, StoreCallbacks(self._answered, self._watched, self._seated))
        me = msgspec.structs.replace(who(), kind=CHILD)
        callbacks = StoreCallbacks(self._answered, None, self._seated)
        return Upwards(loop, me, self._above, token, callbacks, partial(self._dialled, loop), source)

    def _dialled(self, loop: Loop, callbacks: StoreCallbacks, of: Address | None = None) -> Client:
        token, who, source = self._access
        return connect(loop, self._rig.settings.store, token, who(), callbacks, source, of)

    def _announce(self, seat: RankEndpoint) -> None:
        assert self._client is not None, "children come to who has said where it listens"
        self._client.announce(seat)

    def store_call(self, effect: f.StoreCall) -> None:
        assert self._client is not None and isinstance(effect.request, s.Request)
        self._client.ask(effect.call, effect.request)

    def give_lease_up(self) -> None:
        """Expire the lease of the replica, which ends with this rank, so that others need not wait for it:
        torchrun expires none. The leader may be dead, so its children send the request too."""
        if self._client is None or not self._rig.me.incarnation:
            return
        if self._above is None:
            self._client.ask(LAST_CALL, s.Expire(self._rig.me))
            if self._observer is not None and self._rig.settings.observe.publish_s > 0:
                self._client.publish(self._observer.report())  # with the reason of the exit
            self._client.drain(DRAIN_S)
        elif self._above == 0:
            self._say_once(s.Expire(self._rig.me))

    def _say_once(self, request: s.Request) -> None:
        """Send on a separate connection and loop, so that this process handles no other event."""
        loop = Loop()
        callbacks = StoreCallbacks(lambda call, answer: loop.stop(), None, lambda seats: None)
        client = self._dialled(loop, callbacks, (self._replica, self._rig.settings.position))
        client.ask(LAST_CALL, request)
        loop.after(DRAIN_S, loop.stop)
        loop.run()

    def close(self) -> None:
        self.below.close()
        if self._client is not None:
            self._client.drain(DRAIN_S)
            self._client.close()

    # -- store events --------------------------------------------------------------------------

    def _answered(self, call: int, answer: s.Answer) -> None:
        if isinstance(answer, s.CasDone) and answer.head is not None:
            self._keeper.seen(answer.head)  # the watch may report the last checkpoint too late
        self._rig.handle(e.StoreAnswer(call, answer))

    def _watched(self, change: s.Change) -> None:
        """Skips a head that is known from an answer already. Before the replica is assembled it skips all
        changes: the current values are read afterwards."""
        if isinstance(change, s.HeadChanged):
            self._keeper.seen(change.head)
        leader = self._rig.rank.leader
        known = None if leader is None else leader.session.client.stored_head
        if self._assembly.over and not (isinstance(change, s.HeadChanged) and change.head == known):
            self._rig.handle(e.Watched(change))

    def _seated(self, seats: tuple[RankEndpoint, ...]) -> None:
        self._rig.links.seated(seats)
        self._assembly.seated(seats)
        self.below.seated(seats)

    # -- status reports -----------------------------------------------------------------------

    def problem(self) -> str:
        """Why the store or the other ranks of the replica cannot be used; "" if they can."""
        client = self._client.lookup if isinstance(self._client, Upwards) else self._client
        if client is not None and (client.reason or not client.up):
            return f"waits for the store at {self._rig.settings.store}: {client.reason or 'no answer yet'}"
        missing = sorted(self._assembly.missing)
        return f"cannot join yet, not started: {self._ranks(missing)}" if missing else ""

    def pass_to_leader(self, wait: str) -> None:
        """The leader keeps the newest in ``wait_of_rank``; "": a wait is over."""
        if self._leads:
            self.wait_of_rank = wait
        elif self._client is not None:
            self._client.publish(Report("rank", self._replica, 0, 0.0, "", waiting=wait))

    def _absent(self, positions: list[Position], seconds: float) -> None:
        if self._observer is not None:
            self._observer.absent(f"not started after {seconds:.0f} s: {self._ranks(positions)}")

    def _ranks(self, positions: list[Position]) -> str:
        more = f" and {len(positions) - NAMED} more" if len(positions) > NAMED else ""
        return "rank " + ", ".join(f"{self._replica}/{position}" for position in positions[:NAMED]) + more

    def _publish(self) -> None:
        """Publish this replica's status if it has changed."""
        assert self._observer is not None and self._client is not None
        if self._observer.changed:
            self._client.publish(self._observer.report())
        self._rig.loop.after(self._rig.settings.observe.publish_s, self._publish)
