"""Reads from a GPU's summed buckets all that the vote and the update need, with one wait for the device."""

from collections.abc import Sequence

from torch import Tensor

from ftruntime.train.model.accelerator import norm_pieces, norms_of, sum_of_squares

from .norms import SquareNorm
from .totals import TotalsFormat


class SumReads:
    """Holds views of the buckets ``sums``, which need not have their values yet, and so keeps them alive.

    Once the device has done what ``queue`` gives it, the host has ``square_norm`` and these copies:

    head:   the result of ``TotalsFormat.head_of``
    flags:  the result of ``TotalsFormat.flags_of``
    """

    def __init__(self, sums: Sequence[Tensor], norm: SquareNorm, totals: TotalsFormat) -> None:
        self.address = sums[-1].data_ptr()
        self._head = totals.head_of(sums[-len(totals.bucket_bytes)])
        self._flags = totals.flags_of(sums)
        spans = norm.spans_of(sums).items()
        self._pieces = [(list(norm_pieces(blocks, dtype)), copies) for (copies, dtype), blocks in spans]
        self._has_queued_gradients = False

    def queue_gradients(self) -> None:
        """Queue the reads of all but the totals, once. The views are freed while the device is still busy."""
        if self._has_queued_gradients:
            return
        self._has_queued_gradients = True
        self._norms = [(_to_host(norms_of(pieces)), copies) for pieces, copies in self._pieces]
        self._pieces = []

    def queue(self) -> None:
        self.queue_gradients()
        self.head = _to_host(self._head)
        self.flags = _to_host(self._flags)

    def square_norm(self) -> float:
        """Return the same bits as ``SquareNorm`` does."""
        return sum(sum_of_squares(norms) / copies for norms, copies in self._norms)


def _to_host(values: Tensor) -> Tensor:
    return values.to("cpu", non_blocking=True)
