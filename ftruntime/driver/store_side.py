"""A rank's side of the consensus store: when it registers, what it hears, and what it tells people who look.

Leaders alone keep a connection to it. Where ranks listen is told along the tree (``relay``).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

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
from .relay import CHILD, Downwards, Upwards
from .replica_assembly import ReplicaAssembly

DRAIN_S: Final = 0.5
NAMED: Final = 8  # missing ranks in one message
LAST_CALL: Final = -1  # whose answer nobody waits for


class Access(NamedTuple):
    """What it takes to be let in: the job's token as a key, who this is, and the address to dial from."""

    token: bytes
    who: Callable[[], PeerIdentity]
    source: str


class StoreSide:
    """``observer``: who knows how this replica fares, if anyone does. ``below``: the rank's children."""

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
        """Say where this rank listens, and begin when all of its replica are there."""
        rig, settings = self._rig, self._rig.settings
        address = (settings.replica, settings.position)
        running = settings.positions or range(settings.config.ranks_per_replica)
        # Who does not lead hears of its parent alone for sure.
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
        """The replica ends with this rank. Others need not wait for its lease: torchrun ends none. It may
        be the leader that is gone: so its children say it, too."""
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
        """Over a connection of its own, in a loop of its own: this process hears nothing else any more."""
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

    # -- what it says --------------------------------------------------------------------------

    def _answered(self, call: int, answer: s.Answer) -> None:
        if isinstance(answer, s.CasDone) and answer.head is not None:
            self._keeper.seen(answer.head)  # of a last checkpoint the watch may tell too late
        self._rig.handle(e.StoreAnswer(call, answer))

    def _watched(self, change: s.Change) -> None:
        """Who asked for a head knows it from the answer: then the watch has nothing new to say. Before the
        replica is assembled it has nothing to say at all; what stands is read then."""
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

    # -- what people hear ----------------------------------------------------------------------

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
        """Tell the store how this replica fares, if that has changed."""
        assert self._observer is not None and self._client is not None
        if self._observer.changed:
            self._client.publish(self._observer.report())
        self._rig.loop.after(self._rig.settings.observe.publish_s, self._publish)
