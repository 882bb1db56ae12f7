"""Runs a round in which the native loop moves the chunks (ftar/README.md).

No Python runs for a chunk. When a decision is needed (a timer, a probe, a lost neighbour), the loop's
counters are first replayed into the protocol's ring, which then decides as if it had moved the chunks.
"""

import zlib
from collections.abc import Callable

from ftruntime.protocol import effects as f
from ftruntime.protocol import messages as m
from ftruntime.protocol.congestion import GAIN, Window
from ftruntime.protocol.errors import ErrorClass, ErrorReport

from .device.engine import Engine
from .device.sum_buffers import offsets
from .exchange import Exchange, RoundSpec
from .native.loop import NativeLoop, Progress, Setup, chunk_table
from .transport.wire import Gone, Heard, Wire, WireEvent
from .waiting import Pace, failure, flush_failed


class NativeExchange(Exchange):
    """Supervises the native ``loop`` for one round. ``left_card`` has the connection details of the left
    neighbour's loop, and ``registered_sums`` is the address of the registered sum buffer, or 0."""

    def __init__(
        self,
        engine: Engine,
        wire: Wire,
        spec: RoundSpec,
        now: float,
        loop: NativeLoop,
        left_card: bytes,
        registered_sums: int,
    ) -> None:
        super().__init__(engine, wire, spec, now)
        self._loop = loop
        self._left_card = left_card
        self.registered_sums = registered_sums
        self._on_host = engine.on_host and engine.dtypes[0] != "float16"  # C++17 has no such type
        self._progress = Progress()

    def start(self, now: float) -> None:
        """Register the receive slots and start the round in the loop. Raises Failure if nixl refuses the
        slots."""
        engine = self._engine
        sizes = self._geometry.buckets
        if not self._loop.register(engine.received):
            raise failure(ErrorClass.LOCAL_FATAL, f"nixl cannot register {engine.received.nbytes} bytes")
        buckets = [(at, engine.wire_item(bucket)) for bucket, at in enumerate(offsets(sizes)[:-1])]
        self._loop.begin(self._setup(), chunk_table(self._geometry, self._index), buckets, self._left_card)
        self._step(self.ring.start, now)

    def _setup(self) -> Setup:
        engine = self._engine
        spec = self._spec
        shape = self._geometry
        shared = (shape.buckets, shape.members, shape.chunk_bytes, shape.slots, engine.device.type)
        flags_address, queue_address = engine.flags.addresses
        return Setup(
            round=spec.round,
            signature=zlib.crc32(repr(shared).encode()),
            members=shape.members,
            chunks=shape.total,
            buckets=len(shape.buckets),
            contributing=spec.contributing,
            replica=self.me.replica,
            incarnation=self.me.incarnation,
            left_replica=self.left.replica,
            left_incarnation=self.left.incarnation,
            right_replica=self.right.replica,
            right_incarnation=self.right.incarnation,
            slots=shape.slots,
            chunk_bytes=shape.chunk_bytes,
            item_bytes=engine.item,
            window=spec.window.size,
            window_credit=spec.window.credit,
            window_gain=GAIN[spec.window.tier],
            device=self._loop.device_index,
            send_slots=engine.sent.data_ptr(),
            receive_slots=engine.received.data_ptr(),
            registered_sums=self.registered_sums,
            on_host=self._on_host,
            flags=flags_address,
            queue=queue_address,
            queue_length=engine.flags.capacity,
            blocks=engine.blocks,
            flush=engine.flush.address if engine.flush else 0,
            flush_scope=engine.flush.scope if engine.flush else 0,
        )

    def launch(self, bucket: int) -> None:
        own, kept = self._engine.buffers(bucket) if self._on_host else self._engine.ready(bucket)
        self._loop.add_bucket(self.round, own, kept)
        self.ready = bucket + 1

    def see(self, event: WireEvent, now: float) -> None:
        if isinstance(event, Gone) and event.peer in (self.left, self.right):
            self.replay(now)
            self._lost(event.peer, event.status, now)
        elif isinstance(event, Heard) and isinstance(event.word, m.Probe | m.Waiting):
            self.replay(now)
            self._step(self.ring.handle, now, event.peer.replica, event.word)

    def turn(self, now: float) -> bool:
        """Handle the errors that the C++ loop has reported, and fire due timers. Always returns False."""
        progress = self._progress
        ring = self.ring
        if progress.left_down and ring.left_up:
            self.see(Gone(self.left, "the connection for chunks broke"), now)
        if progress.right_down and ring.right_up:
            self.see(Gone(self.right, "the connection for chunks broke"), now)
        if progress.mismatch:
            reason = (
                f"replica {self.right.replica} has other buckets, chunks or devices in round {self.round}"
            )
            self.failure = ErrorReport(ErrorClass.JOB_FATAL, reason)
        if progress.flush_status:
            self.failure = flush_failed(progress.flush_status)
        if self._timer_due(now):
            self.replay(now)
        self._watch(now)
        return False

    def doze(self, wait: Callable[[], bool]) -> bool:
        if has_waited := wait():
            self._progress = self._loop.wait(0.0)
        return has_waited

    def rest(self, idle: int) -> None:
        expects_gradient = self._engine.on_host and self.ready < len(self._geometry.buckets)
        # This is also how long it takes to notice that the round was given up.
        self._progress = self._loop.wait(Pace.idle_s * (0.5 if expects_gradient else 2))

    def replay(self, now: float) -> None:
        """Feed the C++ loop's progress counters into the ring's state machine, as if it had seen each chunk.
        These events are dated at the loop's last progress."""
        self._progress = progress = self._loop.progress()
        ring = self.ring
        then = now - progress.idle_ns / 1e9
        if progress.joined and not ring.joined:
            self._step(ring.join, then, m.Join(self.round, self.right.replica, self.right.incarnation))
        for bucket in range(ring.ready, progress.ready):
            self._step(ring.bucket_ready, then, bucket)
        for chunk in range(ring.received, progress.arrived):
            self._step(ring.chunk, then, chunk, False)
        before = None
        while before != (before := (ring.freed, ring.acked)):
            self._step(ring.sent, then, min(progress.written, ring.posted))
            self._step(ring.ack, then, min(progress.acked, ring.posted))
        assert progress.written <= ring.posted or not ring.right_up, "the loop wrote without a credit"

    def stop(self) -> bool:
        self._loop.end()
        return self._engine.complete

    @property
    def finished(self) -> bool:
        return bool(self._progress.finished)

    @property
    def window(self) -> Window:
        return self._spec.window.acked(self._geometry.total)

    def _move(self, effect: f.Effect, now: float) -> None:
        """Ignore a request to move chunks: the C++ loop has done it, or will as soon as the kernel allows."""
