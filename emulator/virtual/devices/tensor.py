"""Emulates a GPU with small real tensors and a real torch optimizer (the fidelity "tensor").

The model is small but real. The parameters of each bucket are fitted by least squares to the byte frequencies
of the samples, rotated by an amount that depends on position and bucket. All ring members get bitwise equal
sums, since every chunk is reduced in one place. Digests are hashes of the tensors' bytes.

States and chunks are never changed in place: a snapshot, a chunk in flight and the current state can safely
share memory.
"""

import hashlib
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Round

from ..engine.hashing import GOLDEN, mix
from .corpus import Corpus
from .fingerprint import FingerprintDevice, State, adjacent_bits
from .tensor_ring import TensorExchange, TensorHeld

ELEMENTS = 64  # in each bucket
LEARNING_RATE = WEIGHT_DECAY = 0.01


class TensorDevice(FingerprintDevice):
    """A device whose state is one flat tensor: the optimizer's step count, and then the parameters, first
    moments and second moments of all buckets. Its gradients are one flat tensor too."""

    __slots__ = ()

    def initial_state(self) -> State:
        draw = torch.Generator().manual_seed(mix(self.shared.seed * GOLDEN + self.position + 1) >> 1)
        size = ELEMENTS * len(self.shared.bucket_bytes)
        params = torch.randn(size, generator=draw, dtype=torch.float64) * 0.1
        return torch.cat([torch.zeros(1), params, torch.zeros(2 * size)]).to(torch.float64)

    def _gradients(self, corpus: Corpus) -> Any:
        tokens = torch.frombuffer(bytearray(corpus.tokens()), dtype=torch.uint8).to(torch.int64)
        counts = torch.bincount(tokens, minlength=256).to(torch.float64)
        grads = []
        for bucket, params in enumerate(self._parts()[0].view(-1, ELEMENTS).unbind()):
            # The byte frequencies are rotated, so that buckets learn different targets.
            wanted = counts.roll((self.position * 7 + bucket * 3) % 256)[:ELEMENTS]
            grads.append(params * float(len(tokens)) - wanted)
        if self.nan:
            grads[0][0] = math.nan
        return torch.cat(grads)

    def _by_bucket(self, grads: Any) -> Any:
        return grads.view(-1, ELEMENTS).unbind()

    def _added(self, kept: Any, grads: Any) -> Any:
        return kept + grads

    def _parts(self) -> tuple[Tensor, Tensor, Tensor]:
        """Views of parameters and moments."""
        params, first, second = self.state[1:].chunk(3)
        return params, first, second

    def _corrupt(self, grads: Any) -> None:
        bits = grads[:1].view(torch.int64)
        bits ^= adjacent_bits(self.flip, self.flip_bits, 8 * grads.element_size() - 1)

    def _overflow(self, grads: Any) -> None:
        grads[0] = math.inf

    def digest_of(self, state: State) -> int:
        return int.from_bytes(checksum(state), "little")

    def flipped(self, state: State, part: str, bits: int = 1) -> State:
        found: Tensor = state.clone()
        third = (len(state) - 1) // 3
        place = (1 if part == "parameter" else 1 + third) + self.flip_shift % third
        _flip(found[place : place + 1], bits)
        return found

    def spoilt(self, data: Any) -> Any:
        found: Tensor = data.clone()
        _flip(found[:1])
        return found

    def chunk_sum(self, data: Any) -> int:
        return int.from_bytes(checksum(data), "little")

    def _exchange(self, geometry: Geometry, index: int, grads: Any, tapped: bool) -> Any:
        return TensorExchange(geometry, index, self._zeros() if grads is None else grads, tapped)

    def _held(self, geometry: Geometry, index: int) -> Any:
        return TensorHeld(geometry, index, self._zeros())

    def _zeros(self) -> Tensor:
        return torch.zeros(ELEMENTS * len(self.shared.bucket_bytes), dtype=torch.float64)

    def _scalars(self, reduced: Any) -> tuple[float, ...]:
        return (float(reduced.square().sum()),)

    def _updated(
        self, round: Round, reduced: Any, divisor: int, lr_factor: float, scalars: Sequence[float]
    ) -> State:
        """Return the state after one real optimizer step, or unchanged if the squared norm is not finite."""
        if scalars and not math.isfinite(scalars[0]):
            return self.state
        params, first, second = (part.clone() for part in self._parts())
        params.grad = reduced / divisor
        steps = self.state[:1].clone().to(torch.float32).squeeze()
        optimizer = torch.optim.AdamW([params], lr=LEARNING_RATE * lr_factor, weight_decay=WEIGHT_DECAY)
        optimizer.state[params] = {"step": steps, "exp_avg": first, "exp_avg_sq": second}
        optimizer.step()
        return torch.cat([self.state[:1] + 1, params.detach(), first, second])

    def _cut(self, state: State, index: int) -> Any:
        size = -(-len(state) // self.shared.ranges)
        content = state[index * size : (index + 1) * size].clone()
        return content, checksum(content)

    def intact(self, index: int, data: Any) -> bool:
        content, expected = data
        return bool(checksum(content) == expected)

    def _join(self, parts: dict[int, Any]) -> State:
        return torch.cat([content for _, (content, _) in sorted(parts.items())])

    def grads_for_log(self) -> Any:
        return self._grads.view(-1, ELEMENTS).tolist()

    def reduced_for_log(self, round: Round) -> Any:
        return self.buffer(round).reduced().view(-1, ELEMENTS).tolist()


def _flip(number: Tensor, count: int = 1) -> None:
    """Flip ``count`` bits in the mantissa of a tensor that has one element."""
    bits = number.view(torch.int64)
    bits ^= adjacent_bits(20, count, 21)


def checksum(tensor: Tensor) -> bytes:
    return hashlib.blake2b(tensor.numpy().tobytes(), digest_size=8).digest()
