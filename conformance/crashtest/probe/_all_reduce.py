"""Records what a Trainer's rank gives to the all-reduce, and which all-reduce runs.

The probe must not wait for a bucket before the all-reduce has read it, or an all-reduce that forgets to wait
would pass. So a bucket is copied on the stream that has filled it, behind the event that the all-reduce gets,
and the copy is read only when the round has its sums.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.driver.device.round_sums import RoundSums
from ftruntime.ftar.verified import Verified
from ftruntime.seams import Summing
from ftruntime.train.model.accelerator import as_tensor

from ..records import Attempt, Computed, FailedTrial, Range, Summary
from .own_errors import guarded
from .recorder import Recorder
from .tensors import summarise
from .training import wrap

REDUCED: Final = "round.reduced"  # the fault point at which a rank has its sums


class _Copy(NamedTuple):
    """A bucket's numbers and the factor that they lack. Both are in host memory after the event ``done``."""

    values: Tensor
    scale: Tensor | float
    done: Any


class AllReduceProbe:
    """Records each attempt at a step, with the gradient buckets that it has computed."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._attempt = Attempt(base="", ranges=())
        self._unread: list[tuple[Attempt, list[_Copy]]] = []
        self._lock = threading.Lock()

    def install(self) -> None:
        wrap(RoundSums, "measure", self._measure)
        wrap(Verified, "all_reduce", self._all_reduce)

    def record_attempt(self, base: str, ranges: tuple[Range, ...]) -> None:
        self._attempt = Attempt(base=base, ranges=ranges, number=self._attempt.number + 1)
        self._recorder.write(self._attempt)

    @contextmanager
    def watching(self, work: Work, place: ComputeMemory, sizes: Sequence[int]) -> Iterator[None]:
        """Hook ``work`` to copy its buckets, before those of an earlier attempt are added to them."""
        copies: dict[int, _Copy] = {}

        def ready(report: Callable[..., None], bucket: int, *args: Any, **kwargs: Any) -> None:
            if bucket not in copies:
                values = _copy_to_host(numbers_in(work.grads[bucket], sizes[bucket]))
                scale = _copy_to_host((work.scales or {}).get(bucket, 1.0))
                copies[bucket] = _Copy(values, scale, place.mark())
                if len(copies) == len(sizes):
                    self._keep([copies[number] for number in sorted(copies)])
            report(bucket, *args, **kwargs)

        def withdraw(take_back: Callable[[], object]) -> None:
            copies.clear()
            take_back()

        wrap(work, "ready", ready)
        if work.withdraw is not None:
            wrap(work, "withdraw", withdraw)
            wrap(work, "_release", withdraw)
        yield
        del work.ready  # its cycle would keep the gradients on the GPU until the next garbage collection

    def reached(self, point: str) -> None:
        """Read the copies if a fault may end this rank before its norm, since the others can still commit."""
        if point == REDUCED and any(fault.get("point") == point for fault in self._recorder.settings.faults):
            self._read()

    def _keep(self, copies: list[_Copy]) -> None:
        new = self._attempt
        with self._lock:
            # The retry of a constant batch adds to the earlier attempts at its step. Any other replaces them.
            self._unread = [
                (old, kept) for old, kept in self._unread if old.base == new.base and old.ranges != new.ranges
            ]
            self._unread.append((new, copies))
        if all(copy.done is None for copy in copies):
            self._read()

    def _measure(self, measure: Callable[..., None], sums: RoundSums, *args: Any) -> None:
        """Read the copies ahead of the norm, on its thread, so that large ones delay no heartbeat."""
        if self._unread:
            sums._threads.norm(guarded(self._read))
        measure(sums, *args)

    def _read(self) -> None:
        with self._lock:
            unread, self._unread = self._unread, []
        for attempt, copies in unread:
            for copy in copies:
                if copy.done is not None:
                    copy.done.synchronize()
            buckets = [summarise_scaled(copy.values, copy.scale) for copy in copies]
            self._recorder.write(Computed(buckets=buckets, attempt=attempt.number))

    def _all_reduce(self, all_reduce: Callable[..., None], chooser: Verified, wanted: Summing) -> None:
        """Record a fallback, after which the job's sums say nothing about the all-reduce that it wanted."""
        had_wrong_sums = chooser._had_wrong_sums
        try:
            all_reduce(chooser, wanted)
        finally:
            if chooser._had_wrong_sums and not had_wrong_sums:
                self._recorder.write(FailedTrial())
        if len(wanted.members) > 1 and chooser.path != "ftar" and chooser._offer.options.device != "cpu":
            self._recorder.leave_out(f"FTAR, wherever the replicas used the all-reduce '{chooser.path}'")


def numbers_in(block: Any, size: int) -> Tensor:
    """View a bucket of ``size`` bytes of float32 as numbers. A block of half that size holds bfloat16."""
    content = as_tensor(block).view(torch.uint8)
    return content.view(torch.bfloat16) if len(content) < size else content[:size].view(torch.float32)


def summarise_scaled(values: Tensor, scale: Tensor | float) -> Summary:
    return summarise(values.cpu().float() * float(scale))


def _copy_to_host(value: Any) -> Any:
    return value.detach().to("cpu", non_blocking=True, copy=True) if isinstance(value, Tensor) else value
