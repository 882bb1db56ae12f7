"""CUDA graphs: a capture keeps its operations and their memory, and a replay carries them out."""

import itertools
from typing import Any, ClassVar

import torch

from .cuda_module import replace
from .machine import Capture, Machine

_pools = itertools.count(1)


class CUDAGraph:
    """Replaces ``torch.cuda.CUDAGraph``. Races are found in a capture, but not between a replay and other
    streams."""

    machine: ClassVar[Machine]

    def __init__(self, keep_graph: bool = False, num_rng_states: int = 8) -> None:
        self._capture: Capture | None = None

    def capture_begin(self, pool: tuple[int, int] | None = None, *args: Any, **options: Any) -> None:
        machine = self.machine
        if not torch.cuda.current_stream().stream_id:
            raise RuntimeError("CUDA graphs must be captured on a non-default stream")
        with machine.lock:
            stream = machine.backend.current_stream(-1)
            machine.capture = Capture(stream, machine.streams.tick(stream), (pool or _new_pool())[1])
            machine.recorder.captured = machine.capture.recorded

    def capture_end(self) -> None:
        self._capture, self.machine.capture = self.machine.capture, None
        self.machine.recorder.captured = None
        torch.cuda.synchronize()  # what was captured has not run, so it races with nothing that follows

    def replay(self) -> None:
        machine, capture = self.machine, self._captured()
        stream = machine.backend.current_stream(-1)
        with machine.lock:
            machine.enqueue("replay", stream, ())
            machine.flops += capture.flops
            machine.recorder.replay(capture.recorded, capture.stream, stream)
        machine.run_blocking(stream, lambda: [action() for action in capture.actions])

    def pool(self) -> tuple[int, int]:
        return 0, self._captured().pool

    def reset(self) -> None:
        self._capture = None

    def _captured(self) -> Capture:
        if self._capture is None:
            raise RuntimeError("this CUDA graph has not been captured")
        return self._capture


def _new_pool() -> tuple[int, int]:
    return 0, next(_pools)


def patch_graphs(machine: Machine) -> None:
    CUDAGraph.machine = machine
    replace(torch.cuda, CUDAGraph=CUDAGraph)
    replace(torch.cuda.graphs, CUDAGraph=CUDAGraph, _graph_pool_handle=_new_pool)
