"""One rank's device and host, for the driver: gradients, rounds, frozen and staged states.

All methods are called on the control thread. Long work runs on the training thread (state changes) or a
background thread (snapshots, checksums, norms), and reports back through the loop.
"""

from __future__ import annotations

import hashlib
import math
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from ftruntime.driver.background_checks import BackgroundChecks, checksums, range_check, range_matches
from ftruntime.driver.compute_memory import Place
from ftruntime.driver.ring_bytes import HeldBytes, RingBytes, SummedBytes, adder, as_lists, whole_units
from ftruntime.driver.worker import Awaited, Order, Trainee, UpdatesInParts, Work, Worker, compared_parts
from ftruntime.memory import Bytes
from ftruntime.observe import say
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.plan import Base, Plan
from ftruntime.protocol.task import Task
from ftruntime.seams import Ranges, Summing
from ftruntime.wire import Loop

from .accumulation import Accumulation
from .duplication import Duplication
from .recomputation import Recomputation
from .staged_state import RangeMemory, Staged, bounds
from .state_copy import Copying

SMALL = 64 << 10  # bytes of sums whose norm takes less time than handing them to another thread
RangePart = tuple[int, bytes]  # sent with a range: bytes of the whole state, and ``range_check``


class Frozen(NamedTuple):
    """A state that others may fetch, and its copy when that is made; None: there was no memory for it."""

    copying: Copying
    copy: Future[Bytes | None]


class Host:
    """Holds the state (step, lineage) of ``trainee``, which the training thread of ``worker`` trains.

    place:   the memory in which it trains
    begins:  the trainee's initial state
    audit:   digests of states and gradients are computed for the event log; for small models
    failed:  called, on the loop, when something failed on the copying thread
    strict:  whether each gradient is checked to be finite before it is summed
    reads_in_place:  the all-reduce looks a gradient up when it is ready, and takes it at any address
    """

    def __init__(
        self,
        loop: Loop,
        trainee: Trainee,
        worker: Worker,
        place: Place,
        buckets: tuple[int, ...],
        ranges: int,
        begins: Base,
        audit: bool,
        failed: Callable[[BaseException], object],
    ) -> None:
        self._loop, self._trainee, self._worker, self._buckets = loop, trainee, worker, buckets
        self._ranges, self._audit, self._failed = ranges, audit, failed
        self._place, self.pool = place, place.pool
        self.step, self.lineage = begins.step, begins.lineage
        self.digest = 0
        self._in_turn = trainee if isinstance(trainee, UpdatesInParts) else None
        self._add = adder(trainee.dtype)
        # A step waits for copies and never for ranges (!); a vote waits for norms, and for neither (!).
        self._copier, self._ranger, self._norms = (
            ThreadPoolExecutor(1, name) for name in ("ft-copy", "ft-range", "ft-norm")
        )
        self._tapper = ThreadPoolExecutor(1, "ft-tap")  # sums for learners must not queue behind a snapshot
        # Short checks of gradients must not queue behind checksums.
        self._checks, self._checksums = BackgroundChecks(self._look), BackgroundChecks(self._look)
        self.strict = self.reads_in_place = False
        self._copies: list[Copying] = []  # of the present state, that may be under way
        self._sums: list[Future[Any]] = []  # its checksums in progress
        self.work: Work | None = None
        self.launched: Ranges = ()  # all samples in its gradients, those of earlier parts too
        self.earlier_parts: list[Work] = []  # that it adds to, and that the journal does not have yet
        self._total: Accumulation | None = None
        self._blocks: list[Any] = []  # the gradients of the present work, in whole units
        self._there: dict[int, Any] = {}  # events of the gradients reported so far
        self.reported = 0  # buckets of the present work that are ready, in order
        self.rounds: dict[Round, RingBytes | HeldBytes | SummedBytes] = {}
        self.kept_sums: dict[Round, list[Any]] = {}  # finished chunks of applied rounds, for learners
        self._frozen: dict[Lineage, Frozen] = {}
        self._serving = threading.Event()  # cleared by ``pause_serving``
        self._serving.set()
        self._staged: dict[Lineage, Staged] = {}
        self.state_bytes = sum(len(view) for view in trainee.state())
        self.range_memory = RangeMemory(self.pool, self.state_bytes, ranges)
        self._state_changed()

    # -- compute -------------------------------------------------------------------------------

    def launch(
        self,
        plan: Plan,
        task: Task,
        reuse: bool,
        ready: Callable[[Work, int, Any], object],
        kept: int = 0,
        differs: Callable[[int], object] | None = None,
    ) -> bool:
        """Start computing gradients, or reuse those of the last launch, finished or not (returns True).
        Gradients of the first ``kept`` ranges are reused and added to.

        differs:  if given, they are computed twice, and it is called with a bucket whose results differ
        """
        work = self.work
        if reuse and work is not None and (work.base, self.launched) == (self.lineage, task.ranges):
            work.round = plan.round
            return True
        if kept:
            assert work is not None and (work.base, self.launched) == (self.lineage, task.ranges[:kept])
            self.earlier_parts += [] if self.computed else [work]
        else:
            self._forget_work()
        self.launched = task.ranges
        self._total = Accumulation(self._place, self._trainee.dtype, ready, self._total)
        self._blocks = self._take()
        grads = [block[:size] for block, size in zip(self._blocks, self._buckets, strict=True)]
        ranges, report = task.ranges[kept:], self._total.__call__
        if differs is not None:
            passes = Duplication(self._place, self._total, differs)
            self._compute_discarded(plan, ranges, passes.first, repeated=True)
            report = passes.second
        self.work = Work(self.lineage, self.step, ranges, plan.round, grads, report)
        self.work.plan = plan
        if self.reads_in_place and not self._place.near:
            self.work.replaceable, self._blocks = True, []  # a block that is replaced is freed
        self._there, self.reported = {}, 0
        self._worker.put(self.work)
        return False

    def recompute(self, plan: Plan, ranges: Ranges, done: Callable[[bytes], object]) -> None:
        """Checksums of the gradients of ``ranges``, which are computed beside those of the present work."""
        ready = Recomputation(self._place, self._checksums, lambda sums: self._loop.call(lambda: done(sums)))
        self._compute_discarded(plan, ranges, ready, repeated=False)

    def _compute_discarded(
        self, plan: Plan, ranges: Ranges, ready: Callable[[Work, int, Any], object], repeated: bool
    ) -> None:
        grads = [self._place.take(size) for size in self._buckets]
        work = Work(self.lineage, self.step, ranges, plan.round, grads, ready)
        work.plan, work.discarded, work.repeated = plan, True, repeated
        self._worker.put(work)

    def _take(self) -> list[Any]:
        """Memory for a gradient, or the sum, of each bucket."""
        blocks = [self._place.take(whole_units(size)) for size in self._buckets]
        for block, size in zip(blocks, self._buckets, strict=True):
            if size < len(block):
                block[size:] = 0  # the padding is summed too
        return blocks

    def examine(self, work: Work, bucket: int, event: Any, done: Callable[[], object]) -> None:
        """From the training thread: a gradient is ready, or will be after ``event``. ``done`` is called on
        the loop; if ``strict``, after the gradient was checked to be finite."""
        if not self.strict:
            self._loop.call(done)
            return

        def look() -> None:
            if event is not None:
                event.synchronize()
            if not self._place.finite(work.grads[bucket], self._trainee.dtype):
                work.spoilt.add(bucket)
            self._loop.call(done)

        self._checks(look)

    def time_of(self, event: Any, done: Callable[[float], object]) -> None:
        """From the training thread: call ``done`` on the loop with the time of ``event``; None: now."""

        def report() -> None:
            if event is not None:
                event.synchronize()
            at_s = time.monotonic()
            self._loop.call(lambda: done(at_s))

        if event is None:
            report()
        else:
            self._checks(report)

    def bucket_ready(self, work: Work, bucket: int, event: Any) -> range:
        """The buckets that can be reported now: the protocol needs them in order."""
        if work is not self.work or bucket in self._there:
            return range(0)
        self._there[bucket] = event
        first = self.reported
        while self.reported in self._there:
            work.events.append(self._there[self.reported])
            self.reported += 1
        return range(first, self.reported)

    def is_finite(self, bucket: int) -> bool:
        """False if a check found this bucket of the current work not finite."""
        return self.work is None or bucket not in self.work.spoilt

    @property
    def computed(self) -> bool:
        """Every gradient of the present work is ready."""
        return self.work is not None and self.reported == len(self._buckets)

    def warm_up(self, done: Callable[[], object]) -> None:
        self._worker.put(Order(self._trainee.warm_up, lambda: self._loop.call(done)))

    # -- rounds --------------------------------------------------------------------------------

    def open(self, round: Round, geometry: Geometry, index: int, zeros: bool) -> RingBytes:
        """The bytes of ring member ``index``."""
        assert round not in self.rounds, f"round {round} is open already"
        assert zeros or self.work is not None, "FTAR sums gradients that were launched"
        grads = None if zeros or self.work is None else self.work.grads
        opened = RingBytes(self.pool, geometry, index, grads, self._add)
        self.rounds[round] = opened
        return opened

    def open_external(self, plan: Plan, geometry: Geometry, buffers: Sequence[Any] | None = None) -> Summing:
        """Open a round for an external all-reduce; ``buffers``: its memory for the sums."""
        assert plan.round not in self.rounds, f"round {plan.round} is open already"
        assert self.work is not None, "what is summed was launched"
        blocks = [b.numpy() if self._place.near else b for b in buffers] if buffers else self._take()
        self.rounds[plan.round] = SummedBytes(self.work.grads, blocks, geometry)
        grads = self.work.grads if self.work.replaceable else [self._place.tensor(b) for b in self._blocks]
        sums = buffers or [self._place.tensor(block) for block in blocks]
        # The device runs behind the host, so a backward pass may still read this memory's old content (!).
        begins, events = self._place.mark(), self.work.events
        return Summing(plan.round, plan.ring(), self._buckets, grads, sums, events=events, begins=begins)

    def finished(self, round: Round, index: int, done: Callable[[Bytes], object]) -> None:
        """Give finished chunk ``index`` of ``round`` to ``done``: at once, or after a device copy."""
        chunk = self.kept_sums[round][index] if round in self.kept_sums else self._chunk(round, index)
        if self._place.near:
            done(chunk)
            return

        changed = self._changed  # long past: the copy must not wait for the current computation (!)

        def fetch() -> None:
            data = self._place.fetch(chunk, changed)
            self._loop.call(lambda: done(data))

        self._beside(self._tapper, fetch)

    def _chunk(self, round: Round, index: int) -> Any:
        kept = self.rounds[round]
        assert not isinstance(kept, HeldBytes), "a member of the ring is tapped"
        return kept.finished(index)

    def keep_sums(self, round: Round, chunks: int) -> None:
        """Views of the sums alone, so that the round's gradients are freed as usual."""
        self.kept_sums[round] = [self._chunk(round, index) for index in range(chunks)]

    def hold(self, round: Round, geometry: Geometry, index: int) -> None:
        assert round not in self.rounds, f"round {round} is open already"
        self.rounds[round] = HeldBytes(self.pool, geometry, index)

    def drop(self, round: Round) -> bool:
        """Whether there was anything to drop."""
        return self.rounds.pop(round, None) is not None

    def measure(self, round: Round, done: Callable[[tuple[float, ...], bool], object]) -> None:
        """The squared norm of this rank's sums and, if it is not finite, whether this rank caused that."""
        kept, dtype, place = self.rounds[round], self._trainee.dtype, self._place

        def measured() -> Callable[[], object]:
            weighted = getattr(self._trainee, "square_norm", None)  # counts replicated parameters once
            norm = weighted(kept.sums) if weighted else place.norm(kept.sums, dtype)
            own = [] if isinstance(kept, HeldBytes) else kept.grads
            spoilt = not (math.isfinite(norm) or all(place.finite(grad, dtype) for grad in own))
            return lambda: done((norm,), spoilt)

        if place.near and sum(map(len, kept.sums)) <= SMALL:
            self._loop.soon(measured())
        else:
            self._norms.submit(lambda: self._loop.call(measured())).add_done_callback(self._look)

    def apply(self, plan: Plan, scalars: Sequence[float], done: Callable[[], object]) -> list[Any]:
        """The optimizer step from the sums of the plan's round; returns them."""
        sums = self.rounds.pop(plan.round).sums
        in_turn, copies = self._in_turn, self._unfinished()

        def free(view: int) -> None:
            for copy in copies:
                copy.free(view)

        def act() -> None:
            if copies and in_turn is not None:
                in_turn.apply_in_turn(sums, plan, scalars, free)
            else:
                self._trainee.apply(sums, plan, scalars)

        def changed() -> None:
            self.step, self.lineage = plan.base.step + 1, plan.lineage_after
            done()

        self._forget_work()
        after: tuple[Awaited, ...] = (*self._unsummed(), *(copies if in_turn is None else ()))
        self._change(act, changed, after)
        return sums

    def _change(self, act: Callable[[], None], changed: Callable[[], None], after: Sequence[Awaited]) -> None:
        """Have the training thread change the state; ``changed`` is then called on the loop."""

        def done() -> None:
            self._state_changed()
            self._loop.call(changed)

        self._worker.put(Order(act, done, tuple(after), changes_state=True))

    def _forget_work(self) -> None:
        """Drop the gradients of a base that this rank no longer has."""
        self.work, self._blocks, self._total, self.earlier_parts = None, [], None, []

    # -- states --------------------------------------------------------------------------------

    def reserve(self) -> None:
        """Before the rank registers: memory for a snapshot or a fetch, so that neither waits for pages."""
        _if_there_is_memory(lambda: self.pool.reserve(self.state_bytes))

    def freeze(self, lineage: Lineage) -> None:
        """Snapshot the state in the background; no part changes before it is copied."""
        if lineage not in self._frozen:
            copying = self._copying()
            copy = self._beside(self._copier, lambda: _if_there_is_memory(copying.make))
            self._frozen[lineage] = Frozen(copying, copy)

    def pause_serving(self, paused: bool) -> None:
        """Suspend or resume a donor's snapshots and range checksums (``bulk_pause.py``)."""
        if paused:
            self._serving.clear()
        else:
            self._serving.set()
        for frozen in self._frozen.values():
            # The copying thread works in order, and an update may need a later copy.
            frozen.copying.pause(paused and len(self._unfinished()) == 1)

    def _beside(self, thread: ThreadPoolExecutor, act: Callable[[], Any]) -> Future[Any]:
        """Run ``act`` on ``thread``, in order. An exception there fails the rank."""
        future = thread.submit(act)
        future.add_done_callback(self._look)
        return future

    def _look(self, future: Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is not None:
            self._loop.call(lambda: self._failed(error))

    def _copying(self) -> Copying:
        """A copy of the current state, which later state changes wait for."""
        order = () if self._in_turn is None else self._in_turn.turns()
        changed = self._changed
        copy = Copying(
            self.pool, self._trainee.state, order, lambda part, into: self._place.save(part, into, changed)
        )
        self._copies.append(copy)
        return copy

    def _unfinished(self) -> tuple[Copying, ...]:
        self._copies = [copy for copy in self._copies if not copy.over]
        return tuple(self._copies)

    def _unsummed(self) -> tuple[Future[Any], ...]:
        self._sums = [look for look in self._sums if not look.done()]
        return tuple(self._sums)

    def release(self, lineage: Lineage) -> None:
        """Drop a snapshot and cancel its copy, which would delay the next copy and the step."""
        frozen = self._frozen.pop(lineage, None)
        if frozen is not None:
            frozen.copying.give_up()

    def range_data(
        self, lineage: Lineage, index: int, done: Callable[[RangePart, memoryview | None], object]
    ) -> None:
        """Call ``done`` with range ``index`` of a snapshot and its ``RangePart`` once the copy is complete;
        with None if there was no memory for the copy."""
        frozen = self._frozen.get(lineage)
        if frozen is None:
            return

        def cut() -> None:
            copy = frozen.copy.result()
            if copy is None:
                self._loop.call(lambda: done((0, b""), None))
                return
            part = copy[bounds(self.state_bytes, self._ranges, index)]
            check = range_check(part, self._serving.wait)
            self._loop.call(lambda: done((self.state_bytes, check), part.data))

        self._beside(self._ranger, cut)

    def check_range(self, index: int, part: object, data: memoryview, done: Callable[[bool], object]) -> None:
        """Check range ``index`` against the ``RangePart`` that came with it."""
        where = bounds(self.state_bytes, self._ranges, index)

        def check() -> None:
            size, checksum = part if isinstance(part, list) and len(part) == 2 else (None, None)
            fits = (size, len(data)) == (self.state_bytes, where.stop - where.start)
            intact = fits and range_matches(np.frombuffer(data, np.uint8), checksum)
            self._loop.call(lambda: done(intact))

        self._beside(self._ranger, check)

    def stage(self, lineage: Lineage, index: int, data: memoryview) -> None:
        """Keep the range that has just arrived."""
        if lineage not in self._staged:
            self._staged[lineage] = Staged(self.state_bytes, self._ranges)
        self._staged[lineage].keep(index, data)

    def stage_whole(self, lineage: Lineage, state: Bytes) -> None:
        staged = self._staged[lineage] = Staged(self.state_bytes, self._ranges)
        staged.keep_all(state)

    def unstage(self, lineage: Lineage) -> None:
        self._staged.pop(lineage, None)

    def install(self, step: Step, lineage: Lineage, done: Callable[[], object]) -> None:
        """Make the staged state the state."""
        staged = self._staged.pop(lineage)
        assert staged.whole, "a state is installed when all of its ranges are staged"

        def act() -> None:
            staged.pour(self._trainee.state(), self._place.load)
            self._trainee.installed()

        def changed() -> None:
            self.step, self.lineage = step, lineage
            done()

        self._forget_work()
        after: tuple[Awaited, ...] = (*self._unsummed(), *self._unfinished())
        self._change(act, changed, after)

    def copied(self, done: Callable[[Bytes | None, str], object], why_not: str = "") -> None:
        """Copy the current state before it can change, and pass it to ``done`` on the copying thread. With
        ``why_not``, or without memory, ``done`` gets None and the reason, still in call order."""

        make = None if why_not else self._copying().make

        def copy() -> None:
            reason = why_not
            try:
                state = None if make is None else make()
            except MemoryError as error:
                state, reason = None, f"no memory for a copy of the state: {error}"
            done(state, reason)

        self._beside(self._copier, copy)

    def sum_up(self, done: Callable[[bytes, tuple[str, ...]], object]) -> None:
        """Checksums of the current state, and the names of its parts. The state does not change until they
        are complete; the round's vote needs them, so no update waits."""
        changed = self._changed  # wait for the last update, but not for later computation (!)

        def look() -> None:
            names, parts = zip(*compared_parts(self._trainee), strict=True)
            sums = checksums(self._place.fetch(part, changed) for part in parts)
            self._loop.call(lambda: done(sums, names))

        self._sums.append(self._checksums(look))

    # -- audit ---------------------------------------------------------------------------------

    def _state_changed(self) -> None:
        """Called on the thread that changed the state. An audit identifies it by a 64-bit digest."""
        self._changed = self._place.mark()
        if self._audit:
            digest = hashlib.blake2b(digest_size=8)
            for view in self._trainee.state():
                digest.update(self._place.fetch(view).data)
            self.digest = int.from_bytes(digest.digest(), "little")

    def in_lists(self, buffers: Sequence[Any]) -> list[list[float]]:
        """Gradients or sums as an audit records them."""
        for event in filter(None, self.work.events if self.work else ()):  # their streams may still write
            event.synchronize()
        return as_lists([self._place.fetch(block) for block in buffers], self._trainee.dtype)

    def threads(self) -> dict[str, Callable[[Callable[[], None]], object]]:
        """For each thread that uses the device, by name, how to queue a task for it."""
        return {
            "training": lambda task: self._worker.put(Order(task, lambda: None)),
            "copying": self._copier.submit,
            "transfer": self._ranger.submit,
            "norm": self._norms.submit,
            "tap": self._tapper.submit,
            "gradient check": self._checks,
            "checksum": self._checksums,
        }

    def resources(self) -> dict[str, int]:
        """Counts of what a rank may leak."""
        held = sum(kept.learned for kept in self.rounds.values())
        frozen, staged = len(self._frozen), len(self._staged)
        return {
            "buffers": len(self.rounds) - held + len(self.kept_sums),
            "held": held,
            "frozen": frozen,
            "staged": staged,
        }

    def close(self) -> None:
        self.pause_serving(False)
        self._worker.put(None)
        self._checks.close()
        self._checksums.close()
        for threads in (self._copier, self._ranger, self._norms, self._tapper):
            threads.shutdown(wait=False, cancel_futures=True)


def _if_there_is_memory(act: Callable[[], Any]) -> Any:
    """The result of ``act``, or None and a warning on MemoryError: a rank that lacks the memory to serve
    others keeps training."""
    try:
        return act()
    except MemoryError as error:
        say(f"no memory for a copy of the state, so nobody can fetch it here: {error}")
        return None
