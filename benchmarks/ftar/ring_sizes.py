"""Models the time of a ring all-reduce, to choose FTAR's chunk size and number of slots.

All members of a ring do the same at the same time, so one of them is enough: ``seconds`` walks over the
numbers of its chunks and says when each is made, sent, and acknowledged (design 3.4). ``choose`` tries the
sizes that can be and takes the quickest. Both numbers are part of ``JobConfig``, so whoever knows better sets
them there.

Large chunks cost few turns of the control plane but leave a ring with little to overlap; many slots hide the
way there and back, and cost memory that is registered with the network for as long as the job runs.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.geometry import ALIGNMENT, Geometry, geometry

SMALLEST: Final = 64 << 10  # below this a chunk is mostly the cost of handling it
LARGEST: Final = 8 << 20  # larger ones gain nothing: the network is busy all the time
SLOTS: Final = (2, 4, 8, 16)
CLOSE: Final = 1.02  # of two sizes that differ by less in time, the one that takes less memory is better


class Link(NamedTuple):
    """A link between two neighbours: its latency, its seconds for each byte, and the fixed seconds that a
    member needs to handle a chunk."""

    latency_s: float
    byte_s: float
    chunk_s: float


def nic(tier: Tier, gbps: float = 400.0) -> Link:
    """A NIC of ``gbps`` whose neighbour is ``tier`` away. Published: latencies 1x / 7x / 15x / 30x,
    and 1:2.8 of the bandwidth across zones and again across buildings. The control plane is assumed to take
    20 us a chunk."""
    if not gbps > 0:
        raise ConfigError(f"a link of {gbps:g} Gb/s carries nothing: make it more than 0")
    share = (1.0, 1.0, 2.8, 2.8**2)[tier]
    return Link(2e-6 * (1, 7, 15, 30)[tier], share * 8 / (gbps * 1e9), 20e-6)


HOST: Final = Link(50e-6, 1 / 1.5e9, 100e-6)  # sockets of processes of one machine (driver/README.md)


class Sizes(NamedTuple):
    """A chunk size and a number of slots, with the seconds that all buckets of a step then take."""

    chunk_bytes: int
    slots: int
    seconds: float


def choose(buckets: tuple[int, ...], members: int, link: Link, memory: int = 128 << 20) -> Sizes:
    """The quickest sizes for ``buckets`` (bytes) over ``members``, with at most ``memory`` bytes of slots,
    half of them to send from and half to receive in. Raises ConfigError where no sizes fit in that."""
    found = [
        Sizes(chunk, slots, _all(buckets, members, chunk, slots, link))
        for chunk in _chunks(buckets, members)
        for slots in SLOTS
        if 2 * chunk * slots <= memory
    ]
    if not found:
        least = 2 * SLOTS[0] * min(_chunks(buckets, members))
        raise ConfigError(f"{memory} bytes of memory hold no slots of a ring: make it at least {least}")
    best = min(sizes.seconds for sizes in found)
    return min(
        (sizes for sizes in found if sizes.seconds <= CLOSE * best),
        key=lambda sizes: (sizes.chunk_bytes * sizes.slots, sizes.seconds),
    )


def _chunks(buckets: tuple[int, ...], members: int) -> Iterator[int]:
    """List the chunk sizes to try: powers of two, up to one partition of the largest bucket."""
    partition = max(ALIGNMENT, -(-max(buckets) // members))
    chunk = min(SMALLEST, -(-partition // ALIGNMENT) * ALIGNMENT)
    while True:
        yield chunk
        if chunk >= min(partition, LARGEST):
            return
        chunk *= 2


def _all(buckets: tuple[int, ...], members: int, chunk: int, slots: int, link: Link) -> float:
    each = {size: seconds(geometry((size,), members, chunk, slots), link) for size in set(buckets)}
    return sum(each[size] for size in buckets)


def seconds(shape: Geometry, link: Link) -> float:
    """How long one bucket takes, from its gradient to its last sum, if every member has its gradient."""
    made, sent, acked = 0.0, 0.0, [0.0] * shape.slots  # acked: by slot, when it is free again
    arrived: list[float] = []
    used: list[float] = []
    every = max(1, shape.slots // 2)
    for piece in shape.pieces:
        ranges = [shape.byte_range(piece.bucket, 0, piece.chunk + c) for c in range(piece.per_step)]
        for number in range(piece.first, piece.first + shape.steps * piece.per_step):
            start, end = ranges[(number - piece.first) % piece.per_step]
            here = number - piece.per_step
            if here >= piece.first:  # it is made of what has come from the left
                made = max(made, arrived[here])
            made = max(made, acked[number % shape.slots])
            if here >= piece.first:
                used.append(made)
                _acknowledge(used, acked, every, shape.slots, link)
            sent = max(sent, made) + (end - start) * link.byte_s + link.chunk_s
            arrived.append(sent + link.latency_s)
        for number in range(len(used), len(arrived)):  # the last ones become nothing
            used.append(max(arrived[number], used[-1] if used else 0.0))
            _acknowledge(used, acked, every, shape.slots, link)
    return used[-1] if used else 0.0


def _acknowledge(used: list[float], acked: list[float], every: int, slots: int, link: Link) -> None:
    """Model one acknowledgement from the right neighbour, which frees the slots of ``every`` chunks."""
    if len(used) % every == 0:
        for number in range(len(used) - every, len(used)):
            acked[number % slots] = used[-1] + link.latency_s
