"""Transfers a rank's whole state: to and from other replicas, and to and from checkpoints. A state travels in
pieces called *ranges*, and is *staged* (kept aside) until it is installed as the rank's state."""

from dataclasses import dataclass
from functools import partial

from ftruntime.checkpoints.deadline import JOIN_S
from ftruntime.driver.device.snapshots import RangePart
from ftruntime.driver.peers.links import RangeOffer
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address
from ftruntime.system.memory import Bytes

from .checkpoint_writer import CheckpointWriter
from .driver_parts import DriverParts, Handlers
from .external_sums import ExternalSums
from .hand_over import HandOver
from .range_reads import RangeReads


@dataclass(eq=False, repr=False)
class StateTransfers:
    """Sends, fetches, saves and restores a rank's whole state. ``settings.bulk_bps`` limits the send rate."""

    _parts: DriverParts
    _checkpoint_writer: CheckpointWriter
    _sums: ExternalSums | None
    _hand_over: HandOver

    def __post_init__(self) -> None:
        self._snapshots = self._parts.device.snapshots
        self._arrived: memoryview | None = None  # the range that is being handled
        self.reads = RangeReads(self._parts, self._sums)
        self._bulk_free = 0.0
        self.handlers: Handlers = {
            f.Freeze: lambda effect: self._snapshots.freeze(effect.lineage),
            f.Release: lambda effect: self._snapshots.release(effect.lineage),
            f.SendRange: self.send_range,
            f.Stage: self.stage,
            f.Unstage: lambda effect: self._snapshots.unstage(effect.lineage),
            f.Restore: self.restore,
            f.InstallStaged: self.install,
            f.SaveShard: self.save_shard,
            f.SealCheckpoint: self.seal_checkpoint,
            f.FindCheckpoints: self.find_checkpoints,
        }

    # -- handed out ----------------------------------------------------------------------------

    def send_range(self, effect: f.SendRange) -> None:
        """Send one piece of a state snapshot to a catcher, within the bandwidth limit for catching up."""
        loop = self._parts.loop
        links = self._parts.links
        rate = self._parts.settings.bulk_bps

        def cut(part: RangePart, data: memoryview | None) -> None:
            me = self._parts.me
            if data is None:
                links.send(effect.to, m.NotHere(effect.lineage, me.replica, me.incarnation))
                return
            message = m.RangeData(effect.lineage, effect.index, me.replica, me.incarnation, True, part)
            now = loop.now()
            begin = max(now, self._bulk_free)
            if rate:
                self._bulk_free = begin + len(data) / rate
            loop.after(begin - now, lambda: self.reads.send(effect.to, message, data))

        self._snapshots.range_data(effect.lineage, effect.index, cut)

    # -- fetched -------------------------------------------------------------------------------

    def landing(self, message: m.RangeData, size: int) -> memoryview | None:
        """Return the receive buffer for one piece of a state, or None if this rank is not fetching it."""
        target = self._parts.rank.member.staging
        wanted = target is not None and target.lineage == message.lineage
        inside = 0 <= message.index < self._parts.settings.config.catch_up.ranges
        if not (wanted and inside):
            return None
        return self._snapshots.range_memory.take(message.index, size).data

    def arrived(self, source: Address, message: m.RangeData, payload: memoryview | None) -> None:
        """Verify the checksum of a received piece of state in the background, then tell the protocol."""
        data = memoryview(b"") if payload is None else payload
        checked = partial(self._checked, source, message, data)
        self._snapshots.check_range(message.index, message.data, data, checked)

    def offered(self, source: Address, offer: RangeOffer) -> None:
        """Read a piece of state from a donor's memory, then tell the protocol."""
        if (into := self.landing(offer.range, offer.size)) is not None:
            self.reads.read(source, offer, into, partial(self._checked, source, offer.range, into, True))

    def _checked(self, source: Address, message: m.RangeData, data: memoryview, intact: bool) -> None:
        fields = (message.lineage, message.index, message.replica, message.incarnation)
        self._arrived = data
        self._parts.handle(e.Received(source, m.RangeData(*fields, intact)))
        self._arrived = None

    def stage(self, effect: f.Stage) -> None:
        assert self._arrived is not None, "a range is staged when it has arrived"
        self._parts.journal.source = "donors"
        self._snapshots.stage(effect.lineage, effect.index, self._arrived)

    def install(self, effect: f.InstallStaged) -> None:
        """Overwrite the rank's state with the fetched or restored one, on the training thread."""

        def changed() -> None:
            self._parts.journal.installed(effect.step, effect.lineage)
            self._parts.handle(e.Applied(-1))

        self.reads.installed()
        self._snapshots.install(effect.step, effect.lineage, changed)

    # -- checkpoints ---------------------------------------------------------------------------

    def restore(self, effect: f.Restore) -> None:
        """Read this rank's shard of a checkpoint, stage it, and report the result to the protocol."""

        def read(state: Bytes | None, reason: str) -> None:
            target = self._parts.rank.member.staging
            if target is None or target.lineage != effect.lineage:
                return  # it was given up meanwhile, and would stay here for ever
            if state is not None:
                self._parts.journal.source = "initial" if effect.name == "initial" else "checkpoint"
                self._snapshots.stage_whole(effect.lineage, state)
            self._parts.handle(e.Restored(effect.lineage, state is not None, reason))

        self._checkpoint_writer.restore(effect.name, read)

    def save_shard(self, effect: f.SaveShard) -> None:
        """Write this rank's part of a checkpoint in the background, and report the result to the protocol."""
        entry = self._parts.journal.shard(effect.name, effect.step, effect.lineage)
        leader = self._parts.rank.leader
        writing = None if leader is None else leader.saving.writing
        began_s = self._parts.loop.now()

        def written(reason: str) -> None:
            seconds = self._parts.loop.now() - began_s
            if not reason:
                entry()
            self._parts.handle(e.Saved(effect.name, not reason, reason, seconds))
            self._hand_over.saved(seconds, is_written=not reason)

        self._checkpoint_writer.save(effect.name, written, None if writing is None else writing[1])

    def seal_checkpoint(self, effect: f.SealCheckpoint) -> None:
        entry = partial(self._parts.journal.sealed, effect.written.checkpoint)
        self._checkpoint_writer.seal(effect.written, entry)

    def find_checkpoints(self, effect: f.FindCheckpoints) -> None:
        seconds = max(JOIN_S, self._parts.settings.config.timeouts.rollback_grace)
        self._checkpoint_writer.find(
            effect.after, seconds, lambda found: self._parts.handle(e.CheckpointsFound(found))
        )
