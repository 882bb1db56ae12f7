"""What the shipped all-reduces must also do with ``ftar.wire_dtype`` bfloat16, which plug-ins lack."""

import math
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Final

import pytest
import torch

from conformance.broken import hold
from ftruntime.ftar.device.flags import EXACT_BYTES
from ftruntime.protocol.errors import ErrorReport
from ftruntime.seams import AllReduce

from .ring import Ring, total
from .suite import LONG, AllReduceConformance

ROUNDED: Final = (LONG, 7, EXACT_BYTES // 4, EXACT_BYTES // 4 + 1)  # elements of buckets around the threshold


class RoundingConformance(AllReduceConformance):
    """Adds tests in which large buckets travel as bfloat16. Its ``join`` also takes ``wire_dtype``."""

    @pytest.fixture
    def rounding_ring(self, join: Callable[..., AllReduce]) -> Iterator[Ring]:
        with closing(self._ring(partial(join, wire_dtype="bfloat16"))) as ring:
            yield ring

    @pytest.mark.randomised
    def test_g6_only_large_buckets_are_rounded_on_the_wire(self, rounding_ring: Ring) -> None:
        """With ``wire_dtype`` bfloat16, each hop rounds to the nearest value. Small buckets hold counts."""
        ring, chance = rounding_ring, self._chance()
        for numbers in (self._everyone, [1, 0], [0]):
            grads = {
                ring.ids[n]: [torch.rand(size, generator=chance) + 1 for size in ROUNDED] for n in numbers
            }
            found = ring.reduce(grads)
            first = found[ring.ids[0]]
            ring.expect(found, sums := [] if isinstance(first, ErrorReport) else first)
            for size, one, exact in zip(ROUNDED, sums, total(grads), strict=True):
                errors = (one - exact) / exact
                is_rounded = 4 * size > EXACT_BYTES and len(numbers) > 1
                eps = torch.finfo(torch.bfloat16 if is_rounded else torch.float32).eps
                worst, bias = errors.abs().max().item(), abs(errors.mean().item())
                came = f"{worst:.2g} in a bucket of {size} elements"
                hold(worst <= len(numbers) * eps, f"a relative error of about {eps:.2g} at most", came)
                if is_rounded:
                    hold(worst > eps / 8, "a large bucket is rounded", came)
                    hold(bias < eps / 16, "errors cancel on average", f"their mean is {bias:.2g}")

    def test_g6_rounding_keeps_what_a_job_reads_from_the_sums(self, rounding_ring: Ring) -> None:
        """A job skips a step whose sum is not finite, and takes -0 for a parameter that nobody has used."""
        ring = rounding_ring
        ring.check(self._everyone, ROUNDED)
        grads = ring.whole(self._everyone, ROUNDED)
        for own in grads.values():
            own[0][1] = -0.0
        grads[ring.ids[0]][0][2] = math.inf
        requests, idle = ring.requests(grads), ring.ids[1]
        requests[idle] = requests[idle]._replace(grads=None)
        ring.note(f"{idle} has no gradients")
        del grads[idle]
        expected = total(grads)
        expected[0][1] = -0.0
        ring.expect(ring.finish(ring.start(requests)), expected)
        self._spreads_infinity_and_nan(ring, LONG)

    @pytest.mark.randomised
    def test_g6_a_member_may_stall_while_sums_are_rounded(self, rounding_ring: Ring) -> None:
        self._stalled(rounding_ring, (LONG, 7), most=20)
