"""Holds whole states in host memory: snapshots that others fetch, and states that this rank is fetching. A
state is fetched in pieces called *ranges*, which are *staged* (kept aside) until the state is installed."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ftruntime.driver.checksums import range_check
from ftruntime.observe import say
from ftruntime.protocol.ids import Lineage, Step
from ftruntime.system.memory import Bytes
from ftruntime.wire import Loop

from .rank_state import RankState, Uncommitted
from .staged_state import RangeMemory, StagedState, bounds
from .state_copy import StateCopy
from .threads import DeviceThreads

RangePart = tuple[int, bytes]  # sent with a range: the bytes of the whole state, and ``range_check``


class Snapshot(NamedTuple):
    """A state that others may fetch. ``data`` gives its bytes, or None if it could not be copied."""

    copy: StateCopy
    data: Future[Bytes | None]


class Snapshots:
    """Takes host snapshots of ``state`` for catchers and checkpoints. It also collects a state that this rank
    fetches in ``ranges`` pieces, until that is installed."""

    def __init__(self, loop: Loop, state: RankState, threads: DeviceThreads, ranges: int) -> None:
        self._loop = loop
        self._state = state
        self._threads = threads
        self._ranges = ranges
        self._frozen: dict[Lineage, Snapshot] = {}
        self._staged: dict[Lineage, StagedState] = {}
        self._not_paused = threading.Event()
        self._not_paused.set()
        self.range_memory = RangeMemory(state.memory.pool, state.size_bytes, ranges, not state.memory.on_cpu)

    @property
    def state_bytes(self) -> int:
        return self._state.size_bytes

    def reserve(self, has_peers: bool = True) -> None:
        """Preallocate host memory for one snapshot at startup, so that no later copy waits for page
        faults. Those happen beside the warm-up. Without peers, only what a save copies is allocated."""
        in_part = self._state.saved_in_part
        size = self.state_bytes - (0 if has_peers or in_part is None else in_part.stored_bytes())
        _if_there_is_memory(lambda: self._state.memory.pool.reserve(size, self._threads.copying))

    # -- states that leave -----------------------------------------------------------------------

    def freeze(self, lineage: Lineage) -> None:
        """Take a snapshot in the background. No part of the state changes before it is copied."""
        if lineage in self._frozen:
            return
        copy = self._state.begin_copy()
        make = self._state.begin_checked_copy(copy)

        def committed() -> Bytes | None:
            try:
                return make()
            except (Uncommitted, OSError) as error:  # in a pause, frozen weights may come from a checkpoint
                say(f"{error}, so the state for a recovering replica is copied again, between two steps")
            # A job that waits for that replica reaches no later state, of which it would take a snapshot.
            self._state.copy_between_steps(lineage, partial(self._freeze_again, lineage))
            return None

        self._frozen[lineage] = Snapshot(copy, self._threads.copying(lambda: _if_there_is_memory(committed)))

    def _freeze_again(self, lineage: Lineage, copy: StateCopy) -> None:
        data: Future[Bytes | None] = Future()
        data.set_result(_if_there_is_memory(copy.make))

        def serve() -> None:
            if lineage in self._frozen:
                self._frozen[lineage] = Snapshot(copy, data)

        self._loop.call(serve)

    @property
    def serving(self) -> bool:
        """Whether this rank holds a snapshot that a catcher may fetch."""
        return bool(self._frozen)

    def pause_serving(self, paused: bool) -> None:
        """Suspend or resume copying and checksumming the state for catchers (see ``bulk_pause.py``)."""
        if self._threads.transfer.inline:
            return  # it would block the loop that has to end the pause
        if paused:
            self._not_paused.clear()
        else:
            self._not_paused.set()
        for snapshot in self._frozen.values():
            # The copying thread works in order, and an update may need a later copy.
            snapshot.copy.pause(paused and len(self._state.unfinished_copies()) == 1)

    def release(self, lineage: Lineage) -> None:
        """Drop a snapshot. Cancel its copy if unfinished, since that would delay later copies and the
        step."""
        snapshot = self._frozen.pop(lineage, None)
        if snapshot is not None:
            snapshot.copy.give_up()

    def range_data(
        self, lineage: Lineage, index: int, done: Callable[[RangePart, memoryview | None], object]
    ) -> None:
        """Pass piece ``index`` of the snapshot of ``lineage`` to ``done``, once that snapshot is complete.

        ``done`` gets two arguments: the pair (size of the whole state, checksum of the piece), and the
        piece's bytes. The bytes are None if the state could not be copied.
        """
        snapshot = self._frozen.get(lineage)
        if snapshot is None:
            return

        def cut() -> None:
            data = snapshot.data.result()
            if data is None:
                self._loop.call(lambda: done((0, b""), None))
                return
            part = data[bounds(len(data), self._ranges, index)]
            check = range_check(part, self._not_paused.wait)
            self._loop.call(lambda: done((len(data), check), part.data))

        self._threads.transfer(cut)

    def copy_for_checkpoint(self, done: Callable[[Bytes | None, str], object], why_not: str = "") -> None:
        """Copy the current state before it can change, and pass the copy to ``done`` on the copying thread.

        ``why_not`` is a reason to skip the copy. If it is given, memory runs out or the state is not the
        committed one, ``done`` gets None and the reason. The callbacks run in the order of the calls.
        """
        make = None if why_not else self._state.begin_checked_copy()

        def copy() -> None:
            reason = why_not
            data = None
            try:
                data = None if make is None else make()
            except MemoryError as error:
                reason = f"no memory for a copy of the state: {error}"
            except Uncommitted as error:
                reason = f"{error}, so it is not saved; later saves copy the state before a step begins"
            done(data, reason)

        self._threads.copying(copy)

    # -- states that arrive ----------------------------------------------------------------------

    def check_range(self, index: int, part: object, data: memoryview, done: Callable[[bool], object]) -> None:
        """Tell ``done`` whether piece ``index`` of a fetched state has the size and checksum in ``part``."""
        where = bounds(self.state_bytes, self._ranges, index)

        def check() -> None:
            size, checksum = part if isinstance(part, list) and len(part) == 2 else (None, None)
            fits = (size, len(data)) == (self.state_bytes, where.stop - where.start)
            intact = fits and range_check(np.frombuffer(data, np.uint8)) == checksum
            self._loop.call(lambda: done(intact))

        self._threads.transfer(check)

    def stage(self, lineage: Lineage, index: int, data: memoryview) -> None:
        """Store a verified piece of the state that is being fetched, until that state is installed."""
        if lineage not in self._staged:
            self._staged[lineage] = StagedState(self.state_bytes, self._ranges)
        self._staged[lineage].keep(index, data)

    def stage_whole(self, lineage: Lineage, data: Bytes) -> None:
        staged = self._staged[lineage] = StagedState(self.state_bytes, self._ranges)
        staged.keep_all(data)

    def unstage(self, lineage: Lineage) -> None:
        self._staged.pop(lineage, None)

    def install(self, step: Step, lineage: Lineage, done: Callable[[], object]) -> None:
        """Overwrite the rank's state with the fetched or restored one, then call ``done`` on the loop."""
        self._state.install(self._staged.pop(lineage), step, lineage, done)

    def resources(self) -> dict[str, int]:
        """Count the states that hold memory, so that the checker can find leaks."""
        return {"frozen": len(self._frozen), "staged": len(self._staged)}


def _if_there_is_memory(allocate: Callable[[], Any]) -> Any:
    """Return the result of ``allocate``, or warn and return None on MemoryError. A rank that lacks the
    memory to serve others keeps training."""
    try:
        return allocate()
    except MemoryError as error:
        say(f"no memory for a copy of the state, so nobody can fetch it here: {error}")
        return None
