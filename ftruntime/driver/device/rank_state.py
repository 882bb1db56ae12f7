"""Tracks which training state a rank holds, and delays each update until reads of the old state have ended.

Methods are called on the control thread. The training thread carries out the changes. Copies and checksums
read the state on background threads, and a change waits for those that are under way.
"""

import hashlib
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from ftruntime.driver.compute_memory import ComputeMemory, DeviceQueue, block_check
from ftruntime.driver.worker import (
    Awaited,
    Order,
    SamplesState,
    SavesInPart,
    StateSample,
    Trainee,
    UpdatesInParts,
    Worker,
)
from ftruntime.observe import say
from ftruntime.protocol.ids import Lineage, Step
from ftruntime.protocol.plan import Base, Plan
from ftruntime.system.memory import Bytes
from ftruntime.wire import Loop

from .staged_state import StagedState
from .state_copy import StateCopy
from .threads import DeviceThreads

AUDIT_HASH: Final = partial(hashlib.blake2b, digest_size=8)  # the checker compares it across releases
STEP_END_S: Final = 1.0  # for which a copy waits for the end of a step that may be changing the state


class Uncommitted(Exception):
    """Raised for a copy that is not of the committed state."""


class RankState:
    """Tracks the ``step`` and ``lineage`` of the trainee's state, and queues updates and copies of it.

    audit:        whether ``digest`` is computed after each change, for the journal of a small model
    last_change:  a device event (``ComputeMemory.mark``) that completes after the last change of the state
    is_altered:   whether the last copy differed from the committed state
    is_fenced:    whether the replica's collectives may have been aborted, so that kernels compute garbage
    is_spoilt:    whether a copy was refused since then
    """

    def __init__(
        self,
        loop: Loop,
        trainee: Trainee,
        worker: Worker,
        memory: ComputeMemory,
        threads: DeviceThreads,
        initial: Base,
        audit: bool,
    ) -> None:
        self.trainee = trainee
        self.worker = worker
        self.memory = memory
        self.step = initial.step
        self.lineage = initial.lineage
        self._applied = initial.lineage  # as the training thread knows it, which is earlier
        self.digest = 0
        self.part_digests: list[int] = []  # with ``audit``, one for each view of the state
        self.size_bytes = sum(len(view) for view in trainee.state())
        self._loop = loop
        self._threads = threads
        self._audit = audit
        self._in_parts = trainee if isinstance(trainee, UpdatesInParts) else None
        self.saved_in_part = trainee if isinstance(trainee, SavesInPart) else None
        self._copies: list[StateCopy] = []
        self._checksums: list[Future[Any]] = []
        self._before_change: list[Callable[[], object]] = []
        self._sampled: SamplesState | None = None
        self._sample: StateSample | None = None
        self.is_altered = self._was_altered = self.is_at_break = False
        self.queue: DeviceQueue | None = getattr(memory, "queue", None)
        self.is_fenced = self.is_spoilt = self.has_left_loop = self._is_change_doubtful = False
        self._record_change()

    def hold_if_fenced(self) -> None:
        """Block a script that an abort has woken, as its collective did, until the process ends. Its error or
        its decision comes from garbage, and must not be taken for the cause of the failure."""
        if self.is_fenced and not self.has_left_loop:
            threading.Event().wait()  # the watchdog still times this thread

    def leave_loop(self) -> None:
        """Note, on the training thread, that the script queues no more steps."""
        self.hold_if_fenced()
        self.has_left_loop = True

    def would_abort_spoil(self) -> bool:
        """Whether the step is known to write to the state, so that no copy after an abort could be trusted.
        A write through ``.data`` has no version, and is known only from an earlier step or copy."""
        sample = self._sample
        if sample is None or getattr(self.trainee, "is_frozen", False):
            return False
        return self._was_altered or sample.is_written()

    def sample_commits(self) -> None:
        """Sample each state from the warm-up on, so that ``begin_checked_copy`` can verify it."""
        self._sampled = self.trainee if isinstance(self.trainee, SamplesState) else None

    def before_each_change(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` whenever a change of the state is queued, so that it can drop stale results."""
        self._before_change.append(callback)

    def warm_up(self, done: Callable[[], object]) -> None:
        """Queue a warm-up step that changes no state, and call ``done`` on the event loop after it."""

        def on_training_thread() -> None:
            self._mark()  # a script can spoil the initial state in its first step, like any other
            self._loop.call(done)

        self.worker.put(Order(self.trainee.warm_up, on_training_thread))

    # -- readers -------------------------------------------------------------------------------

    def begin_copy(self, for_save: bool = False) -> StateCopy:
        """Return a pending host copy of the state, which the caller must run with ``StateCopy.make``. Later
        changes of the state wait for that copy."""
        copy = self._new_copy(self.saved_in_part if for_save else None)
        self._copies.append(copy)
        return copy

    def _new_copy(self, in_part: SavesInPart | None = None) -> StateCopy:
        order = () if self._in_parts is None else self._in_parts.turns()
        last_change = self.last_change
        return StateCopy(
            self.memory.pool,
            self.trainee.state,
            order,
            lambda part, into: self.memory.save(part, into, last_change),
            None if in_part is None else partial(in_part.copy_for_save, after=last_change),
        )

    def copy_between_steps(self, lineage: Lineage, make: Callable[[StateCopy], object]) -> None:
        """Have the training thread call ``make`` with a pending copy, if it then still holds ``lineage``."""

        def act() -> None:
            if self._applied == lineage and not self.is_fenced:
                make(self._new_copy())

        self.worker.put(Order(act, lambda: None))

    @contextmanager
    def at_break(self) -> Iterator[None]:
        """Wrap the training thread's wait at a ``break``. If the job trains with changed weights, as with a
        clamp, that ends a step as far as a save is concerned. Any other may be a swap for an export."""
        self.last_change = self.memory.mark()
        self.is_at_break = self._sample is not None and self._sample.is_written()
        try:
            yield
        finally:
            self.is_at_break = False

    def begin_checked_copy(self, copy: StateCopy | None = None) -> Callable[[], Bytes | None]:
        """Return a function that makes ``copy`` or one for a save, and raises Uncommitted if the script
        has changed the state.

        The next step normally runs beside the copy. It waits if this script has spoilt a copy before, or if
        there is no sample yet. A change that outlasts a step, as a clamp's does, is one that the job trains
        with, so a save between two steps includes it.
        """
        is_save = copy is None
        is_at_break = is_save and self.is_at_break
        copy, sample, last_change = copy or self.begin_copy(for_save=True), self._sample, self.last_change
        between_steps = threading.Event()
        may_last = is_save and self._was_altered
        is_doubtful = self._is_change_doubtful
        check = None

        def hold() -> None:
            if may_last and sample is not None:
                self.memory.fetch(sample.block, self.memory.mark())  # the device has finished the step too
            between_steps.set()
            copy.result()

        if self._sampled is not None and (sample is None or self._was_altered):
            self.worker.put(Order(hold, lambda: None))
        elif sample is not None and sample.request_check is not None:
            check = sample.request_check()

        def make() -> Bytes | None:
            is_lasting = is_at_break or (may_last and between_steps.wait(STEP_END_S))
            data = copy.make()
            if is_doubtful:
                self.is_spoilt = True
                raise Uncommitted("the last update may have used an aborted collective")
            if data is None or sample is None:
                return data
            name = self._altered(data, sample, last_change) or (check(data) if check else "")
            if self.is_fenced:  # what the step has written may be garbage
                is_lasting = False
                if not (name or getattr(self.trainee, "is_frozen", False)):
                    name = sample.find_write()
                self.is_spoilt |= bool(name)
            self.is_altered = bool(name) and not (is_lasting and len(data) == self.size_bytes)
            if self.is_altered:
                self._was_altered = True
                raise Uncommitted(f"the script has changed {name} outside an update")
            if name:
                say(
                    f"{name} is saved as the loop has changed it: to resume exactly, do that in after_update="
                )
            return data

        return make

    def _altered(self, data: Bytes, sample: StateSample, after: Any) -> str:
        """Return the name of a tensor that differs between the copy ``data`` and ``sample``, or "". If only
        tensors differ that ``sample`` holds whole, such as a clamped temperature, they are put right."""
        rest = self.memory.fetch(sample.block, after)
        small = []
        for name, place in sample.places:
            found = data[place]
            expected, rest = rest[: len(found)], rest[len(found) :]
            if len(data) != self.size_bytes:
                return name
            if found.tobytes() != expected.tobytes():
                if place.step != 1 or getattr(self.trainee, "is_frozen", False):  # a pause shares its copy
                    return name
                small.append((found, expected))
        for found, expected in small:
            found[:] = expected
        return ""

    def unfinished_copies(self) -> tuple[StateCopy, ...]:
        self._copies = [copy for copy in self._copies if not copy.over]
        return tuple(self._copies)

    def readers(self) -> tuple[Awaited, ...]:
        """Return the checksums and copies that may still read the current state."""
        return (*self._checksums, *self.unfinished_copies())

    def checksum(self, done: Callable[[bytes, tuple[str, ...]], object]) -> None:
        """Checksum each part of the state in the background. ``done`` gets the checksums and the parts'
        names, on the event loop.

        Changes of the state wait for the checksums. This does not delay the optimizer step, because that step
        follows the commit, and the commit needs the checksums anyway.
        """
        last_change = self.last_change  # wait for the last update, but not for later computation (!)

        def compute() -> None:
            if compared := getattr(self.trainee, "compared", None):
                names, parts = zip(*compared(), strict=True)
            else:
                names, parts = tuple(self.trainee.names()), tuple(self.trainee.state())
            if on_device := getattr(self.memory, "checksums", None):
                sums = on_device(parts, last_change)
            else:
                sums = b"".join(block_check(self.memory, part, last_change) for part in parts)
            self._loop.call(lambda: done(sums, names))

        self._checksums.append(self._threads.checksum(compute))

    # -- changes -------------------------------------------------------------------------------

    def apply(
        self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float], done: Callable[[], object]
    ) -> None:
        """Queue the optimizer step with the all-reduced gradients ``sums``.

        The step must not change a state that is still being copied, so it waits for unfinished copies. If the
        trainee updates its state part by part, each part waits only until that part is copied.
        """
        in_parts = self._in_parts
        copies = self.unfinished_copies()
        unapplied = [sums]  # emptied by the update, so that the sums are freed before the next round begins

        def wait_until_copied(view: int) -> None:
            for copy in copies:
                copy.free(view)

        def update() -> None:
            if copies and in_parts is not None:
                in_parts.apply_in_turn(unapplied.pop(), plan, scalars, wait_until_copied)
            else:
                self.trainee.apply(unapplied.pop(), plan, scalars)

        awaited = copies if in_parts is None else ()
        self._change(update, plan.base.step + 1, plan.lineage_after, awaited, done)

    def install(self, staged: StagedState, step: Step, lineage: Lineage, done: Callable[[], object]) -> None:
        """Queue a task that overwrites the rank's state with ``staged``, a fetched or restored state."""
        assert staged.whole, "a state is installed when all of its ranges are staged"

        def replace() -> None:
            staged.copy_into(self.trainee.state(), self.memory.load)
            self.trainee.installed()

        self._change(replace, step, lineage, self.unfinished_copies(), done)

    def _change(
        self,
        change: Callable[[], None],
        step: Step,
        lineage: Lineage,
        copies: Sequence[StateCopy],
        done: Callable[[], object],
    ) -> None:
        """Have the training thread run ``change`` after ``copies`` and all checksums, then call ``done`` on
        the loop."""

        def on_loop() -> None:
            self.step = step
            self.lineage = lineage
            done()

        def on_training_thread() -> None:
            self._applied = lineage
            self._record_change()
            self._loop.call(on_loop)

        for callback in self._before_change:
            callback()
        self._checksums = [checksum for checksum in self._checksums if not checksum.done()]
        readers: tuple[Awaited, ...] = (*self._checksums, *copies)
        self.worker.put(Order(change, on_training_thread, readers, changes_state=True))

    def _record_change(self) -> None:
        """Mark the latest change of the state, and hash the state if the job is audited. Call this on the
        thread that made the change."""
        self._mark()
        if self._audit:
            self.hash_for_audit()

    def _mark(self) -> None:
        """Sample the state, and record a device event that follows its last change and that sample."""
        if self._sampled is not None:
            self._sample = self._sampled.sample_state()
        self.last_change = self.memory.mark()
        if self.queue is not None:
            self.queue.note_change()
        # An abort waits only for the changes that were noted before the fence, so this is read last.
        self._is_change_doubtful = self.is_fenced

    def hash_for_audit(self) -> None:
        """Copy each part of the state to the host, and set ``digest`` and ``part_digests``."""
        digest = AUDIT_HASH()
        parts = []
        for view in self.trainee.state():
            data = self.memory.fetch(view).data
            digest.update(data)
            parts.append(zlib.crc32(data))
        self.part_digests = parts
        self.digest = int.from_bytes(digest.digest(), "little")
