"""Does the work of FTAR's reduction kernel on a CPU thread with torch, for ranks without a GPU.

It reads the same queue and flags as ``kernels.reduce_bucket``, and its results are bitwise equal.
"""

import time
from collections.abc import Mapping
from typing import Any, Final

import torch

from ..waiting import Pace
from . import flags as f
from .stream import ThreadStream

BACKOFF_S: Final = (0.0,) * 200 + (20e-6,) * 200  # between the first polls of TAIL


class CpuStream(ThreadStream):
    """Executes the operations of each launch with torch, as one thread block."""

    def _execute(
        self, block: int, kernel: Any, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        operations, flags, received, sent, own, kept, first, end, epoch = arguments
        received = received.view(-1)
        sent = sent.view(-1)
        words = flags.numpy()
        places = operations.numpy()
        unit = constants["UNIT"]
        capacity = constants["QUEUE"]
        for op in range(max(words[f.HEADS], words[f.OVER]), end):
            if op < first or not _await_operation(words, op, epoch):
                return
            source, share, slot, keep, count = places[op % capacity, :5].tolist()
            result = _result(received, own, source, share, count, unit).to(sent.dtype)
            for tensor, at in ((sent, slot), (kept, keep)):
                if at >= 0:
                    tensor[at * unit : at * unit + count].copy_(result)
            words[f.HEADS] = op + 1


def _await_operation(words: f.Words, op: int, epoch: int) -> bool:
    """Wait until operation ``op`` is published. Return False if the launch is aborted, or its idle limit or
    its deadline passes first."""
    looks = 0
    pulse = words[f.PULSE]
    since_ns = time.monotonic_ns()
    while True:
        published = words[f.TAIL] > op
        if max(words[f.ABORT], words[f.EXPIRED]) >= epoch:
            return False
        if published:
            return True
        if words[f.IDLE]:
            if time.monotonic_ns() - since_ns > words[f.IDLE]:
                return False
        elif pulse != words[f.PULSE]:
            pulse = words[f.PULSE]
            since_ns = time.monotonic_ns()
        elif time.monotonic_ns() - since_ns > words[f.DEADLINE]:
            words[f.EXPIRED] = epoch
        time.sleep(Pace.sleep_s(looks, BACKOFF_S))
        looks += 1


def _result(
    received: torch.Tensor, own: torch.Tensor, source: int, share: int, count: int, unit: int
) -> torch.Tensor:
    """Return the sum of a received chunk and this rank's gradient. If one of the two is absent, return a view
    of the other. Both have ``count`` elements. The chunk begins at offset ``source`` and the gradient at
    offset ``share``, counted in units of ``unit`` elements.
    """
    here = received[source * unit :][:count] if source >= 0 else None
    if share == f.ABSENT and here is not None:
        return here
    mine = own[share * unit :][:count] if share >= 0 else own.new_full((count,), -0.0)
    return mine if here is None else here + mine
