"""Keeps a Trainer from deciding by placeholders, which are the results of skipped operations."""

from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from torch import Tensor, zeros_like

from ftruntime.train.loop import pipeline_loss
from ftruntime.train.state import buffers
from ftruntime.train.state.totals import TotalsFormat

from ..gpu.machine import Machine


def spare_unmeasured(machine: Machine) -> None:
    """Let the checks that measure the script's tensors pass, if the mock skips a part of their work."""

    def unless_skipped(measure: Callable[..., object], harmless: object, *given: Any) -> object:
        before, found = machine.skipped, measure(*given)
        return found if machine.skipped == before else harmless

    def extends(*pair: Tensor, compare: Callable[..., bool] = buffers._extends) -> object:
        is_exact = all(machine.access(one).exact for one in pair)  # of placeholders, only the shapes count
        return unless_skipped(compare, True, *(pair if is_exact else map(zeros_like, pair)))

    vars(pipeline_loss)["growth_of"] = partial(unless_skipped, pipeline_loss.growth_of, 2.0)
    vars(buffers)["_extends"] = extends


def keep_weight_of_loss(totals: TotalsFormat) -> None:
    """Large buffers leave the whole tensor of ``totals`` without values, and a weight of 0 would skip every
    update. So write the part before them once more."""
    none: Any = SimpleNamespace(elements=0, take_changes=lambda into: None)
    head, write = TotalsFormat(none, totals.names, totals.scaler, totals.flags), totals.write

    def write_twice(blocks: Sequence[Tensor], *given: Any) -> None:
        write(blocks, *given)
        head.write([block[:size] for block, size in zip(blocks, head.bucket_bytes, strict=False)], *given)

    vars(totals)["write"] = write_twice
