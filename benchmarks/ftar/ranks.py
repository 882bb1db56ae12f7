"""Starts the processes of FTAR's benchmarks. They are forked after all imports, so each begins at once."""

import multiprocessing
import sys
from multiprocessing.connection import Connection
from typing import Any

BOUND_S = 120.0  # nothing is waited for longer
MIB = 1 << 20
MODULES = ["ftruntime.ftar.communicator"]


class Rank:
    """A process that runs ``target(pipe, *arguments)``, and the other end of the pipe."""

    def __init__(self, target: Any, *arguments: Any) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(MODULES)
        self._pipe, theirs = context.Pipe()
        self.process = context.Process(target=target, args=(theirs, *arguments), daemon=True)
        self.process.start()
        theirs.close()

    def tell(self, *words: Any) -> None:
        self._pipe.send(words if len(words) > 1 else words[0])

    def hear(self, bound_s: float = BOUND_S) -> Any:
        """Return the process's next message. Raises SystemExit, with one line, if it is silent or dead."""
        try:
            return heard(self._pipe, bound_s)
        except EOFError:
            sys.exit("a process has ended; what it said is above")

    def end(self) -> None:
        self.process.kill()
        self.process.join()
        self._pipe.close()


def heard(pipe: Connection, bound_s: float = BOUND_S) -> Any:
    """Return the next message from ``pipe``."""
    if not pipe.poll(bound_s):
        sys.exit(f"nothing was said for {bound_s:g} s")
    return pipe.recv()


def engine_on(device: str, slots: int, chunk: int, dtype: str, blocks: int = 2, **options: Any) -> Any:
    """Make an engine on a GPU, or on a CPU thread that stands in for one."""
    from ftruntime.ftar.device.engine import Engine
    from ftruntime.ftar.device.processor import CpuStream
    from ftruntime.ftar.device.stream import CudaStream

    stream, blocks = (CpuStream(), 1) if device == "cpu" else (CudaStream(device), blocks)
    return Engine(stream, slots, chunk, dtype, device=device, blocks=blocks, **options)


def on_nixl(engine: Any, me: Any, native: bool = True, **options: Any) -> Any:
    """The communicator of member ``me``, with the native polling loop or the Python one."""
    from ftruntime.ftar.communicator import Communicator
    from ftruntime.ftar.native.loop import NativeLoop
    from ftruntime.ftar.transport.nixl_wire import NixlWire

    loop = NativeLoop.on_nixl(me, engine.device) if native else None
    return Communicator(engine, NixlWire(me, engine.sent, engine.received), me, loop=loop, **options)
