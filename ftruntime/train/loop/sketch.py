"""Reduces the gradient of an attempt to a few numbers, which another replica compares with its own.

For each tensor, a sketch adds up every ``STRIDE``-th element at all ranks. It is linear, so it does not
matter at which rank a sample was computed, or whether a bucket was already summed over them (design 3.13).
"""

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Final, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.protocol.proof import Result, packed_sketch
from ftruntime.seams import Ranges
from ftruntime.train._torch_patches import before_backward
from ftruntime.train.model.bucket_groups import floats_of, sampled_elements
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import replica_digest
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.torch_internals import has_compiled

from ._collector import Collector
from .loss_graphs import has_coarse_nodes
from .loss_scale import Number
from .step import Step

STRIDE: Final = 61  # a prime, since the gradients of a row or column often add up to zero
LANES: Final = 16  # the sums of a stride are folded into so many, which give a distance to about a fifth
Addend: TypeAlias = tuple[int, Tensor]  # a part, and the sums of one tensor in it


def strided_sums(flat: Tensor) -> Tensor:
    """Return the sum of every ``STRIDE``-th element of ``flat``, for each of the offsets."""
    rest = len(flat) % STRIDE
    sums = flat[: len(flat) - rest].view(-1, STRIDE).sum(0, dtype=torch.float32)
    sums[:rest] += flat[len(flat) - rest :]
    return sums


def folded(sums: Tensor) -> Tensor:
    """Fold each row of strided ``sums`` into ``LANES`` numbers."""
    return torch.nn.functional.pad(sums, (0, 4 * LANES - STRIDE)).view(-1, 4, LANES).sum(1)


def sampled_state(trainee: TorchTrainee) -> bytes:
    """Return some elements of each tensor of this rank's state, and its other values."""
    trainee.state()  # waits for copies of offloaded tensors
    samples = (sampled_elements(t) for t in trainee.tensors if type(t) in (Tensor, torch.nn.Parameter))
    flat = [sample.view(torch.uint8).to(trainee.place.device) for sample in samples]
    return (torch.cat(flat).cpu().numpy().tobytes() if flat else b"") + trainee.content.values.tobytes()


class Sketch:
    """Computes a sketch of a step's gradient, a few sums that replicas compare, and gives it to the drivers.

    All ranks of the replica use it together. ``works`` has the work of each position that this process runs.
    ``parts`` lists the parameter names that are sketched together (``parts_of``), and ``totals`` is the
    number of buckets that follow the gradients.
    """

    def __init__(
        self,
        works: Sequence[Work],
        step: Step,
        trainee: TorchTrainee,
        layout: ReplicaLayout,
        parts: list[list[str]],
        totals: int,
    ) -> None:
        self._works = works
        self._step = step
        self._trainee = trainee
        self._place = trainee.place
        self._layout = layout
        self._parts = len(parts)
        by_name = {name: part for part, names in enumerate(parts) for name in names}
        named = trainee.content.param_names.items()
        self._part_of: dict[Tensor, int] = {param: by_name[name] for param, name in named if name in by_name}
        self._addends: dict[tuple[int, int], list[Addend]] = {}  # by work and bucket
        self.is_reported = False
        self._state: int | None = None
        self._precisions: list[bool] = []  # whether each backward pass was coarse
        for number, work in enumerate(works):
            work.before_ready = partial(self._add, number, len(work.grads) - totals)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record whether the block's backward passes use less than float32. On a GPU that is assumed."""
        work = self._works[0]
        is_looked_for = (work.discarded or not work.is_ordered) and self._place.on_cpu
        looking = before_backward(lambda root: self._precisions.append(has_coarse_nodes(root)))
        with looking if is_looked_for else nullcontext():
            yield

    def add_state(self) -> None:
        """Add a checksum of the training state to the report, so replicas notice differing hooks or
        optimizers."""
        self._state = zlib.crc32(replica_digest(sampled_state(self._trainee)).encode())

    def _add(self, number: int, buckets: int, bucket: int, event: Any) -> Any:
        """Add a finished bucket to the gradient summary. Return the device event after which the bucket may
        be overwritten."""
        if self.is_reported or bucket >= buckets:
            return event
        work = self._works[number]
        scale = (work.scales or {}).get(bucket, 1.0)
        # The trainee has the groups of one position after another. Named losses may repeat the buckets.
        count = len(self._trainee.groups) // len(self._works)
        group = self._trainee.groups[number * count + bucket % count]
        flat = floats_of(self._place.tensor(work.grads[bucket]), group)
        self._addends[number, bucket] = [
            self._addend(param, flat[start : start + numel], scale) for param, start, numel in group.pieces
        ]
        return self._place.mark()

    def _addend(self, param: Tensor, flat: Tensor, factor: Number) -> Addend:
        """Summarise ``flat`` x ``factor``, this rank's gradient of ``param``, as ``STRIDE`` strided sums.
        Return the index of the parameter's group in the summary, and those sums."""
        return self._part_of[param], strided_sums(flat) * factor

    def report_microbatch(self, gradients: Collector, ranges: Ranges, is_separate: bool) -> bool:
        """Send the drivers a sketch of the gradient of the first microbatch, whose samples are ``ranges``.

        ``is_separate`` says that this rank has not mixed that gradient with those of later microbatches.
        Unless that holds at all ranks, nothing is sent, and ``report`` later sketches the whole step.

        Returns True if the step can end now, because it ran only to produce this sketch.
        """
        pieces = gradients.so_far()
        addends = (self._addend(*piece) for piece in pieces or ())
        self._report(addends, ranges, is_separate and pieces is not None)
        return self.is_reported and self._works[0].discarded

    def report(self) -> None:
        """Send the drivers a summary of the step's finished gradient, unless ``report_microbatch`` sent
        one."""
        if not self.is_reported:
            self._report(
                (addend for key in sorted(self._addends) for addend in self._addends[key]), None, True
            )
        for work in self._works:
            work.before_ready = None

    def _report(self, addends: Iterable[Addend], ranges: Ranges | None, is_valid: bool) -> None:
        """All-reduce the gradient summary in the replica; give it to the drivers if all ranks say
        ``is_valid``."""
        layout = self._layout
        sums = torch.zeros(self._parts + 1, STRIDE, device=self._place.device)
        for part, addend in addends:
            sums[part] += addend
        sums = folded(sums)
        others = sums[-1]  # four more values travel in the last row, which saves a collective
        others[0] = self._step.tally.loss if layout.counts_loss else 0.0
        others[1] = self._step.tally.weight if layout.counts_weight else 0.0
        others[2] = float(any(self._precisions) or not self._precisions)
        others[3] = float(not is_valid)
        if layout.ranks > 1:
            dist.all_reduce(sums)
        *sketch, (loss, weight, coarse, invalid, *_) = sums.tolist()
        if invalid:
            return
        self.is_reported = True
        first = self._works[0]
        is_finite = all(math.isfinite(value) for part in sketch for value in part)
        result = Result(
            step=first.step,
            lineage=first.base,
            ranges=ranges or first.ranges,
            whole=ranges is None,
            loss=loss / weight if weight and math.isfinite(loss / weight) else None,
            sketch=packed_sketch(sketch) if is_finite else (),
            coarse=coarse > 0,
            state=self._state,
            tuned=has_compiled() or not self._place.on_cpu,
        )
        for work in self._works:
            assert work.attest is not None
            work.attest(result)
