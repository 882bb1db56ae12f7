"""A pool of host memory: reused blocks cause no further page faults.

A block returns to the pool when its last view is gone, including views in queued frames and in other threads.
So memory is never overwritten while it is read. In particular, a chunk of an abandoned round cannot change
while it is being sent (!).
"""

import contextlib
import ctypes
import mmap
import operator
import os
import sys
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias, cast

import numpy as np
import numpy.typing as npt

Bytes = npt.NDArray[np.uint8]
Block: TypeAlias = bytearray | mmap.mmap | Bytes
MADV_WIPEONFORK = 18  # of Linux; Python has no name for it
MADV_POPULATE_WRITE = 23  # since Linux 5.14
FAULTED_BYTES = 4 << 20  # in one call, during which no other thread can map memory
MAPPED = 1 << 20  # bytes from which a block is mapped
CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")


class Pool:
    """Hands out blocks that ``fresh`` allocates, and keeps returned ones for reuse.

    ``used`` is the number of bytes in use now, and ``most`` is its peak. The free blocks take at most that
    peak plus the bytes requested through ``reserve``.
    """

    def __init__(self, fresh: Callable[[int], Block] | None = None) -> None:
        self._fresh = fresh or _fresh
        self._free: dict[int, list[Block]] = {}
        self._lock = threading.RLock()  # the collector may give a block back in the middle of ``_give`` (!)
        self._reserved_sizes: list[int] = []
        self._idle: dict[int, int] = {}  # by size, the number of blocks that were free ever since ``trim``
        self._exposed: set[int] = set()  # the addresses of blocks that must stay mapped
        self.used = self.most = self.free = 0

    def take(self, size: int) -> Bytes:
        """Return ``size`` uninitialised bytes, as uint8. Raises MemoryError."""
        with self._lock:
            blocks = self._free.get(size)
            block = blocks.pop() if blocks else None
            self.free -= size if block is not None else 0
            if size in self._idle:
                self._idle[size] = min(self._idle[size], len(blocks or ()))
            self.used += size
            self.most = max(self.most, self.used)
        if block is None:
            block = self._fresh(size)
        lease = (ctypes.c_char * size).from_buffer(block.data if isinstance(block, np.ndarray) else block)
        give_back = weakref.finalize(lease, self._give, block)
        give_back.atexit = False
        vars(lease)["block"] = block
        if isinstance(block, mmap.mmap):
            vars(lease)["give_back"] = give_back
        return np.frombuffer(cast(bytearray, lease), np.uint8)  # numpy's types omit ctypes arrays

    def take_free(self, size: int) -> Bytes | None:
        """Return a free block of ``size`` bytes, or None if that would need an allocation."""
        with self._lock:
            return self.take(size) if self._free.get(size) else None

    def take_of_reserve(self, size: int) -> Bytes:
        """Return ``size`` bytes, from a larger reserved block if one is free. Raises MemoryError."""
        for reserved in self._reserved_sizes:
            if reserved > size and (block := self.take_free(reserved)) is not None:
                return block[:size]
        return self.take(size)

    def release(self) -> None:
        """Give all free blocks back to the system, also the reserve."""
        self._reserved_sizes = []
        self.trim()
        self.trim()

    def reserve(self, size: int, run: Callable[[Callable[[], bool]], object] = operator.call) -> None:
        """Keep a free block of ``size`` bytes. ``run`` gets the task that faults its pages in, and may pass
        it to another thread. Raises MemoryError."""
        with self._lock:
            if len(self._free.get(size, ())) > self._reserved_sizes.count(size):  # as after a restore
                self._reserved_sizes.append(size)
                return
        block = self._fresh(size)
        if isinstance(block, mmap.mmap) and _fault_in(block, mmap.PAGESIZE):
            run(lambda: _fault_in(block, size))
        else:
            np.frombuffer(block, np.uint8)[:: mmap.PAGESIZE] = 0
        with self._lock:
            self._reserved_sizes.append(size)
            self.free += size
            self._free.setdefault(size, []).append(block)

    def trim(self) -> None:
        """Give the blocks that nobody has needed since the last call back to the system, except the reserve.

        Catching up takes many times the memory of a step, and on a GPU host that memory is pinned.
        """
        surplus: list[Block] = []  # freed on return, outside the lock: unpinning may wait for the device
        with self._lock:
            for size, count in self._idle.items():
                free = self._free[size]
                unexposed = [at for at in range(len(free)) if not self._is_exposed(free[at])]
                for at in unexposed[::-1][: max(0, min(count, len(free) - self._reserved_sizes.count(size)))]:
                    surplus.append(free.pop(at))
                    self.free -= size
            self._idle = {size: len(blocks) for size, blocks in list(self._free.items())}

    def expose(self, view: Bytes) -> Bytes:
        """Return the whole block behind ``view``, which ``trim`` then keeps until ``withdraw``. The result
        keeps the block mapped, but does not keep it from being reused."""
        block = np.frombuffer(_owner_of(view).block, np.uint8)
        self._exposed.add(block.ctypes.data)
        return block

    def withdraw(self, block: Bytes) -> None:
        self._exposed.discard(block.ctypes.data)

    def _is_exposed(self, block: Block) -> bool:
        return np.frombuffer(block, np.uint8).ctypes.data in self._exposed

    def retire(self, view: Bytes) -> None:
        """Unmap the block behind the ``retirable`` ``view`` once its last view is gone, instead of reusing
        it. Anything that still refers to the block's pages, such as a socket, then sees them unchanged."""
        give_back = _give_back_of(view)
        if give_back is not None and (detached := give_back.detach()) is not None:
            with self._lock:
                self.used -= len(detached[0])

    def _give(self, block: Block) -> None:
        size = len(block)
        with self._lock:
            self.used -= size
            if self.free + size <= self.most + sum(self._reserved_sizes):
                self.free += size
                self._free.setdefault(size, []).append(block)


def host_bytes() -> int:
    """Return the memory of this host, or the limit of this process's control group if that is lower."""
    limits = [os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE]
    with contextlib.suppress(OSError):
        for line in OWN_CGROUPS.read_text(encoding="utf-8").splitlines():
            _, controllers, group = line.split(":", 2)  # version 2 has no controllers
            for folder in (Path(group), *Path(group).parents) if controllers in ("", "memory") else ():
                name = "memory.limit_in_bytes" if controllers else "memory.max"
                with contextlib.suppress(OSError, ValueError):  # there is no limit here
                    limits.append(int(Path(f"{CGROUPS / controllers}{folder / name}").read_bytes()))
    return min(limits)


def retirable(view: Bytes) -> bool:
    """Return whether ``view`` is in a pool block with its own memory mapping, as ``Pool.retire`` needs."""
    return _give_back_of(view) is not None


def _give_back_of(view: Bytes) -> weakref.finalize[Any, Any] | None:
    return getattr(_owner_of(view), "give_back", None)


def _owner_of(view: Bytes) -> Any:
    owner: object = view
    while isinstance(owner, memoryview | np.ndarray):
        owner = owner.obj if isinstance(owner, memoryview) else owner.base
    return owner


def _fresh(size: int) -> Block:
    """Allocate a block of ``size`` bytes. A large one is mapped, so that the thread that writes it faults its
    pages in. A bytearray would instead be zeroed under the GIL, for most of a second per gigabyte (!)."""
    return bytearray(size) if size < MAPPED else mapped(size)


def _fault_in(block: mmap.mmap, size: int) -> bool:
    """Fault in the first ``size`` bytes of ``block``, and return whether the kernel could. This changes no
    byte, so the block may be in use already (!)."""
    madvise = ctypes.CDLL(None).madvise  # that of ``mmap`` holds the GIL
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    address = np.frombuffer(block, np.uint8).ctypes.data
    return not any(
        madvise(address + start, min(FAULTED_BYTES, size - start), MADV_POPULATE_WRITE)
        for start in range(0, size, FAULTED_BYTES)
    )


def mapped(size: int) -> mmap.mmap:
    """Map ``size`` bytes of anonymous memory. Raises MemoryError.

    It uses huge pages where the system has them: they are faulted in, and pinned for a transfer, 512 times
    less often. A forked child sees zeros there, so that no page is ever copied for it.
    """
    try:
        block = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    except OSError as error:
        raise MemoryError(f"{size} bytes of host memory: {error.strerror}") from None
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            block.madvise(MADV_WIPEONFORK)
            block.madvise(mmap.MADV_HUGEPAGE)
    return block
