"""Lets the runtime's FTAR back end run on mock GPUs (docs/dry-runs.md).

The communicator, the polling loop, the flags, the slots and nixl's one-sided writes are those of a real job.
There are two differences. A CPU thread replaces the GPU kernel, and uses the same queue and flags. And the
slots are registered with nixl as host memory, since that is what backs a mock GPU.
"""

import contextlib
import os
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from ftruntime.ftar.backends import Platform
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.ftar.device.stream import CudaStream, Stream
from ftruntime.ftar.native.loop import NativeLoop
from ftruntime.ftar.transport.nixl_wire import NixlWire, c_library
from ftruntime.ftar.transport.wire import Heard, Wire, WireEvent
from ftruntime.protocol.ids import MemberId

from ..gpu.machine import Machine, host_view

OWN_ARGUMENT = 4  # of ``kernels.reduce_bucket``
KEPT_ARGUMENT = 5


def import_transport() -> None:
    """Import the rest of FTAR, and nixl, in a process whose forks would each do that."""
    from ftruntime.ftar import communicator, verified  # noqa: F401

    with contextlib.suppress(Exception):  # a rank will meet the same error, and report it
        c_library()


class MockPlatform(Platform):
    """Gives FTAR the mock GPUs of ``machine``.

    delay_s:  returns the injected delay of a message from a given replica. If it is set, FTAR polls in
              Python, because its native polling loop cannot delay messages
    """

    def __init__(self, machine: Machine, delay_s: Callable[[int], float] | None = None) -> None:
        self._machine = machine
        self._delay_s = delay_s
        # UCX spins for 0.4 s when it patches mmap for its cache of registrations, which FTAR does not need.
        os.environ.setdefault("UCX_MEM_MMAP_HOOK_MODE", "none")

    def check(self, device: str) -> None:
        """Accept the device, which needs no driver."""

    def stream(self, device: str) -> tuple[Stream, int]:
        return super().stream(device) if device == "cpu" else (MockStream(self._machine, device), 1)

    def flush(self, device: str) -> None:
        """Return None, since no NIC writes to a mock GPU, and so no writes need to be flushed."""

    def gpu(self, device: str) -> None:
        """Return None, since a mock GPU is near no NIC."""

    def wire(self, me: MemberId, engine: Engine) -> Wire:
        return MockWire(me, engine, self._delay_s or (lambda replica: 0.0))

    def loop(self, me: MemberId, device: torch.device) -> NativeLoop | None:
        return None if self._delay_s else NativeLoop.on_nixl(me, torch.device("cpu"))

    def report(self, me: MemberId, device: str) -> None:
        """Print nothing, since this host's transports say nothing about the cluster's."""


class MockStream(CudaStream):
    """A stream of a mock GPU whose kernels stay running until the host ends them, as FTAR's do."""

    def __init__(self, machine: Machine, device: Any) -> None:
        super().__init__(device)
        self._machine = machine
        self._kernels = CpuStream()

    def launch(
        self, kernel: Any, blocks: int, arguments: tuple[Any, ...], constants: Mapping[str, Any]
    ) -> None:
        """Check the launch for races, run the work that the stream waits for, and start the kernel."""
        super().launch({(blocks,): partial(self._start, arguments, constants)}, blocks, (), {})

    def _start(self, arguments: tuple[Any, ...], constants: Mapping[str, Any], *_: Any, **__: Any) -> None:
        machine = self._machine
        stream = machine.backend.current_stream(-1)
        with machine.lock:
            kept = machine.access(arguments[KEPT_ARGUMENT].view(torch.uint8), writes=True)
            machine.enqueue("FTAR's kernel", stream, [machine.access(arguments[OWN_ARGUMENT]), kept])
        views = tuple(host_view(value) if isinstance(value, torch.Tensor) else value for value in arguments)
        machine.run_blocking(stream, lambda: self._kernels.launch(None, 1, views, constants))

    def _is_idle(self) -> bool:
        self._failure = self._failure or self._kernels.failure
        return self._kernels.idle and super()._is_idle()

    def close(self) -> None:
        self._kernels.close()
        super().close()


class MockWire(NixlWire):
    """A nixl transport for the buffers of ``engine`` that can inject latency. It delays each peer's messages
    by ``delay_s(replica)`` seconds, and keeps their order."""

    def __init__(self, me: MemberId, engine: Engine, delay_s: Callable[[int], float]) -> None:
        super().__init__(me, host_view(engine.sent), host_view(engine.received))
        self._delay_s = delay_s
        self._held: defaultdict[MemberId, deque[tuple[float, Heard]]] = defaultdict(deque)

    def revoke(self, received: Any) -> None:
        super().revoke(host_view(received))

    def poll(self) -> list[WireEvent]:
        """Return the messages that are due, and then all other new events."""
        now = time.monotonic()
        events: list[WireEvent] = []
        for event in super().poll():
            if isinstance(event, Heard):
                self._held[event.peer].append((now + self._delay_s(event.peer.replica), event))
            else:
                events.append(event)
        due: list[WireEvent] = []
        for line in self._held.values():
            while line and line[0][0] <= now:
                due.append(line.popleft()[1])
        return due + events
