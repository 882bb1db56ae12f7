"""Emulates one rank's GPU with a single integer (a fingerprint) as its shard, so that sums are exact.

It models a device and its share of the host: gradients, FTAR (``fingerprint_ring.py``), the optimizer, and
host copies of states that are served or fetched, with memory limits, stream order and faults. It does not
validate the protocol's requests. A wrong one is executed, and the checker, which recomputes the arithmetic,
detects it.

Operations that take time change the content at once and return their completion time, for the driver to
schedule. Hangs are modelled by the driver. ``tensor`` fidelity (``tensor.py``) overrides the methods of
the section "content".
"""

import struct
from collections.abc import Sequence
from operator import mul
from typing import Any, NamedTuple

from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Lineage, Position, Replica, Round, Step
from ftruntime.seams import Ranges

from ..engine.hashing import GOLDEN, MASK, ODD, mix, unmix
from .compute_time import ComputeModel, Slowdown, Stream, done_at
from .corpus import Corpus
from .fingerprint_ring import Exchange, HeldRound
from .hardware import MemoryConfig
from .memory import Memory, OutOfMemory

_TWO_DOUBLES, _TWO_BITS = struct.Struct("<2d"), struct.Struct("<2Q")
INFINITE = 0x7FF0000000000000  # the digest of a gradient that overflowed
_PART_BIT = {"parameter": 5, "optimizer": 29}
State = Any  # an int here; tensors in tensor fidelity. Never changed in place once handed out


class Launched(NamedTuple):
    """The result of ``launch``. ``ready`` has the time at which each bucket is complete, ``reused``
    says that nothing had to be computed, and ``finite`` is False if the gradient is NaN."""

    ready: tuple[float, ...]
    reused: bool
    finite: bool


class Shared(NamedTuple):
    """Holds the settings that all devices of a job have in common.

    bucket_bytes:  the size of each gradient bucket of a rank
    ranges:        into how many checksummed ranges a state is cut
    retention:     where gradients stay after a step, for a retry: "device", "host" or "none"
    samples_per_step:  the number of samples that take the step time given by ``compute``. Other numbers take
                       proportionally more or less time; 0: the time does not depend on the number
    """

    seed: int
    bucket_bytes: tuple[int, ...]
    slots_bytes: int
    ranges: int
    retention: str
    memory: MemoryConfig
    compute: ComputeModel
    samples_per_step: int = 0


class FingerprintDevice:
    """Emulates one rank's GPU. ``state`` is its shard, which ``step`` and ``lineage`` identify."""

    __slots__ = (
        "replica", "position", "shared", "step", "lineage", "state", "hbm", "host",
        "compute", "copy", "slow", "speed", "flip", "nan", "inf", "not_finite",
        "_grads", "_grad_bytes", "_retained", "_computing", "_ready", "compute_s",
        "_rounds", "_served", "_frozen", "_staged", "_kept_sums", "flip_probability", "flip_shift",
        "flip_bits",
    )  # fmt: skip

    def __init__(self, replica: Replica, position: Position, shared: Shared, lineage: Lineage) -> None:
        """Make the device of a new process, which holds the initial state. Raises OutOfMemory."""
        self.replica, self.position, self.shared = replica, position, shared
        self.hbm = Memory("hbm", shared.memory.hbm)
        self.host = Memory("host", shared.memory.host)
        self.hbm.take("params", shared.memory.params)
        self.hbm.take("optimizer", shared.memory.optimizer)
        self.hbm.take("slots", shared.slots_bytes)
        self.compute, self.copy = Stream(), Stream()
        self.slow: tuple[Slowdown, ...] = ()
        self.flip, self.nan, self.inf = -1, False, False
        self.speed = 1.0  # below 1 in a shrunk replica
        self.flip_probability = 0.0  # of each backward pass; 0: a flip strikes once
        self.flip_bits = 1  # how many flip in a gradient
        self.flip_shift = 0  # moves the bit that flips in a state
        self.not_finite = False  # the gradients that were computed last are not finite
        self.step, self.lineage = 0, lineage
        self.state: State = self.initial_state()
        self._grads: Any = None
        self._grad_bytes = sum(shared.bucket_bytes)
        self._retained: tuple[Lineage, Ranges] | None = None
        self._computing = False
        self.compute_s = 0.0  # of the last launch
        self._ready: tuple[float, ...] = ()
        self._rounds: dict[Round, Any] = {}  # an Exchange or a HeldRound, or their tensor versions
        self._served: tuple[Round, Any] | None = None  # applied, and still asked for by learners
        self._kept_sums: dict[Round, Any] = {}  # the same, until the protocol frees them
        self._frozen: dict[Lineage, State] = {}
        self._staged: dict[Lineage, dict[int, Any]] = {}

    # -- content ----------------------------------------------------------------------------------

    def initial_state(self) -> State:
        return mix(self.shared.seed * GOLDEN + self.position + 1)

    def digest(self) -> int:
        """Return a 64-bit hash of the state."""
        return self.digest_of(self.state)

    def _gradients(self, corpus: Corpus) -> Any:
        """Return each bucket's gradient sum, which depends only on the state and the samples."""
        state, base, grads = self.state, corpus.digest + self.position * GOLDEN + 1, []
        for _ in self.shared.bucket_bytes:
            grads.append(mix(state ^ mix(base)))
            base += ODD
        return grads

    def _by_bucket(self, grads: Any) -> Any:
        return grads

    def _added(self, kept: Any, grads: Any) -> Any:
        return [(a + b) & MASK for a, b in zip(kept, grads, strict=True)]

    def _corrupt(self, grads: Any) -> None:
        """Silently flip bits of the gradient."""
        grads[0] ^= adjacent_bits(self.flip, self.flip_bits, 64)

    def _overflow(self, grads: Any) -> None:
        """Replace the gradient by the value that stands for infinity."""
        grads[0] = INFINITE

    def digest_of(self, state: State) -> int:
        """Return the 64-bit hash of ``state``, which need not be this device's."""
        digest: int = state
        return digest

    def flipped(self, state: State, part: str, bits: int = 1) -> State:
        """Return ``state`` with so many ``bits`` flipped in ``part``, which is "parameter" or "optimizer"."""
        return state ^ adjacent_bits(_PART_BIT[part] + self.flip_shift, bits, 64)

    def spoilt(self, data: Any) -> Any:
        """Return the chunk ``data`` with one bit flipped."""
        return data ^ (1 << 3)

    def chunk_sum(self, data: Any) -> int:
        """The checksum that a chunk travels with."""
        return mix(data)

    def spoilt_range(self, data: Any) -> Any:
        """Flip one bit in ``data``, a (content, checksum) part of a state, and keep the old checksum."""
        content, checksum = data
        return self.spoilt(content), checksum

    def _exchange(self, geometry: Geometry, index: int, grads: Any, tapped: bool) -> Any:
        return Exchange(geometry, index, grads, tapped)

    def _held(self, geometry: Geometry, index: int) -> Any:
        return HeldRound(geometry, index)

    def _scalars(self, reduced: Any) -> tuple[float, ...]:
        return (float(reduced[-1] >> 40),)

    def _updated(
        self, round: Round, reduced: Any, divisor: int, lr_factor: float, scalars: Sequence[float]
    ) -> State:
        lr, scalar = _TWO_BITS.unpack(_TWO_DOUBLES.pack(lr_factor, scalars[0] if scalars else 0.0))
        total = sum(map(mul, reduced, range(1, 2 * len(reduced), 2)))
        return mix(self.state ^ mix(total + divisor * GOLDEN + lr + scalar))

    def _cut(self, state: State, index: int) -> Any:
        """Return part ``index`` of ``state`` and its checksum, for transfer to a recovering replica."""
        content = mix(state ^ index)
        return content, mix(content + index)

    def intact(self, index: int, data: Any) -> bool:
        """Return whether ``data``, the received part ``index`` of a state, matches its checksum."""
        content, checksum = data
        return bool(mix(content + index) == checksum)

    def _join(self, parts: dict[int, Any]) -> State:
        """Reassemble a state from its fetched parts. Mixing parts of different states corrupts it."""
        states = [unmix(content) ^ index for index, (content, _) in sorted(parts.items())]
        if all(state == states[0] for state in states):
            return states[0]
        torn = 0
        for state in states:
            torn = mix(torn ^ state)
        return torn

    def grads_for_log(self) -> Any:
        """Return the gradients that this device sends into FTAR, for the log's field ``grads``."""
        return list(self._grads)

    def reduced_for_log(self, round: Round) -> Any:
        """Return this rank's all-reduced gradients of ``round``, for the log's field ``reduced``."""
        return self._rounds[round].reduced()

    # -- compute ----------------------------------------------------------------------------------

    def launch(self, ranges: Ranges, corpus: Corpus, reuse: bool, now: float) -> Launched:
        """Run the forward and backward pass on the samples in ``ranges``. With ``reuse``, use the gradients
        of an earlier attempt instead, if it had the same state and samples. Raises OutOfMemory."""
        if reuse and self.can_reuse(ranges):
            return Launched(self._still_wanted(now), True, True)
        stopped = self._computing
        self._make_room()
        if stopped:
            self.compute.free = now
        self._grads, self._retained = self._gradients(corpus), (self.lineage, ranges)
        return self._launched(ranges, now)

    def accumulate(self, ranges: Ranges, corpus: Corpus, now: float) -> Launched:
        """Compute gradients for more samples, ``ranges``, and add them to the gradients that the device
        already holds, once those are ready. Raises OutOfMemory."""
        assert self._retained is not None, "only retained gradients are added to"
        kept, before, start = self._grads, self._retained[1], self._still_wanted(now)[-1]
        self._make_room()
        self._grads = self._added(kept, self._gradients(corpus))
        self._retained = (self.lineage, before + ranges)
        not_finite, launched = self.not_finite, self._launched(ranges, start)
        self.not_finite |= not_finite
        return launched

    def _launched(self, ranges: Ranges, now: float) -> Launched:
        """Apply pending faults to the new gradients, and schedule the compute time of ``ranges``."""
        finite = not self.nan
        if self.flip_probability:
            self._miscompute(self._grads, ranges)
        elif self.flip >= 0:
            self._corrupt(self._grads)
            self.flip = -1
        if self.inf:
            self._overflow(self._grads)
        self.not_finite = self.nan or self.inf
        self.nan = self.inf = False
        self._ready = self._compute(ranges, now)
        return Launched(self._ready, False, finite)

    def recompute(self, ranges: Ranges, corpus: Corpus, now: float) -> tuple[bytes, float]:
        """Compute and discard gradients. Return their checksums, 8 bytes per bucket, and the end time."""
        grads = self._gradients(corpus)
        self._miscompute(grads, ranges)
        sums = b"".join(self.chunk_sum(bucket).to_bytes(8, "little") for bucket in self._by_bucket(grads))
        return sums, self._compute(ranges, now)[-1]

    def first_pass(self, ranges: Ranges, corpus: Corpus, adds: bool, now: float) -> tuple[list[int], float]:
        """Compute a step's gradients an extra time, to detect silent corruption. Return each bucket's
        checksum and the end time. With ``adds``, the checksums include previously accumulated gradients."""
        grads = self._gradients(corpus)
        grads = self._added(self._grads, grads) if adds else grads
        self._miscompute(grads, ranges, salt=GOLDEN)
        return [self.chunk_sum(bucket) for bucket in self._by_bucket(grads)], self._compute(ranges, now)[-1]

    def differing_bucket(self, expected: list[int]) -> int:
        """Return the first gradient bucket whose checksum is not the ``expected`` one. Return -1 if there is
        none, or if the gradients are not finite."""
        for index, bucket in enumerate(self._by_bucket(self._grads)):
            if self.chunk_sum(bucket) != expected[index] and not self.not_finite:
                return index
        return -1

    def _miscompute(self, grads: Any, ranges: Ranges, salt: int = 0) -> None:
        """Corrupt ``grads`` with the chance ``flip_probability``, which a lasting fault has set."""
        draw = mix(mix(self.shared.seed * GOLDEN + self.step) + ranges[0].count * ODD + self.replica + salt)
        if draw < self.flip_probability * (MASK + 1):
            self._corrupt(grads)

    def _still_wanted(self, now: float) -> tuple[float, ...]:
        """Return when each bucket of an earlier attempt's gradients is ready for reuse, ``now`` or later."""
        if self._computing:
            return tuple(max(now, ready) for ready in self._ready)
        return (self._fetch_retained(now),) * len(self.shared.bucket_bytes)

    def _make_room(self) -> None:
        """Replace the allocations for gradients and activations. On OutOfMemory nothing changes."""
        before = self.hbm.used, self.host.used, self._computing
        old = self._grads, self._retained
        try:
            self.computed()
            self.forget_gradients()
            self.hbm.take("grads", self._grad_bytes)
            self.hbm.take("activations", self.shared.memory.activations)
            if self.shared.retention == "host":
                self.host.take("retained", self._grad_bytes)
        except OutOfMemory:
            self.hbm.used, self.host.used, self._computing = before
            self._grads, self._retained = old
            raise
        self._computing = True

    def _compute(self, ranges: Ranges, now: float) -> tuple[float, ...]:
        stream = self.compute
        start = now if now > stream.free else stream.free
        usual = self.shared.samples_per_step
        load = sum(r.count for r in ranges) / usual if usual else 1.0
        ready = self.shared.compute.ready(self.replica, self.step, start, load / self.speed)
        if self.slow:
            ready = tuple(done_at(start, usual_at - start, self.slow) for usual_at in ready)
        stream.free, self.compute_s = ready[-1], ready[-1] - start
        return ready

    def computed(self) -> None:
        """Free the activations, because the backward pass has ended or was stopped."""
        if self._computing:
            self._computing = False
            self.hbm.give(self.shared.memory.activations)

    def abort(self, now: float) -> None:
        """Abort the running forward and backward pass, if any, and discard its unfinished gradients."""
        if self._computing:
            self.computed()
            self.forget_gradients()
            self.compute.free = now

    def _fetch_retained(self, now: float) -> float:
        if self.shared.retention == "host":
            return self._copied(now, self._grad_bytes)
        return now

    def can_reuse(self, ranges: Ranges) -> bool:
        """Return whether the device still has gradients for its current state and the samples ``ranges``."""
        return self._retained == (self.lineage, ranges)

    def forget_gradients(self) -> None:
        if self._grads is not None:
            self._grads = self._retained = None
            self.hbm.give(self._grad_bytes)
            if self.shared.retention == "host":
                self.host.give(self._grad_bytes)

    # -- FTAR --------------------------------------------------------------------------------------

    def exchange(
        self, round: Round, geometry: Geometry, index: int, tapped: bool = False, zeros: bool = False
    ) -> Any:
        """Allocate the buffers with which this rank, as ring member ``index``, sums gradients in ``round``.
        With ``zeros`` the rank is still catching up, and contributes zeros. Raises OutOfMemory."""
        assert zeros or self._grads is not None, "FTAR sums gradients that were launched"
        grads = None if zeros else self._grads
        exchange = self._exchange(geometry, index, grads, tapped)
        self._open(round, "reduced", exchange)
        return exchange

    def hold(self, round: Round, geometry: Geometry, index: int) -> Any:
        """Allocate a learner's buffer for the sums that ring member ``index`` forwards to it in ``round``.
        Raises OutOfMemory."""
        held = self._held(geometry, index)
        self._open(round, "held", held)
        return held

    def _open(self, round: Round, name: str, buffer: Any) -> None:
        assert round not in self._rounds, f"round {round} has a buffer already"
        self.hbm.take(name, self._grad_bytes)
        self._rounds[round] = buffer

    def buffer(self, round: Round) -> Any:
        """Return the all-reduce buffer of ``round``, or None if it was freed. It is kept after the optimizer
        step for as long as recovering replicas may ask for its summed gradients."""
        if self._served is not None and self._served[0] == round:
            return self._served[1]
        return self._kept_sums[round] if round in self._kept_sums else self._rounds.get(round)

    def keep_sums(self, round: Round) -> None:
        """Keep the summed gradients of ``round`` after the optimizer step, until ``free_sums`` is called."""
        self._kept_sums[round] = self._rounds[round]

    def free_sums(self, round: Round) -> None:
        del self._kept_sums[round]
        self.hbm.give(self._grad_bytes)

    def has(self, round: Round) -> bool:
        """Whether this device holds gradient sums of ``round`` that it has not yet applied or dropped."""
        return round in self._rounds

    def measure(self, round: Round) -> tuple[float, ...]:
        """Return statistics of this rank's summed gradients, such as the squared norm, for its vote."""
        return self._scalars(self._rounds[round].reduced())

    def apply(
        self,
        round: Round,
        lineage_after: Lineage,
        divisor: int,
        lr_factor: float,
        scalars: Sequence[float],
        now: float,
    ) -> float:
        """Run the optimizer on the gradient sums of ``round``, and return the completion time. The sums are
        freed, unless ranks that are catching up need them; then they stay until the next round is applied."""
        buffer = self._rounds.pop(round)
        self.state = self._updated(round, buffer.reduced(), divisor, lr_factor, scalars)
        self.step, self.lineage = self.step + 1, lineage_after
        if self._served is not None:
            self._served = None
            self.hbm.give(self._grad_bytes)
        if round not in self._kept_sums:
            if buffer.tapped:
                self._served = (round, buffer)
            else:
                self.hbm.give(self._grad_bytes)
        self.abort(now)
        self.forget_gradients()  # of a base that this device no longer has
        self.compute.wait(self.copy.free)  # a frozen copy is read from the state that now changes
        return self.compute.enqueue(now, self.shared.compute.config.apply_s, self.slow)

    def drop(self, round: Round) -> None:
        """Free the all-reduce buffer of ``round``, if any. Local gradients that are kept for a retry stay."""
        if self._rounds.pop(round, None) is not None:
            self.hbm.give(self._grad_bytes)
        if self.shared.retention == "none" and not self._computing:
            self.forget_gradients()

    # -- states: frozen, staged, installed ----------------------------------------------------------

    def freeze(self, lineage: Lineage, now: float) -> float:
        """Copy the state to the host under ``lineage``, and return the completion time. A repeated call has
        no effect. Raises OutOfMemory."""
        if lineage in self._frozen:
            return now
        self.host.take("frozen", self.shared.memory.state)
        self._frozen[lineage] = self.state
        if not self._computing:  # forward and backward only read the state, an update changes it
            self.copy.wait(self.compute.free)
        return self._copied(now, self.shared.memory.state)

    def release(self, lineage: Lineage) -> None:
        if self._frozen.pop(lineage, None) is not None:
            self.host.give(self.shared.memory.state)

    def range_data(self, lineage: Lineage, index: int) -> Any:
        """Return part ``index`` of the host snapshot of state ``lineage`` with its checksum, or None."""
        state = self._frozen.get(lineage)
        return None if state is None else self._cut(state, index)

    @property
    def range_bytes(self) -> int:
        return -(-self.shared.memory.state // self.shared.ranges)

    def stage(self, lineage: Lineage, index: int, data: Any) -> None:
        """Store part ``index`` of a fetched state in host memory until ``install``. Raises OutOfMemory."""
        parts = self._staged.get(lineage)
        if parts is None:
            self.host.take("staged", self.shared.memory.state)
            parts = self._staged[lineage] = {}
        parts[index] = data

    def restore(self, lineage: Lineage, state: State, now: float) -> float:
        """Load a checkpoint's or the initial ``state`` into host memory for ``install``, and return the
        completion time. Raises OutOfMemory."""
        for index in range(self.shared.ranges):
            self.stage(lineage, index, self._cut(state, index))
        return self._copied(now, self.shared.memory.state)

    def twin(self, position: Position, state: State) -> FingerprintDevice:
        """Return a clone of this device for ``position``, with ``state`` as its shard. Buffers are not
        cloned, so this device must hold none besides its state."""
        other = FingerprintDevice(self.replica, position, self.shared, self.lineage)
        other.step, other.state, other.slow, other.speed = self.step, state, self.slow, self.speed
        for own, its in ((self.hbm, other.hbm), (self.host, other.host)):
            its.used = own.used
        other.compute.free, other.copy.free = self.compute.free, self.copy.free
        return other

    @property
    def has_gradients(self) -> bool:
        """Whether the device still holds gradients, or the sums of a round that it has applied."""
        return self._grads is not None or self._served is not None

    def unstage(self, lineage: Lineage) -> None:
        if self._staged.pop(lineage, None) is not None:
            self.host.give(self.shared.memory.state)

    def install(self, step: Step, lineage: Lineage, now: float) -> float:
        """Replace the state by the fetched or restored one of ``lineage``, and return when that is done."""
        parts = self._staged[lineage]
        assert len(parts) == self.shared.ranges, "a state is installed when all of its ranges are staged"
        self.state = self._join(parts)
        self.step, self.lineage = step, lineage
        self.unstage(lineage)
        self.abort(now)
        self.forget_gradients()
        done = self._copied(now, self.shared.memory.state)
        self.compute.wait(done)
        return done

    def snapshot(self) -> State:
        """Return the state for a checkpoint. It needs no copy, since a state is never changed in place."""
        return self.state

    def _copied(self, now: float, size: int) -> float:
        return self.copy.enqueue(now, size / self.shared.compute.config.copy_bps, self.slow)

    # -- faults and resources ------------------------------------------------------------------------

    def slow_down(self, slowdowns: tuple[Slowdown, ...]) -> None:
        """Apply ``slowdowns`` to the work that is queued from now on."""
        assert all(one.factor > 0.0 for one in slowdowns)
        self.slow += slowdowns

    def forget_slowdowns(self, now: float) -> None:
        """Drop the slowdowns that have ended, so that the device compares equal to a healthy one again."""
        self.slow = tuple(one for one in self.slow if one.end > now)

    def flip_bit(self, bit: int, probability: float = 0.0, bits: int = 1) -> None:
        """Flip so many ``bits`` of the next gradient, from ``bit`` down. If ``probability`` is given, instead
        corrupt every later gradient with that probability."""
        self.flip_bits = bits
        self.flip, self.flip_probability = bit & 63, probability or self.flip_probability

    def overflow(self) -> None:
        """Make the next gradient infinite."""
        self.inf = True

    def flip_state(self, part: str, bits: int = 1) -> None:
        """Flip so many ``bits`` of the state, in its parameters or its optimizer."""
        self.state = self.flipped(self.state, part, bits)

    def squeeze(self) -> None:
        """Lower the memory limit so that the next allocation fails."""
        memory = self.shared.memory
        self.hbm.limit = memory.params + memory.optimizer + self.shared.slots_bytes

    def poison(self) -> None:
        """Make the next gradient NaN."""
        self.nan = True

    def close(self) -> None:
        """Free everything on device and host, after the process has ended."""
        self.state = self._grads = self._retained = self._served = None
        self._rounds.clear()
        self._kept_sums.clear()
        self._frozen.clear()
        self._staged.clear()

    def resources(self) -> dict[str, int]:
        """Count the buffers and copies that a rank could leak, for the log's entry ``resources``."""
        held = sum(buffer.learned for buffer in self._rounds.values())
        return {
            "buffers": len(self._rounds) - held + len(self._kept_sums),
            "held": held,
            "frozen": len(self._frozen),
            "staged": len(self._staged),
        }


def adjacent_bits(highest: int, count: int, width: int) -> int:
    """Return a mask of ``count`` bits from ``highest`` down, which wraps around in a word of ``width``."""
    return sum(1 << (highest - bit) % width for bit in range(count))
