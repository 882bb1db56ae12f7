"""The streams on which kernels run: a CUDA stream, or threads that take the place of thread blocks."""

import abc
import queue
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

import torch

from ftruntime.system.threads import RankThread

from .cuda_driver import has_passed, ignore_graph_captures, record

LOOKS_EVERY_S: Final = 5e-3  # between checks for a device failure


class Stream(Protocol):
    """The interface of a stream, which executes kernel launches one after another."""

    pinned: bool  # whether host memory must be pinned for kernels to see it

    @property
    def failure(self) -> BaseException | None:
        """The error of a launch that has failed, or None."""

    def launch(
        self, kernel: Any, blocks: int, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        """Queue a launch and return at once. ``kernel`` gets the number of its first block as its last
        argument."""

    def follow(self) -> None:
        """Make later launches wait for the device work that this thread has queued."""

    @property
    def idle(self) -> bool:
        """Whether every launch has ended, and the work that the stream follows."""

    def close(self) -> None:
        """Wait for all launches to end, and release the stream."""


class ThreadStream(abc.ABC):
    """A stream that executes launches on the CPU, with one thread for each of the kernel's ``blocks``."""

    pinned = False

    def __init__(self, blocks: int = 1) -> None:
        self._inboxes: list[queue.SimpleQueue[Any]] = [queue.SimpleQueue() for _ in range(blocks)]
        self._lock = threading.Lock()
        self._running = 0
        self.failure: BaseException | None = None
        self._threads = [
            RankThread(target=self._run, args=(block,), name="ftar-sums", daemon=True)
            for block in range(blocks)
        ]
        for thread in self._threads:
            thread.start()

    @abc.abstractmethod
    def _execute(
        self, block: int, kernel: Any, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        """Do the work of one thread block of a launch."""

    def launch(
        self, kernel: Any, blocks: int, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        assert blocks == len(self._inboxes), "a thread for each block"
        with self._lock:
            self._running += blocks
        for inbox in self._inboxes:
            inbox.put((kernel, arguments, constants))

    def follow(self) -> None:  # noqa: B027
        """Do nothing: CPU work is synchronous, so there is nothing to wait for."""

    def _run(self, block: int) -> None:
        while (work := self._inboxes[block].get()) is not None:
            try:
                self._execute(block, *work)
            except BaseException as error:
                self.failure = error
            finally:
                del work
                with self._lock:
                    self._running -= 1

    @property
    def idle(self) -> bool:
        with self._lock:
            return self._running == 0

    def close(self) -> None:
        for inbox in self._inboxes:
            inbox.put(None)
        for thread in self._threads:
            thread.join()


class InterpreterStream(ThreadStream):
    """Runs the kernels themselves, in Triton's interpreter."""

    def _execute(
        self, block: int, kernel: Any, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        from .interpreted import run

        run(kernel, *arguments, block, **constants)


class CudaStream:
    """A separate CUDA stream, so that kernels overlap the backward pass. A thread block has ``warps``
    warps."""

    pinned = True

    def __init__(self, device: Any, warps: int = 16) -> None:
        self._warps = warps
        self._failure: BaseException | None = None
        self._look_at = 0.0
        self._compiled: dict[tuple[Any, ...], Callable[..., object]] = {}
        cuda: Any = torch.cuda  # its constructors are not typed
        self.stream = cuda.Stream(device, priority=-1)
        self._last = cuda.Event()
        self._followed = cuda.Event()
        for event in (self._last, self._followed):
            record(event, self.stream)

    def launch(
        self, kernel: Any, blocks: int, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        """Launch ``kernel``. Arguments must keep the types and the alignment of its first launch with these
        ``constants``, because later ones skip Triton's search for a variant."""
        variant = (blocks, *constants.values())
        if (run := self._compiled.get(variant)) is not None:
            run(*arguments, 0, *constants.values(), stream=self.stream.cuda_stream)
        else:
            with torch.cuda.stream(self.stream):
                compiled = kernel[(blocks,)](*arguments, 0, **constants, num_warps=self._warps)
            if compiled is not None:
                self._compiled[variant] = compiled[(blocks, 1, 1)]
        record(self._last, self.stream)

    def follow(self) -> None:
        record(self._followed, torch.cuda.current_stream(self.stream.device))
        self.stream.wait_event(self._followed)
        # A round may be aborted before its next launch, and that work may still read the gradients (!).
        record(self._last, self.stream)

    @property
    def failure(self) -> BaseException | None:
        """The error of a failed launch, or None. Only a query of the device reveals it, so queries are
        rate-limited."""
        now = time.monotonic()
        if now >= self._look_at:
            self._look_at = now + LOOKS_EVERY_S
            self._is_idle()
        return self._failure

    @property
    def idle(self) -> bool:
        return self._is_idle()

    def _is_idle(self) -> bool:
        try:
            return has_passed(self._last)
        except RuntimeError as error:  # an earlier launch went wrong, and the device with it
            self._failure = error
            return True

    def close(self) -> None:
        self._last.synchronize()


def synchronize_stream(device: Any) -> None:
    """Wait for the work that this thread has queued on ``device``."""
    if device.type != "cpu":
        torch.accelerator.current_stream(device).synchronize()


def thread_setup(device: torch.device) -> Callable[[], None]:
    """Capture this thread's stream, and return a function that sets it and ``device`` in another thread."""
    if device.type == "cpu":
        return lambda: None
    current = torch.accelerator.current_stream(device)

    def set_up() -> None:
        torch.accelerator.set_device_index(device)
        torch.accelerator.set_stream(current)
        ignore_graph_captures()

    return set_up
