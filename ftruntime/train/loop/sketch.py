"""Reduces the gradient of an attempt to a few numbers, which another replica compares with its own.

A sketch adds up every ``LANES``-th element of all buckets at all ranks. It is linear, so it does not matter
at which rank a sample was computed, or whether a bucket was already summed over the ranks (design 3.13).
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.protocol.proof import Result
from ftruntime.seams import Ranges
from ftruntime.train.model.bucket_groups import sampled_elements
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import replica_digest
from ftruntime.train.state.trainee import TorchTrainee

from .loss_graphs import before_backward, has_coarse_nodes
from .loss_scale import Number
from .step import Step, WeightedStep
from .submitted import SubmittedGradients

LANES: Final = 61  # a prime, since the gradients of a row or column often add up to zero
SHIFT: Final = 7  # lanes from one bucket to the next


class Sketch:
    """Reports the result of one attempt, whose ``parts`` are its work at each position of this process.

    All ranks of the replica use it together. ``totals`` is the number of buckets that follow the gradients.
    """

    def __init__(
        self, parts: Sequence[Work], step: Step, place: ComputeMemory, layout: ReplicaLayout, totals: int
    ) -> None:
        self._parts = parts
        self._step = step
        self._place = place
        self._layout = layout
        self._lanes: dict[tuple[int, int], Tensor] = {}  # by part and bucket
        self._is_reported = False
        self._state: int | None = None
        self._precisions: list[bool] = []  # whether each backward pass was coarse
        for number, part in enumerate(parts):
            part.before_ready = partial(self._add, number, len(part.grads) - totals)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Note the precision of the backward passes in the block. On a GPU, even float32 may be coarse."""
        is_looked_for = self._parts[0].discarded and self._place.on_cpu
        looking = before_backward(lambda root: self._precisions.append(has_coarse_nodes(root)))
        with looking if is_looked_for else nullcontext():
            yield

    def add_state(self, trainee: TorchTrainee) -> None:
        """Let the result have a checksum of the state, by which other hooks and optimizers show."""
        trainee.state()  # waits for copies of offloaded tensors
        samples = (sampled_elements(t) for t in trainee.tensors if type(t) in (Tensor, torch.nn.Parameter))
        flat = [sample.view(torch.uint8).to(self._place.device) for sample in samples]
        own = torch.cat(flat).cpu().numpy().tobytes() + trainee.content.values.tobytes()
        self._state = zlib.crc32(replica_digest(own).encode())

    def _add(self, number: int, buckets: int, bucket: int, event: Any) -> Any:
        """Sketch a finished bucket, and return the event after which the all-reduce may overwrite it."""
        if self._is_reported or bucket >= buckets:
            return event
        part = self._parts[number]
        flat = self._place.tensor(part.grads[bucket]).view(torch.float32)
        self._lanes[number, bucket] = _lanes(bucket, 0, flat, (part.scales or {}).get(bucket, 1.0))
        return self._place.mark()

    def report_microbatch(self, gradients: SubmittedGradients, ranges: Ranges, is_separate: bool) -> bool:
        """Report the first microbatch, which has ``ranges``, if it ``is_separate`` from the others at all
        ranks. Otherwise ``report`` will report the whole attempt. Returns whether the rest is of no use."""
        pieces = gradients.so_far()
        self._report((_lanes(*piece) for piece in pieces or ()), ranges, is_separate and pieces is not None)
        return self._is_reported and self._parts[0].discarded

    def report(self) -> None:
        """Report the whole attempt, once all buckets are ready, unless its first microbatch was reported."""
        if not self._is_reported:
            self._report((self._lanes[key] for key in sorted(self._lanes)), None, True)
        for part in self._parts:
            part.before_ready = None

    def _report(self, lanes: Iterable[Tensor], ranges: Ranges | None, is_valid: bool) -> None:
        layout = self._layout
        sums = torch.zeros(LANES + 4, device=self._place.device)
        for addend in lanes:
            sums[:LANES] += addend
        if isinstance(self._step, WeightedStep):
            sums[LANES] = self._step.tally.loss if layout.counts_loss else 0.0
            sums[LANES + 1] = self._step.tally.weight if layout.counts_weight else 0.0
        sums[LANES + 2] = float(any(self._precisions) or not self._precisions)
        sums[LANES + 3] = float(not is_valid)
        if layout.ranks > 1:
            dist.all_reduce(sums)
        *sketch, loss, weight, coarse, invalid = sums.tolist()
        if invalid:
            return
        self._is_reported = True
        work = self._parts[0]
        result = Result(
            step=work.step,
            lineage=work.base,
            ranges=ranges or work.ranges,
            whole=ranges is None,
            loss=loss / weight if weight and math.isfinite(loss / weight) else None,
            sketch=tuple(sketch) if all(map(math.isfinite, sketch)) else (),
            coarse=coarse > 0,
            state=self._state,
        )
        for part in self._parts:
            assert part.attest is not None
            part.attest(result)


def _lanes(bucket: int, start: int, flat: Tensor, factor: Number) -> Tensor:
    """Return the sketch of ``flat`` x ``factor``, which lies in ``bucket`` from element ``start`` on."""
    rest = len(flat) % LANES
    lanes = flat[: len(flat) - rest].view(-1, LANES).sum(0, dtype=torch.float32)
    lanes[:rest] += flat[len(flat) - rest :]
    return lanes.roll((start + SHIFT * bucket) % LANES) * factor
