"""Checks which GPU operations can run while the all-reduce kernel waits for the host (docs/ftar.md)."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import torch

from ftruntime.ftar import backends
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.stream import synchronize_stream, thread_setup
from ftruntime.protocol.geometry import geometry
from ftruntime.train.model.pinned_memory import pinned

from .findings import Finding

DEADLINE_S: Final = 1.0
SLOTS: Final = 4
CHUNK_BYTES: Final = 1024
ORDINARY: Final = "a loaded kernel"


def beside_the_kernel(device: str) -> Finding:
    """Find out which GPU actions are blocked while FTAR's all-reduce kernel is waiting.

    The kernel gets no work, so it waits until its deadline. An action that takes more than half of that time
    counts as blocked. FTAR tolerates blocked actions. The check fails only if an ordinary kernel is blocked,
    because computation could then not overlap with the all-reduce.
    """
    matrix = torch.ones(512, 512, device=device).add_(1)
    actions: dict[str, Callable[[], object]] = {
        ORDINARY: lambda: matrix.add_(1),
        "a kernel's first use": lambda: torch.special.i0e(matrix),
        "the first matrix product": lambda: matrix.double() @ matrix.double(),
        "item()": lambda: matrix[0, 0].item(),
        "an allocation": lambda: torch.empty(1 << 30, dtype=torch.uint8, device=device),
        "a copy from pageable memory": lambda: torch.zeros(1 << 22).to(device),
        "pinning and unpinning": lambda: len(pinned(1 << 26)),
        "empty_cache": torch.accelerator.empty_cache,
    }
    seconds = {name: _seconds_beside(device, action) for name, action in actions.items()}
    waiting = [name for name, took_s in seconds.items() if took_s > DEADLINE_S / 2]
    text = f"these wait for it: {', '.join(waiting)}" if waiting else "nothing that was tried waits for it"
    if ORDINARY in waiting:
        remedy = "raise CUDA_DEVICE_MAX_CONNECTIONS or, if Megatron-LM needs it at 1, set FTHSDP_SUMS=nccl"
        return Finding("", "failed", f"{text}; {remedy}", {"seconds": seconds})
    return Finding("", "ok", text, {"seconds": seconds})


def _seconds_beside(device: str, action: Callable[[], object]) -> float:
    """Return the seconds that ``action`` takes while the all-reduce kernel is waiting on the GPU. Raises
    RuntimeError if that kernel does not end by its deadline."""
    stream, blocks = backends.platform.stream(device)
    with contextlib.closing(Engine(stream, SLOTS, CHUNK_BYTES, device=device, blocks=blocks)) as engine:

        def timed() -> float:
            began_s = time.perf_counter()
            action()
            synchronize_stream(engine.device)
            return time.perf_counter() - began_s

        bucket = engine.allocate_slots().view(-1)
        engine.flags.set_deadline(DEADLINE_S)
        engine.begin(geometry((len(bucket),), 2, CHUNK_BYTES, SLOTS), 0, [bucket], [bucket])
        engine.ready(0)
        with ThreadPoolExecutor(1, initializer=thread_setup(engine.device)) as thread:
            took = thread.submit(timed)
            while not engine.ended:
                time.sleep(1e-3)
        if engine.broken is not None or not engine.expired:
            raise RuntimeError(f"the kernel has not ended by its deadline: {engine.broken}")
        return took.result()
