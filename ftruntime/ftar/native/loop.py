"""The Python side of ``native_loop.cpp``: builds it, and passes it memory and rounds (ftar/README.md)."""

import ctypes
import enum
import functools
import os
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from ftruntime.ftar.device import flags
from ftruntime.ftar.transport import libfabric, ucx
from ftruntime.ftar.transport.nixl_wire import agent_name, c_library, ucx_library
from ftruntime.ftar.transport.wire import WireError
from ftruntime.ftar.waiting import Pace
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import MemberId, Round
from ftruntime.protocol.layout import layout
from ftruntime.system.native import build_library

SIGNALS_VERSION: Final = 1  # the version of ``Signal`` in native_round.h
CONSTANTS: Final = ("TAIL", "HEADS", "LINE", "FIELDS", "UNIT", "ABSENT", "ZEROS")


class Setup(NamedTuple):
    """The parameters of a round, laid out like ``Setup`` in native_round.h. Slots, sums, flags and queue are
    given by their addresses."""

    round: int
    signature: int  # a hash of the settings that two neighbours must share
    members: int
    chunks: int
    buckets: int
    contributing: int
    replica: int
    incarnation: int
    left_replica: int
    left_incarnation: int
    right_replica: int
    right_incarnation: int
    slots: int
    chunk_bytes: int
    item_bytes: int
    window: int
    window_credit: int
    window_gain: int
    device: int
    send_slots: int
    receive_slots: int
    registered_sums: int  # 0: finished chunks go through the slots
    on_host: int  # the loop does the kernel's work itself
    flags: int
    queue: int
    queue_length: int
    blocks: int
    flush: int = 0  # the function of a ``cuda_driver.Flush``, or 0
    flush_scope: int = 0


class Progress(NamedTuple):
    """The progress counters of a round, laid out like ``Progress`` in native_round.h."""

    ready: int = 0
    joined: int = 0
    arrived: int = 0
    written: int = 0
    acked: int = 0
    finished: int = 0
    left_down: int = 0
    right_down: int = 0
    mismatch: int = 0
    idle_ns: int = 0
    flush_status: int = 0


class NativeOutcome(enum.IntEnum):
    FAILED = -1
    DONE = 0
    PENDING = 1


@functools.cache
def library() -> ctypes.CDLL:
    """Compile the loop if necessary, and return the loaded library. Raises BuildError."""
    defines = [f"-DFTAR_{name}={getattr(flags, name)}" for name in CONSTANTS]
    options = [*defines, "-O3", "-ffp-contract=off", "-ldl"]
    return ctypes.CDLL(str(build_library(Path(__file__).with_name("native_loop.cpp"), options)))


def _call(name: str, *arguments: Any) -> int:
    """Call the library's function ``ftar_<name>`` with the interpreter lock released. Integers and pointers
    are passed as 64 bits."""
    function = getattr(library(), f"ftar_{name}")
    function.restype = ctypes.c_int64
    return int(function(*(ctypes.c_int64(a) if isinstance(a, int) else a for a in arguments)))


def last_ucx_error() -> str:
    """Return what UCX has logged since the last call, unless the user lets it print its log. The first call
    begins to listen. Raises BuildError, and WireError without nixl."""
    if os.environ.get("UCX_LOG_LEVEL") == ucx.DEFAULTS["UCX_LOG_LEVEL"]:
        _call("capture_ucx_log", bytes(ucx_library()))
    text = ctypes.create_string_buffer(512)
    _call("take_ucx_log", text, len(text))
    return " ".join(text.value.decode(errors="replace").split())


class NativeLoop:
    """A C++ thread that moves all-reduce chunks over its own transport. See ``on_nixl``."""

    def __init__(self, handle: int, device_index: int = 0) -> None:
        _call("pace", int(Pace.idle_s * 1e9))
        self._handle = handle
        self.device_index = device_index  # by which the transport knows the registered memory
        self._registered: dict[int, Any] = {}  # memory that the thread may touch, by address
        # Also at exit: the thread must not poll while libraries are torn down.
        self.close = weakref.finalize(self, _close, handle, os.getpid(), self._registered)
        weakref.finalize(self, _free, handle, os.getpid(), self.close).atexit = False

    @classmethod
    def on_nixl(cls, me: MemberId, device: torch.device) -> NativeLoop:
        """Create a loop that uses nixl for memory on ``device``. Raises BuildError if the loop cannot be
        compiled, and WireError if nixl cannot be used."""
        error = ctypes.create_string_buffer(512)
        index = -1 if device.type == "cpu" else device.index
        handshake_ms = 0
        if libfabric.is_chosen():
            libfabric.guard()
            handshake_ms = int(1000 * libfabric.LIMIT_S)
        else:
            ucx_library()
        name = agent_name(me).encode()
        handle = _call("on_nixl", bytes(c_library()), name, index, handshake_ms, error, len(error))
        if not handle:
            raise WireError(error.value.decode(errors="replace"))
        return cls(handle, max(0, index))

    @property
    def card(self) -> bytes:
        return ctypes.string_at(_call("card", self._handle), _call("card_bytes", self._handle))

    def register(self, memory: torch.Tensor) -> bool:
        """Make ``memory`` a source and target of writes until the loop is closed. Return False if the
        transport refuses it."""
        address = memory.data_ptr()
        if address not in self._registered and _call("add_memory", self._handle, address, memory.nbytes):
            self._registered[address] = memory
        return address in self._registered

    def disconnect(self, peer: MemberId) -> None:
        _call("disconnect", self._handle, peer.replica, peer.incarnation)

    def begin(
        self, setup: Setup, chunks: bytes, buckets: Sequence[tuple[int, int]], left_card: bytes
    ) -> None:
        """Start an all-reduce round in the C++ loop. ``chunks`` comes from ``chunk_table``. ``buckets`` has
        each bucket's offset in the registered output buffer, and its bytes per element as sent."""
        _call("begin", self._handle, _packed(setup), chunks, _packed(buckets), left_card, len(left_card))

    def add_bucket(self, round: Round, own: torch.Tensor, kept: torch.Tensor) -> None:
        """Tell the loop that the next bucket's kernel is launched, with the gradient ``own`` and the sums
        ``kept``. Any thread may call it; it has no effect once ``round`` has ended."""
        _call("add_bucket", self._handle, round, own.data_ptr(), kept.data_ptr())

    def wait(self, timeout_s: float) -> Progress:
        """Wait until the round is finished or ``timeout_s`` has passed, and return its progress."""
        words = (ctypes.c_int64 * len(Progress._fields))()
        _call("wait", self._handle, int(timeout_s * 1e9), words)
        return Progress(*words)

    def progress(self) -> Progress:
        """Poll the transport once, and return the round's progress including everything that has arrived."""
        _call("refresh", self._handle)
        return self.wait(0.0)

    def end(self) -> None:
        """End the round: the C++ loop queues no more kernel work, writes or acknowledgements for it."""
        _call("end", self._handle)

    def outcome(self, round: Round) -> NativeOutcome:
        """Return whether the writes of the ended ``round`` are done, pending or failed. FAILED is reported
        only once."""
        return NativeOutcome(_call("outcome", self._handle, round))


def _close(handle: int, pid: int, registered: dict[int, Any]) -> None:
    if pid == os.getpid():  # a forked child has no such thread
        _call("close", handle)
        registered.clear()


def _free(handle: int, pid: int, close: Any) -> None:
    if pid == os.getpid():
        close()
        _call("free", handle)


def _packed(rows: Sequence[Any]) -> bytes:
    return np.array(rows, dtype=np.int64).tobytes()


@functools.lru_cache(maxsize=64)
def chunk_table(geometry: Geometry, index: int) -> bytes:
    """Return the bucket, ring step and byte range of each chunk that ring member ``index`` sends and
    receives, packed as an array of the C++ struct ``Chunk`` (native_round.h)."""
    table = layout(geometry, index)
    per_step = [piece.per_step for piece in geometry.pieces for _ in range(piece.per_step * geometry.steps)]
    return _packed(
        [
            (out.bucket, out.step, count, out.start, out.end - out.start, into.start, into.end - into.start)
            for out, into, count in zip(table.sent, table.received, per_step, strict=True)
        ]
    )
