"""Checks that FTAR's kernel holds up neither the GPU nor the rank's heartbeats (ftar/README.md)."""

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import torch

from ftruntime.ftar import backends
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.kernel_launcher import KernelLauncher
from ftruntime.ftar.device.stream import synchronize_stream, thread_setup
from ftruntime.protocol.geometry import geometry

from .findings import Finding

DEADLINE_S: Final = 2.0  # after which a waiting kernel ends; what takes half as long has waited for it
POLL_S: Final = 1e-3
SLOTS: Final = 4
CHUNK_BYTES: Final = 1024
STAYS: Final = "it stays on the GPU without work"
FREEZES: Final = "a blocked CUDA call keeps the interpreter's lock, which stops heartbeats"
QUEUES: Final = "other kernels queue behind it (raise CUDA_DEVICE_MAX_CONNECTIONS if you can)"


def beside_the_kernel(device: str) -> Finding:
    """Check that a kernel without work ends. Then force one to stay, and check that a loaded kernel runs
    beside it, and that Python runs on while the loading of another blocks CUDA calls."""
    values = torch.ones(512, device=device).add_(1)
    with _open_round(device) as engine, contextlib.closing(KernelLauncher(engine, DEADLINE_S)):
        engine.launch(0)
        seconds = {STAYS: _seconds(lambda: _await_end(engine))}
    seconds[QUEUES], _ = _beside(device, lambda: values.add_(1))
    _, seconds[FREEZES] = _beside(device, lambda: values.atan2_(values))  # its first use loads it
    if faults := [fault for fault, took_s in seconds.items() if took_s > DEADLINE_S / 2]:
        return Finding("", "failed", f"{'; '.join(faults)}: set FTHSDP_SUMS=nccl", {"seconds": seconds})
    return Finding(
        "", "ok", "it ends without work, and stops no kernel and no heartbeat", {"seconds": seconds}
    )


@contextlib.contextmanager
def _open_round(device: str) -> Iterator[Engine]:
    """Yield an engine whose only bucket is ready, and gets no work. Raises RuntimeError if a kernel fails."""
    stream, blocks = backends.platform.stream(device)
    with contextlib.closing(Engine(stream, SLOTS, CHUNK_BYTES, device=device, blocks=blocks)) as engine:
        bucket = engine.allocate_slots().view(-1)
        engine.flags.set_deadline(DEADLINE_S)
        engine.begin(geometry((len(bucket),), 2, CHUNK_BYTES, SLOTS), 0, [bucket], [bucket])
        engine.ready(0)
        yield engine
        if engine.broken is not None:
            raise RuntimeError(f"the kernel has failed: {engine.broken}")


def _beside(device: str, action: Callable[[], object]) -> tuple[float, float]:
    """Run ``action`` while the kernel waits and a thread queries its event. Return the seconds that it
    takes, and the longest time for which a third thread could not run."""
    with (
        _open_round(device) as engine,
        ThreadPoolExecutor(2, initializer=thread_setup(engine.device)) as pool,
    ):

        def act() -> None:
            action()
            synchronize_stream(engine.device)

        engine.launch(0)
        ended = pool.submit(_await_end, engine)
        beats = [time.perf_counter()]
        took = pool.submit(_seconds, act)
        beats.append(time.perf_counter())
        while not ended.done():
            time.sleep(POLL_S)
            beats.append(time.perf_counter())
        return took.result(), max(later - earlier for earlier, later in itertools.pairwise(beats))


def _await_end(engine: Engine) -> None:
    while not engine.ended:
        time.sleep(POLL_S)


def _seconds(action: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    action()
    return time.perf_counter() - began_s
