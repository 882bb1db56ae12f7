"""One emulated rank's buffers and link for a round of FTAR, laid out for the hot path."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.task import Task

from ..cluster.network import Network
from ..engine.kernel import Handler, Lane


@lru_cache(maxsize=256)
def transfer_sizes(shape: Geometry, index: int) -> tuple[int, ...]:
    """Return the size in bytes of each chunk that ring member ``index`` sends, indexed by chunk number."""
    sizes = []
    for number in range(shape.total):
        place = shape.locate(number)
        start, end = shape.byte_range(place.bucket, shape.sent_partition(index, place.step), place.chunk)
        sizes.append(end - start)
    return tuple(sizes)


class RingBuffers:
    """Holds one rank's slots for a round, and what it needs to send chunks to the next rank of its ring.

    take:           the device's method that adds to a received chunk
    produce:        the device's method that creates a chunk from the local gradient
    incoming:       receive slots: a chunk that comes before its slot is free overwrites what is there
    slots:          what each send slot holds, for a chunk that is sent again
    slow:           whether chunks take the slow path, ``Process._deliver_chunk``
    at:             schedules an event in the lane of this ring
    reduce_s:       the seconds that the sender's device needs to reduce a byte
    target, right:  the next rank and its chunk handler; the handler is None if that rank is not run here
    nic, free:      the index of the sender's NIC, and the time until which each NIC is busy
    latency_s, byte_s: the link's latency and its seconds per byte, both without network faults
    """

    __slots__ = (
        "at", "byte_s", "free", "incarnation", "incoming", "latency_s", "left", "network", "nic", "produce",
        "reduce_s", "right", "sizes", "slots", "slow", "take", "target",
    )  # fmt: skip

    def __init__(
        self,
        exchange: Any,
        shape: Geometry,
        task: Task,
        me: MemberId,
        lane: Lane,
        network: Network,
        reduce_s: float,
        right: Handler | None,
        slow: bool,
    ) -> None:
        assert task.left is not None and task.right is not None
        self.take, self.produce = exchange.take, exchange.produce
        self.incoming: list[Any] = [None] * shape.slots
        self.slots: list[Any] = [None] * shape.slots
        self.sizes = transfer_sizes(shape, task.index)
        self.left, self.slow = task.left.replica, slow
        self.incarnation, self.reduce_s, self.network = me.incarnation, reduce_s, network
        self.at: Callable[[float, Handler, object], None] = lane.at
        source, self.target = (me.replica, lane.number), (task.right.replica, lane.number)
        self.right: Any = right
        self.nic, self.free = network.nic(source)
        self.latency_s, self.byte_s = (0.0, 0.0) if right is None else network.link(source, self.target)
