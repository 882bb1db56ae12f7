"""Helpers of the device suite: a factory for the devices under test, and a rank that trains on a device."""

import hashlib
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple, Protocol

from emulator.virtual.devices.corpus import Corpus
from emulator.virtual.devices.fingerprint import Launched
from ftruntime.protocol.geometry import Geometry, geometry
from ftruntime.protocol.ids import Lineage, Replica, Round
from ftruntime.protocol.ledger import SampleRange
from ftruntime.seams import Ranges

from .interface import Device, Exchange
from .ring import run_ring

CHUNK_BYTES, SLOTS = 64, 2
ROOT: Final[Lineage] = "0" * 32


class Bench(Protocol):
    """Creates the devices under test, and provides the test hooks that depend on their implementation.

    buckets:  bytes of each gradient bucket, multiples of 16; a few hundred suffice
    ranges:   the number of pieces into which a state is cut when another replica fetches it
    """

    buckets: tuple[int, ...]
    ranges: int

    def device(self, replica: Replica) -> Device:
        """Create a device for ``replica`` at step 0 with lineage ``ROOT``, always at the same position."""

    def used(self, device: Device) -> int:
        """Return the bytes of memory that ``device`` uses, on the device and on its host together."""

    def full(self, device: Device) -> AbstractContextManager[type[Exception]]:
        """Return a context manager that leaves the device no memory, and yields its out-of-memory class."""

    def damaged(self, data: Any) -> Any:
        """Return ``data``, a piece of a device's serialised state, with one bit flipped."""


class Update(NamedTuple):
    """Holds a test step's inputs: the samples' seed, the gradient divisor and the learning-rate factor."""

    samples: int = 0
    divisor: int = 1
    lr_factor: float = 1.0


PLAIN: Final = Update()


def ranges(samples: int) -> Ranges:
    return (SampleRange(0, 2 * samples, 2),)


def corpus(samples: int) -> Corpus:
    """Return random tokens seeded by ``samples``. They range over all byte values, so that every part of a
    model can tell different samples apart."""
    text = hashlib.shake_128(b"%d" % samples).digest(512)
    return Corpus(int.from_bytes(text[:8], "little"), lambda: text)


class Rank:
    """Drives one device under test through the calls of a training step, and keeps its virtual time."""

    def __init__(self, bench: Bench, replica: Replica = 0) -> None:
        self.bench, self.device, self.now = bench, bench.device(replica), 0.0

    def compute(self, samples: int, reuse: bool = False) -> Launched:
        """Compute all gradients."""
        launched = self.device.launch(ranges(samples), corpus(samples), reuse, self.now)
        self.now = max(self.now, *launched.ready)
        self.device.computed()
        return launched

    def apply(self, round: Round, update: Update = PLAIN) -> None:
        """Apply the summed gradients of ``round``. The new lineage hashes the old one and ``update``."""
        device = self.device
        named = hashlib.blake2b(f"{device.lineage}{update}".encode(), digest_size=16).hexdigest()
        scalars, (_, divisor, lr_factor) = device.measure(round), update
        self.now = device.apply(round, named, divisor, lr_factor, scalars, self.now)

    def train(self, *updates: Update) -> int:
        """Train one step for each of ``updates`` without peers, and return the digest of the state."""
        for update in updates:
            self.compute(update.samples)
            reduce([self], self.device.step + 1)
            self.apply(self.device.step + 1, update)
        return self.device.digest()

    def freeze(self) -> Lineage:
        """Take a snapshot of the current state for others to fetch, and return its lineage."""
        self.now = self.device.freeze(self.device.lineage, self.now)
        return self.device.lineage

    def fetch(self, donor: Rank, lineage: Lineage, order: Sequence[int]) -> None:
        """Copy pieces of the donor's state snapshot to this device's staging area, in the given ``order``."""
        for index in order:
            data = donor.device.range_data(lineage, index)
            assert self.device.intact(index, data), "a range that nothing has damaged"
            self.device.stage(lineage, index, data)


def shape(bench: Bench, members: int) -> Geometry:
    return geometry(bench.buckets, members, CHUNK_BYTES, SLOTS)


def reduce(
    ranks: Sequence[Rank], round: Round, catchers: Sequence[Rank] = (), tapped: bool = False
) -> list[Exchange]:
    """All-reduce the computed gradients in a ring of ``ranks``. Ranks that are also in ``catchers``
    contribute zeros. ``tapped`` tells the devices that the sums will be forwarded to a catcher."""
    ring = shape(ranks[0].bench, len(ranks))
    exchanges = [
        rank.device.exchange(round, ring, index, tapped, rank in catchers) for index, rank in enumerate(ranks)
    ]
    run_ring(exchanges, ring)
    return exchanges
