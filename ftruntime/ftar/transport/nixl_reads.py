"""Reads the host memory of other ranks with nixl's one-sided reads, and offers this rank's memory to them.

It has its own thread and its own nixl agent, so it shares no lock or queue with FTAR's rounds. UCX may call
CUDA when it starts and when it registers memory; nixl releases the GIL in those calls.

Observed behaviour of nixl 1.5.1 with its UCX back end, and how it is handled (see also ``nixl_wire.py``):

* A read cannot be cancelled, and goes on when a stopped peer resumes. So its buffer is held until it ends.
* Without an RDMA NIC, the peer's progress thread serves a read, and does not check that the memory is still
  mapped. So an offered block stays in its pool for as long as a request may be under way.
* The progress thread of nixl's Python class never sleeps. So the agent is made from the bindings.
* A new key for known memory is refused. So a reader forgets a peer before the peer registers a block anew.
* A connection that broke once refuses all later reads. So a reader forgets that peer too, and connects again.
"""

import math
import queue
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from ftruntime.ftar.grants import CUT_DRAIN_S, DRAIN_S
from ftruntime.protocol.ids import MemberId
from ftruntime.system.memory import Bytes, Pool
from ftruntime.system.threads import RankThread

from .nixl_wire import _nixl, _status, _text, agent_name, ucx_library

POLL_S: Final = 1e-3
IDLE_S: Final = 0.05  # between polls once all reads are a second old, and for nixl's progress thread
CLOSE_S: Final = 5.0

Region = tuple[bytes, int]  # the metadata of an agent with the key of one block, and an address in it
Done = Callable[[str], object]  # gets "" or the reason for a failure


class _Read(NamedTuple):
    peer: str
    into: Bytes
    began: float
    done: Done


class NixlReads:
    """Serves and makes one-sided reads for rank ``me``, whose offered memory comes from ``pool``. One thread
    calls the methods, which return at once. Their callbacks run on the thread of this object."""

    def __init__(self, me: MemberId, pool: Pool) -> None:
        self._pool = pool
        self._tasks: queue.SimpleQueue[tuple[Callable[[], None], Done] | None] = queue.SimpleQueue()
        self._nixl: Any = None
        self._agent: Any = None
        self._offered: dict[tuple[int, int], tuple[Bytes, float]] = {}  # by extent: the block, and until when
        self._peers: dict[str, float] = {}  # when each was last read from
        self._reads: dict[int, _Read] = {}  # by nixl's handle
        self._draining: list[tuple[Bytes, float]] = []  # buffers of failed reads, and until when
        self._thread = RankThread(target=self._run, args=(me,), name="ft-reads", daemon=True)
        self._thread.start()

    def offer(self, data: memoryview, offered: Callable[[Region], object], failed: Done) -> None:
        """Make ``data`` readable, and pass its location to ``offered``. The pool may reuse ``data`` at any
        time, so the reader must verify what it gets."""
        self._tasks.put((partial(self._offer, np.frombuffer(data, np.uint8), offered), failed))

    def read(self, region: Region, into: memoryview, done: Done) -> None:
        """Fill ``into`` from ``region``. ``done`` is not called for as long as the peer is stopped."""
        self._tasks.put((partial(self._read, region, np.frombuffer(into, np.uint8), done), done))

    def close(self) -> None:
        self._tasks.put(None)
        self._thread.join(CLOSE_S)

    # -- the thread ----------------------------------------------------------------------------

    def _run(self, me: MemberId) -> None:
        broken = ""
        try:
            self._start(me)
        except Exception as error:
            broken = f"nixl cannot start: {error}"
        while self._serve(broken):
            self._poll()
            self._expire(time.monotonic())
        for handle in self._reads:  # their buffers outlive the agent
            with suppress(Exception):
                self._agent.releaseXferReq(handle)
        self._agent = None

    def _start(self, me: MemberId) -> None:
        ucx_library()
        self._nixl = _nixl()._bindings
        config = self._nixl.nixlAgentConfig()
        config.useProgThread = True
        config.pthrDelay = int(1e6 * IDLE_S)
        self._agent = self._nixl.nixlAgent(agent_name(me), config)
        self._agent.createBackend("UCX", {})

    def _serve(self, broken: str) -> bool:
        """Run the next task, if one comes before the next poll is due. Return False when closed."""
        age_s = time.monotonic() - max((read.began for read in self._reads.values()), default=-math.inf)
        try:
            task = self._tasks.get(timeout=POLL_S if age_s < 1 else IDLE_S if self._reads else 1.0)
        except queue.Empty:
            return True
        if task is None:
            return False
        run, failed = task
        try:
            failed(broken) if broken else run()
        except Exception as error:
            failed(_status(error))
        return True

    def _registration(self, memory: Bytes) -> Any:
        return self._nixl.nixlRegDList(self._nixl.DRAM_SEG, [(memory.ctypes.data, len(memory), 0, "")])

    def _offer(self, part: Bytes, offered: Callable[[Region], object]) -> None:
        block = self._pool.expose(part)
        extent = (block.ctypes.data, len(block))
        is_new = extent not in self._offered
        self._offered[extent] = (block, time.monotonic() + CUT_DRAIN_S)
        if is_new:
            self._agent.registerMem(self._registration(block), [])
        offered((self._agent.getLocalPartialMD(self._registration(block), True, []), part.ctypes.data))

    def _read(self, region: Region, into: Bytes, done: Done) -> None:
        metadata, address = region
        read = _Read(_text(self._agent.loadRemoteMD(metadata)), into, time.monotonic(), done)
        self._peers[read.peer] = read.began
        here, there = (
            self._nixl.nixlXferDList(self._nixl.DRAM_SEG, [(at, len(into), 0)])
            for at in (into.ctypes.data, address)
        )
        self._agent.registerMem(self._registration(into), [])
        handle = 0
        try:
            handle = self._agent.createXferReq(self._nixl.NIXL_READ, here, there, read.peer, b"", [])
            self._agent.postXferReq(handle, b"")
        except Exception as error:
            self._end(handle, read, _status(error))
        else:
            self._reads[handle] = read

    def _poll(self) -> None:
        for handle in list(self._reads):
            try:
                if self._agent.getXferStatus(handle) == self._nixl.NIXL_IN_PROG:
                    continue
                failure = ""
            except Exception as error:
                failure = _status(error)
            self._end(handle, self._reads.pop(handle), failure)

    def _end(self, handle: int, read: _Read, failure: str) -> None:
        if handle:
            with suppress(Exception):
                self._agent.releaseXferReq(handle)
        if failure:
            self._draining.append((read.into, time.monotonic() + DRAIN_S))
            if all(other.peer != read.peer for other in self._reads.values()):
                self._forget(read.peer)
        else:
            self._deregister(read.into)
        read.done(failure)

    def _deregister(self, memory: Bytes) -> None:
        with suppress(Exception):
            self._agent.deregisterMem(self._registration(memory), [])

    def _expire(self, now: float) -> None:
        """Give up the buffers, blocks and peers that no read can touch any more."""
        while self._draining and self._draining[0][1] <= now:
            self._deregister(self._draining.pop(0)[0])
        for extent in [extent for extent, (_, until) in self._offered.items() if until <= now]:
            block, _ = self._offered.pop(extent)
            self._deregister(block)
            self._pool.withdraw(block)
        self._peers.update((read.peer, now) for read in self._reads.values())
        for peer in [peer for peer, used in self._peers.items() if used + DRAIN_S <= now]:
            self._forget(peer)

    def _forget(self, peer: str) -> None:
        del self._peers[peer]
        with suppress(Exception):
            self._agent.invalidateRemoteMD(peer)
