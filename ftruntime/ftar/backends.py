"""Creates the all-reduce that the setting ``ftar.sums`` names: one of ``BACKENDS``, or a plug-in
(docs/backends.md)."""

from __future__ import annotations

import importlib.util
import os
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from ftruntime import plugins
from ftruntime.native import BuildError
from ftruntime.observe import say
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduce, AllReduceFactory, AllReduceOptions

from .device.cuda_driver import remote_write_flush, require_supported
from .transport import ucx
from .transport.wire import WireError

if TYPE_CHECKING:
    from .device.engine import Engine
    from .native.loop import NativeLoop

LOOP_VARIABLE: Final = "FTHSDP_FTAR_LOOP"
NEEDS: Final = {"ftar": ("triton", "nixl")}
MISSING: Final = "sums by ftar need {}, which is not here: pip install 'fthsdp[cuda,rdma]', or choose nccl"


def chosen(config: JobConfig, dtype: str, host: str, device: str) -> Callable[[MemberId], AllReduce]:
    """Return a function that creates the configured all-reduce, for a rank that has ``dtype`` gradients on
    ``device`` and is reachable at ``host``. Raises ConfigError if the back end is unknown, not installed or
    unsupported."""
    factory = _factory(config.ftar.sums)
    options = AllReduceOptions(dtype, host, device, config)
    if config.ftar.sums == "ftar":
        _check_system(device)
    return lambda me: factory(me, options)


def _factory(name: str) -> AllReduceFactory:
    for module in NEEDS.get(name, ()):
        if importlib.util.find_spec(module) is None:  # nixl must not be loaded before its log level is set
            raise ConfigError(MISSING.format(module))
    if name in BACKENDS:
        return BACKENDS[name]
    if not plugins.exists(plugins.ALL_REDUCES, name):
        known = plugins.choices(plugins.ALL_REDUCES, ["ring", *BACKENDS])
        raise ConfigError(f"ftar.sums is {name!r}: it must be {known}")
    return plugins.load(plugins.ALL_REDUCES, name, ("me", "options"))


def _check_system(device: str) -> None:
    """Check the GPU and compile the native loop. This runs before the rank registers, so that neither a
    refusal nor the compile time costs the other replicas a round."""
    from .native.loop import library

    choice = os.environ.get(LOOP_VARIABLE, "")
    if choice not in ("", "native", "python"):
        raise ConfigError(f"{LOOP_VARIABLE} is {choice!r}: write native or python")
    if device != "cpu":
        require_supported(_gpu_index(device))
    try:
        if choice != "python":
            library()
    except BuildError as error:
        if _needs_native_loop(device):
            raise ConfigError(f"{error}; or set {LOOP_VARIABLE}=python") from None


def _gpu_index(device: str) -> int:
    return int(device.partition(":")[2] or 0)


def _report_transport(me: MemberId, device: str) -> None:
    """Print how this rank's gradients travel, and warn if a GPU has to do without RDMA."""
    from .transport.nixl_wire import ucx_library

    found = ucx.transports(ucx_library())
    rank = f"rank {me.replica}/{os.environ.get('RANK', '0')} ({device} of {socket.gethostname()})"
    say(f"{rank} sums by ftar over {ucx.describe(found)}")
    if warning := ucx.warning(found):
        say(f"WARNING: {rank}: {warning}")


def _needs_native_loop(device: str) -> bool:
    return device != "cpu" or os.environ.get(LOOP_VARIABLE) == "native"


def _native_loop(me: MemberId, engine: Engine) -> NativeLoop | None:
    from .native.loop import NativeLoop

    if os.environ.get(LOOP_VARIABLE) == "python":
        return None
    try:
        return NativeLoop.on_nixl(me, engine.device)
    except (BuildError, WireError) as error:
        if _needs_native_loop(engine.device.type):
            raise ConfigError(f"{error}; {LOOP_VARIABLE}=python does without the native loop") from None
        say(f"FTAR polls in Python, which is slower: {error}")
        return None


def _communicator(me: MemberId, options: AllReduceOptions) -> AllReduce:
    from .communicator import Communicator
    from .device.engine import Engine
    from .exchange import Patience
    from .transport.nixl_wire import NixlWire

    dtype = options.dtype
    device = options.device
    config = options.config
    ftar = config.ftar
    chunk = config.timeouts.chunk
    stream, blocks = _stream(device)
    sent_as = dtype if ftar.wire_dtype == "same" else ftar.wire_dtype
    engine = Engine(
        stream,
        ftar.slots,
        ftar.chunk_bytes,
        dtype,
        device=device,
        blocks=blocks,
        wire_dtype=sent_as,
        flush=None if device == "cpu" else remote_write_flush(_gpu_index(device)),
    )
    wire = NixlWire(me, engine.sent, engine.received)
    patience = Patience(chunk=chunk, kernel=2 * chunk, retries=ftar.retries)
    if device != "cpu" and config.replicas > 1:
        _report_transport(me, device)
    loop = _native_loop(me, engine)
    tier = Tier[ftar.tier.upper()]
    return Communicator(engine, wire, me, loop=loop, patience=patience, tier_of=lambda peer: tier)


def _stream(device: str) -> tuple[Any, int]:
    """Return the stream on which kernels run for ``device``, and their number of thread blocks."""
    from .device.kernels import INTERPRETED
    from .device.processor import CpuStream
    from .device.stream import CudaStream, InterpreterStream

    if device != "cpu":
        return CudaStream(device), 2
    return (InterpreterStream(1) if INTERPRETED else CpuStream()), 1


def _nccl(me: MemberId, options: AllReduceOptions) -> AllReduce:
    """Create an all-reduce on NCCL, or on gloo if the gradients are on a CPU."""
    from .library.collective import Collective, Gloo, Nccl

    library = Gloo() if options.device == "cpu" else Nccl()
    return Collective(me, library, options.dtype, host=options.host, patience=options.config.timeouts.chunk)


BACKENDS: Final[dict[str, AllReduceFactory]] = {"ftar": _communicator, "nccl": _nccl}
