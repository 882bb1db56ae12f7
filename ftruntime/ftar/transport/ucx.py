"""Configures UCX, which carries nixl's writes, and finds out which transports it has on this host."""

import ctypes
import os
import re
import resource
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from ftruntime.protocol.errors import ConfigError
from ftruntime.wire.interface import interface_name
from ftruntime.wire.nccl_settings import chosen_ports, disables_rdma, nccl_settings, ucx_equivalents

DEFAULTS: Final = {
    # The wire reports errors itself, and a dead neighbour would otherwise fill every member's log.
    "NIXL_LOG_LEVEL": "FATAL",
    "UCX_LOG_LEVEL": "FATAL",
    # A blocking connect to a host that has vanished would hang every member for minutes (!).
    "UCX_TCP_CONN_NB": "y",
    # UCX never unmaps what it has mapped by CUDA IPC, so a GPU could not free a killed rank's buffers (!).
    "UCX_TLS": "^cuda_ipc",
    # UCX takes one page of an expandable segment for the whole allocation, and would register only that (!).
    "UCX_CUDA_COPY_REG_WHOLE_ALLOC": "off",
}
RDMA_TRANSPORTS: Final = ("rc_", "dc_", "srd")  # those with one-sided writes; "srd" is AWS's EFA
RDMA_DEVICES: Final = Path("/sys/class/infiniband")
PCI_ADDRESS: Final = re.compile(r"\w{4,}:\w\w:\w\w\.\d")
RAILS: Final = "UCX_MAX_RMA_RAILS"
GPU_DIRECT: Final = "UCX_IB_GPU_DIRECT_RDMA"
DMA_BUF: Final = "UCX_CUDA_COPY_DMABUF"
PEER_MEMORY_MODULES: Final = (  # where UCX looks for nvidia-peermem and its predecessor
    Path("/sys/module/nvidia_peermem/version"),
    Path("/sys/module/nv_peer_mem/version"),
    Path("/sys/kernel/mm/memory_peers/nv_mem/version"),
)
LEAST_LOCKED_BYTES: Final = 64 << 20  # a rough floor for the queues and registered buffers of one rank

# Values of ucp.h.
API_VERSION: Final = (1, 14)
PARAM_FIELD_FEATURES: Final = 1
FEATURE_RMA: Final = 2


class Transport(NamedTuple):
    """A way in which UCX can move data, such as ``rc_mlx5`` on the device ``mlx5_0:1``."""

    name: str
    device: str

    @property
    def is_rdma(self) -> bool:
        return self.name.startswith(RDMA_TRANSPORTS)


class Gpu(NamedTuple):
    """A rank's GPU: its number, its folder in /sys, and the UCX library that will move its memory."""

    number: int
    folder: Path
    library: Path


def configure(address: str = "", gpu: Gpu | None = None) -> None:
    """Set the variables of UCX that the user has not set, and raise the limit of locked memory for RDMA.

    A rank gives its ``address``. UCX then follows NCCL's settings, and keeps to the best NIC for
    ``gpu``, or else to NCCL's ports and the interface of ``address``. Raises ConfigError if there is no port.
    """
    for name, value in DEFAULTS.items():
        os.environ.setdefault(name, value)
    _load_system_verbs()
    hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard_limit, hard_limit))
    if address:
        _choose_devices(address, gpu)
        limit_rails()


def _load_system_verbs() -> None:
    """Load the system's libibverbs, if there is one, before the UCX in nixl's wheel does so for its EFA
    module. That would bind the system's libnl to the wheel's copy, which then crashes at exit (!)."""
    with suppress(OSError):
        ctypes.CDLL("libibverbs.so.1")


def _choose_devices(address: str, gpu: Gpu | None) -> None:
    settings = nccl_settings()
    for name, value in ucx_equivalents(settings).items():
        os.environ.setdefault(name, value)
    if "UCX_NET_DEVICES" in os.environ:
        return
    ports = [f"{port.parents[1].name}:{port.name}" for port in sorted(RDMA_DEVICES.glob("*/ports/*"))]
    allowed = chosen_ports(ports, settings)
    interface = RDMA_DEVICES.with_name("net") / interface_name(address)
    if interface.exists() and not (interface / "bridge").exists():  # UCX cannot use an alias or a bridge
        os.environ["UCX_NET_DEVICES"] = ",".join([*allowed, interface.name])
    elif allowed != ports:
        every = sorted(one.name for one in interface.parent.glob("*"))
        os.environ["UCX_NET_DEVICES"] = ",".join(allowed or every)
    if allowed and gpu is not None and (best := _best_ports(gpu)):
        os.environ["UCX_NET_DEVICES"] = ",".join(best)


def limit_rails() -> None:
    """Keep a write on one NIC, because one that is striped over two is not ordered before its announcement
    (!). UCX counts each link of a bond as a rail, so a rank that has only one port may use two."""
    has_one_port = re.fullmatch(r"\w+:\d+", os.environ.get("UCX_NET_DEVICES", ""))
    os.environ.setdefault(RAILS, "2" if has_one_port else "1")


def transports(library: Path) -> list[Transport]:
    """Return the transports that the UCX ``library`` can use with the current settings. Raises
    ConfigError."""
    try:
        ucp = ctypes.CDLL(str(library))
    except OSError as error:
        raise ConfigError(f"UCX cannot be loaded ({error}): pip install 'fthsdp[rdma]'") from None
    parameters = (ctypes.c_uint64 * 32)(PARAM_FIELD_FEATURES, FEATURE_RMA)
    context = ctypes.c_void_p()
    if ucp.ucp_init_version(*API_VERSION, parameters, None, ctypes.byref(context)) & 0xFF:
        chosen = " and ".join(
            f"{name}={os.environ.get(name, 'all')}" for name in ("UCX_TLS", "UCX_NET_DEVICES")
        )
        raise ConfigError(f"UCX finds no transport with {chosen}: correct them; UCX_LOG_LEVEL=warn says more")
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    with tempfile.NamedTemporaryFile("r") as listing:
        stream = ctypes.c_void_p(libc.fopen(os.fsencode(listing.name), b"w"))
        ucp.ucp_context_print_info(context, stream)
        libc.fclose(stream)
        ucp.ucp_cleanup(context)
        # UCX has no call that returns its resources. A line is: "# resource 1 : md 1 dev 1 flags -- tcp/lo".
        return [Transport(*found) for found in re.findall(r"resource \d+ +:.* (\w+)/(\S+)", listing.read())]


def reaches_gpus(library: Path) -> bool:
    """Return whether an RDMA NIC can write to GPU memory. Otherwise UCX copies through the host."""
    if not any(transport.is_rdma for transport in _transports_with(GPU_DIRECT, library)):
        return False
    if any(module.exists() for module in PEER_MEMORY_MODULES):
        return True
    # The NIC passes that test if its driver can import a dma-buf, but the GPU must also export one (!).
    of_gpus = {transport for transport in transports(library) if transport.name == "cuda_copy"}
    return of_gpus <= set(_transports_with(DMA_BUF, library))


def _transports_with(feature: str, library: Path) -> list[Transport]:
    """Return the transports that remain if UCX must have the ``feature`` that this variable switches, and
    none if the user has turned it off."""
    before = os.environ.get(feature)
    if before is not None and before.lower() in ("n", "no", "off", "0"):
        return []
    os.environ[feature] = "yes"
    try:
        return transports(library)
    except ConfigError:
        return []
    finally:
        if before is None:
            del os.environ[feature]
        else:
            os.environ[feature] = before


def _best_ports(gpu: Gpu) -> list[str]:
    """Return the RDMA ports for ``gpu``: of the fastest that work, one at its PCIe switch, or else all. GPUs
    that share several take turns. The result is empty if all working ports are equally good and far.

    With more ports, UCX would send a write through the NIC nearest to the GPU, and its notification through
    the one nearest to the rank's cores. The two stay in order only on a single NIC (!).
    """

    def shared_bridges(port: str) -> int:
        nic = RDMA_DEVICES / port.partition(":")[0] / "device"
        common = Path(os.path.commonpath([nic.resolve(), gpu.folder.resolve()]))
        return sum(PCI_ADDRESS.fullmatch(part) is not None for part in common.parts)

    ports = sorted({one.device for one in transports(gpu.library) if one.is_rdma})
    kinds = [_kind_of(port) for port in ports]
    # Ports of different link layers cannot reach each other, so all GPUs of a host take the same kind (!).
    best = max(kinds, key=lambda kind: (kind.gbit_s, kinds.count(kind), kind.is_infiniband), default=None)
    nearness = {port: shared_bridges(port) for port, kind in zip(ports, kinds, strict=True) if kind == best}
    if nearest := [port for port, bridges in nearness.items() if bridges == max(nearness.values()) > 0]:
        return [nearest[gpu.number % len(nearest)]]
    return list(nearness) if len(nearness) < len(ports) else []


class _PortKind(NamedTuple):
    gbit_s: float
    is_infiniband: bool


def _kind_of(port: str) -> _PortKind:
    folder = RDMA_DEVICES / port.replace(":", "/ports/")
    try:
        rate, layer = ((folder / name).read_text(encoding="utf-8") for name in ("rate", "link_layer"))
        return _PortKind(float(rate.partition(" ")[0]), layer.strip() == "InfiniBand")
    except OSError, ValueError:
        return _PortKind(0.0, False)


def describe(found: list[Transport]) -> str:
    """Say in a few words how gradients reach other hosts."""
    nics = sorted({transport.device for transport in found if transport.is_rdma})
    if nics:
        return f"RDMA on {', '.join(nics)}"
    interfaces = sorted({transport.device for transport in found if transport.name == "tcp"})
    return f"TCP on {', '.join(interfaces)}" if interfaces else "shared memory only"


def warning(found: list[Transport], library: Path, devices: Path = RDMA_DEVICES) -> str:
    """Return why a rank on a GPU will not get RDMA's speed, with the remedy, or "" if nothing is wrong.
    ``found`` are the transports of the UCX in ``library``."""
    if reason := why_no_gpu_direct(found, library, devices):
        return f"FTAR copies gradients through host memory, which is far slower than nccl; {reason}"
    return f"RDMA may fail, because {reason}" if (reason := _lock_limit()) else ""


def why_no_gpu_direct(found: list[Transport], library: Path, devices: Path = RDMA_DEVICES) -> str:
    """Return why none of the transports ``found`` writes to GPU memory by RDMA, or "" if one does."""
    if any(transport.is_rdma for transport in found):
        remedy = (
            "load nvidia-peermem, or use drivers with dma-buf for both GPU and NIC, "
            f"and leave {GPU_DIRECT} and {DMA_BUF} unset"
        )
        return "" if reaches_gpus(library) else f"GPUDirect RDMA is off: {remedy}"
    if disables_rdma(nccl_settings()):
        return "NCCL_IB_DISABLE or NCCL_NET turns RDMA off"
    if not any(devices.glob("*")):
        return "the host or container has no RDMA NIC"
    if any(driver.resolve().name == "efa" for driver in devices.glob("*/device/driver")):
        return "UCX does not use the host's EFA, for which FTAR needs FTHSDP_NIXL_BACKEND=libfabric"
    if nics := _without_provider(library, devices):
        remedy = "install the NIC's provider, and set LD_PRELOAD=libibverbs.so.1 to use the system's"
        return f"the libibverbs in nixl's wheel drives only mlx5 NICs, and not {', '.join(nics)}: {remedy}"
    unused = "UCX uses none of the host's RDMA NICs: check /dev/infiniband, UCX_TLS and UCX_NET_DEVICES"
    return _lock_limit() or unused


def _without_provider(library: Path, devices: Path) -> list[str]:
    """Return the host's NICs if the UCX in ``library`` has a verbs provider for none of them.

    nixl's wheel has a renamed copy of libibverbs, and the system's providers register with the original.
    """
    nics = sorted(devices.glob("*"))
    if any((nic / "device/driver").resolve().name.startswith("mlx5") for nic in nics):
        return []
    is_preloaded = "libibverbs" in os.environ.get("LD_PRELOAD", "")
    return [nic.name for nic in nics] if any(library.parent.glob("libibverbs-*")) and not is_preloaded else []


def _lock_limit() -> str:
    locked_bytes = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    if not 0 <= locked_bytes < LEAST_LOCKED_BYTES or _may_lock_all():
        return ""
    return f"only {locked_bytes >> 10} KiB may be locked: set ulimit -l unlimited, or add IPC_LOCK"


def _may_lock_all() -> bool:
    """Return whether this process has the capability IPC_LOCK, which lifts the limit on locked memory."""
    effective = re.search(r"^CapEff:\s*(\w+)", Path("/proc/self/status").read_text(encoding="utf-8"), re.M)
    return effective is not None and bool(int(effective[1], 16) >> 14 & 1)
