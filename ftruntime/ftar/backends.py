"""Creates the all-reduce that the setting ``ftar.sums`` names: one of ``BACKENDS``, or a plug-in
(docs/backends.md). A job wraps the former in ``Verified``, which may fall back to another."""

import importlib.util
import os
import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ftruntime.observe import inform, say
from ftruntime.observe.report import host_name
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Address, MemberId
from ftruntime.seams import AllReduce, AllReduceFactory, AllReduceOptions
from ftruntime.system import plugins
from ftruntime.system.native import BuildError
from ftruntime.wire.nccl_settings import disables_rdma, nccl_settings

from .device.cuda_driver import Flush, gpu_uuid, remote_write_flush, require_supported
from .device.flags import BLOCKS
from .transport import libfabric, ucx
from .transport._other_ucx import other_ucx
from .transport.wire import Wire, WireError
from .waiting import first_line

if TYPE_CHECKING:
    import torch

    from .device.engine import Engine
    from .device.stream import Stream
    from .native.loop import NativeLoop
    from .verified import Offer

LOOP_VARIABLE: Final = "FTHSDP_FTAR_LOOP"
DIRECT_VARIABLE: Final = "FTHSDP_FTAR_DIRECT"
OVERLAP_VARIABLE: Final = "FTHSDP_NCCL_OVERLAP"
READS_VARIABLE: Final = "FTHSDP_FTAR_READS"
NEEDS: Final = {"ftar": ("triton", "nixl")}
ONE_QUEUE: Final = (
    "with CUDA_DEVICE_MAX_CONNECTIONS=1, the backward pass may queue behind FTAR's waiting kernel: "
    "run fthsdp doctor with that setting, or set FTHSDP_SUMS=nccl"
)
# nixl has no later build, and pip's error does not name the Python.
INSTALL: Final = "pip install 'fthsdp[cuda,rdma]' on Python 3.14"
MISSING: Final = "ftar needs {}, which is not here: " + INSTALL


def chosen(config: JobConfig, dtype: str, host: str, device: str) -> Callable[[MemberId], AllReduce]:
    """Return a function that creates the configured all-reduce, for a rank that has ``dtype`` gradients on
    ``device`` and is reachable at ``host``. Raises ConfigError if the back end is unknown, not installed or
    unsupported."""
    _check_variables()
    factory = _factory(config.ftar.sums)
    options = AllReduceOptions(dtype, host, device, config)
    if config.ftar.sums == "ftar":
        _check_system(device)
        libfabric.check(config.replicas)
    if config.ftar.sums != "nccl":  # a plug-in may use UCX too
        ucx.configure(host, platform.gpu(device) if config.ftar.sums == "ftar" else None)
    return lambda me: factory(me, options)


def offer(options: AllReduceOptions, fallbacks: Sequence[str], address: Address) -> Offer:
    """Return the paths of the rank at ``address``: the one of ``BACKENDS`` that is configured, and then
    ``fallbacks``. Raises ConfigError if the first cannot run here and there is no other."""
    from .verified import Offer

    _check_variables()
    dtype, host, device, config = options
    first = config.ftar.sums
    prepare = partial(chosen, config, dtype, host, device)
    # Despite an objection, the other replicas may choose it.
    factories: dict[str, Callable[[MemberId], AllReduce]] = {first: lambda me: prepare()(me)}
    try:
        objection = _objection_to_ftar(host, device) if fallbacks and first == "ftar" else ""
        if not objection:
            factories[first] = prepare()
    except ConfigError as error:
        if not fallbacks:
            raise
        objection = str(error)
    for path in fallbacks:
        factories[path] = partial(_collective, options=options, through_host=path == "host")
    return Offer(
        factories,
        options,
        rank=f"rank {address[1]} of replica {address[0]} ({device} of {socket.gethostname()})",
        gpu="" if device == "cpu" else gpu_uuid(_gpu_index(device)),
        objections={first: objection} if objection else {},
        last_error=_ucx_errors() if first == "ftar" and not objection else str,
        position=address[1],
        host=host_name(),
        has_rdma=not objection or _has_rdma_nic(),
    )


def _objection_to_ftar(host: str, device: str) -> str:
    """Return why FTAR would be slow on this host, or "". Raises ConfigError if it cannot run."""
    _factory("ftar")
    gpu = platform.gpu(device)
    ucx.configure(host, gpu)
    return "" if gpu is None else ucx.why_no_gpu_direct(ucx.transports(gpu.library), gpu.library)


def _has_rdma_nic() -> bool:
    """Return whether this host has an RDMA NIC, usable or not, that the settings for NCCL do not turn off."""
    return any(ucx.RDMA_DEVICES.glob("*")) and not disables_rdma(nccl_settings())


def _ucx_errors() -> Callable[[], str]:
    from .native.loop import last_ucx_error

    try:
        last_ucx_error()
    except BuildError, WireError:
        return str
    return last_ucx_error


def _check_variables() -> None:
    for name in (DIRECT_VARIABLE, OVERLAP_VARIABLE, READS_VARIABLE):
        if os.environ.get(name, "") not in ("", "0", "1"):
            raise ConfigError(f"{name} is {os.environ[name]!r}: write 0 or 1")
    if os.environ.get(LOOP_VARIABLE, "") not in ("", "native", "python"):
        raise ConfigError(f"{LOOP_VARIABLE} is {os.environ[LOOP_VARIABLE]!r}: write native or python")
    libfabric.is_chosen()


def writes_directly(config: JobConfig) -> bool:
    """Return whether FTAR offers buffers on a GPU into which a neighbour writes the reduced gradients."""
    return config.ftar.sums == "ftar" and os.environ.get(DIRECT_VARIABLE) == "1"


def reads_state() -> bool:
    """Return whether ranks that sum by ``ftar`` also fetch states over its transport.

    By default that needs RDMA. Where UCX emulates a read, the reader's death can abort the source (!).
    """
    from .transport.nixl_wire import ucx_library

    if libfabric.is_chosen():
        return False
    if wanted := os.environ.get(READS_VARIABLE):
        return wanted == "1"
    try:
        return any(transport.is_rdma for transport in ucx.transports(ucx_library()))
    except ConfigError, WireError:  # the job then sums in another way
        return False


def missing_modules(name: str) -> list[str]:
    """Return the modules that the back end ``name`` needs and that are not installed. The check imports
    nothing, because nixl must not be loaded before its log level is set."""
    return [module for module in NEEDS.get(name, ()) if importlib.util.find_spec(module) is None]


def ucx_conflict() -> str:
    """Return why FTAR cannot run beside the UCX that the process already has, or "" if it can."""
    if other_ucx() is None or libfabric.is_chosen():
        return ""
    from .transport.nixl_wire import ucx_library

    try:
        ucx_library()
    except WireError as error:
        return str(error)
    return ""


def _factory(name: str) -> AllReduceFactory:
    if missing := missing_modules(name):
        raise ConfigError(MISSING.format(missing[0]))
    if name in BACKENDS:
        return BACKENDS[name]
    if not plugins.exists(plugins.ALL_REDUCES, name):
        known = plugins.choices(plugins.ALL_REDUCES, ["ring", *BACKENDS])
        raise ConfigError(f"ftar.sums is {name!r}: it must be {known}")
    return plugins.load(plugins.ALL_REDUCES, name, ("me", "options"))


def _check_system(device: str) -> None:
    """Check the GPU and compile the C++ polling loop. This runs before the rank registers, so that neither a
    failed check nor the compile time costs the other replicas a round."""
    from .native.loop import library

    if conflict := ucx_conflict():
        raise ConfigError(conflict)
    platform.check(device)
    try:
        if os.environ.get(LOOP_VARIABLE) != "python":
            library()
    except BuildError as error:
        if _needs_native_loop(device):
            raise ConfigError(f"{error}; or set {LOOP_VARIABLE}=python") from None


def _check_triton() -> None:
    """Let Triton build its launcher now, which it would otherwise do at the first launch."""
    from triton.runtime import driver

    try:
        driver.active.get_current_target()
    except Exception as error:  # whatever its compiler or its loader raises
        needs = "it needs a C compiler and Python's headers (python3-dev)"
        raise ConfigError(f"Triton cannot build its launcher; {needs}: {first_line(error)[:200]}") from None


def _gpu_index(device: str) -> int:
    return int(device.partition(":")[2] or 0)


def _pci_folder(index: int) -> Path:
    import torch

    gpu: Any = torch.cuda.get_device_properties(index)  # torch's stubs lack the PCI address
    return Path(
        f"/sys/bus/pci/devices/{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
    )


class Platform:
    """The parts of FTAR that depend on the hardware. Runs on mock GPUs replace the instance ``platform``."""

    def check(self, device: str) -> None:
        """Raise ConfigError if FTAR cannot run on ``device``."""
        if device != "cpu":
            require_supported(_gpu_index(device))
            _check_triton()

    def stream(self, device: str) -> tuple[Stream, int]:
        """Return the stream on which kernels run for ``device``, and their number of thread blocks."""
        from .device.kernels import INTERPRETED
        from .device.processor import CpuStream
        from .device.stream import CudaStream, InterpreterStream

        if device != "cpu":
            return CudaStream(device), BLOCKS
        return (InterpreterStream() if INTERPRETED else CpuStream()), 1

    def flush(self, device: str) -> Flush | None:
        return None if device == "cpu" else remote_write_flush(_gpu_index(device))

    def gpu(self, device: str) -> ucx.Gpu | None:
        """Return the GPU for which UCX is to choose a NIC, if there is one. Raises ConfigError."""
        from .transport.nixl_wire import ucx_library

        if device == "cpu" or libfabric.is_chosen():
            return None
        try:
            return ucx.Gpu(_gpu_index(device), _pci_folder(_gpu_index(device)), ucx_library())
        except WireError as error:
            raise ConfigError(str(error)) from None

    def wire(self, me: MemberId, engine: Engine) -> Wire:
        from .transport.nixl_wire import NixlWire

        return NixlWire(me, engine.sent, engine.received)

    def loop(self, me: MemberId, device: torch.device) -> NativeLoop | None:
        from .native.loop import NativeLoop

        return NativeLoop.on_nixl(me, device)

    def report(self, me: MemberId, device: str) -> None:
        """Print which network transport this rank's all-reduce uses, and warn if a GPU lacks RDMA."""
        from .transport.nixl_wire import ucx_library

        rank = (
            f"rank {os.environ.get('RANK', '0')} of replica {me.replica} ({device} of {socket.gethostname()})"
        )
        if os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1":
            say(f"{rank}: {ONE_QUEUE}")
        if libfabric.is_chosen():
            inform(f"{rank}: FTAR's transport is {libfabric.UNEXAMINED}")
            return
        found = ucx.transports(ucx_library())
        inform(f"{rank}: FTAR's transport is {ucx.describe(found)}")
        if warning := ucx.warning(found, ucx_library()):
            say(f"{rank}: {warning}")


platform = Platform()


def _needs_native_loop(device: str) -> bool:
    return device != "cpu" or os.environ.get(LOOP_VARIABLE) == "native"


def _native_loop(me: MemberId, engine: Engine) -> NativeLoop | None:
    if os.environ.get(LOOP_VARIABLE) == "python":
        return None
    try:
        return platform.loop(me, engine.device)
    except (BuildError, WireError) as error:
        if _needs_native_loop(engine.device.type):
            raise ConfigError(f"{error}; {LOOP_VARIABLE}=python does without the native loop") from None
        say(f"FTAR polls in Python, which is slower: {error}")
        return None


def _communicator(me: MemberId, options: AllReduceOptions) -> AllReduce:
    from .communicator import Communicator
    from .device.engine import Engine
    from .exchange import Patience

    dtype = options.dtype
    device = options.device
    config = options.config
    ftar = config.ftar
    chunk = config.timeouts.chunk
    stream, blocks = platform.stream(device)
    sent_as = dtype if ftar.wire_dtype == "same" else ftar.wire_dtype
    engine = Engine(
        stream,
        ftar.slots,
        ftar.chunk_bytes,
        dtype,
        device=device,
        blocks=blocks,
        wire_dtype=sent_as,
        flush=platform.flush(device),
    )
    wire = platform.wire(me, engine)
    patience = Patience(chunk=chunk, kernel=2 * chunk, retries=ftar.retries)
    if device != "cpu" and config.replicas > 1:
        platform.report(me, device)
    loop = _native_loop(me, engine)
    tier = Tier[ftar.tier.upper()]
    direct = os.environ.get(DIRECT_VARIABLE) == "1"
    return Communicator(
        engine, wire, me, loop=loop, patience=patience, tier_of=lambda peer: tier, direct=direct
    )


def nccl_overlaps(ranks_per_replica: int) -> bool:
    """Return whether NCCL sums buckets during the backward pass.

    By NCCL's user guide (2.30), all GPUs must launch the work of several communicators in one order. torch's
    HSDP does so from the backward pass. That is not safe with aborts:

    - Only a nonblocking communicator can be aborted, and its calls may return before a thread of NCCL has
      launched their kernels (``groupLaunchNonBlocking`` in src/group.cc). The backward pass would have to
      wait inside NCCL for each launch, and so for a peer that is connecting or dead. But no thread may be
      inside NCCL during the abort.
    - A retry sends the buckets of a pass that still runs. Each rank learns of it at another point of that
      pass, so their orders would differ.

    A replica of one rank has no second communicator.
    """
    return ranks_per_replica == 1 or os.environ.get(OVERLAP_VARIABLE) == "1"


def _collective(me: MemberId, options: AllReduceOptions, through_host: bool = False) -> AllReduce:
    """Create an all-reduce on NCCL, or on gloo if the gradients are on a CPU or go ``through_host``."""
    from .library.collective import Collective, Gloo, Nccl

    on_gloo = through_host or options.device == "cpu"
    library = Gloo() if on_gloo else Nccl()
    timeouts = options.config.timeouts
    return Collective(
        me,
        library,
        options.dtype,
        host=options.host,
        device=options.device,
        patience=timeouts.chunk,
        overlaps=on_gloo or nccl_overlaps(options.config.ranks_per_replica),
        step_s=timeouts.close,
    )


BACKENDS: Final[dict[str, AllReduceFactory]] = {"ftar": _communicator, "nccl": _collective}
