"""Has the training thread compute gradients, and reports their buckets in order on the control thread."""

import threading
import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, Final, NamedTuple

from ftruntime.driver.compute_memory import SharesLoopMemory, wait_for
from ftruntime.driver.ring_bytes import as_floats
from ftruntime.driver.worker import Order, Purpose, Work
from ftruntime.ftar.device.cuda_driver import await_driver
from ftruntime.protocol._bucket_order import order_of
from ftruntime.protocol.effects import Try
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.proof import Result
from ftruntime.protocol.task import Attest, Task
from ftruntime.seams import Ranges
from ftruntime.wire import Loop

from .accumulation import Accumulation
from .duplication import Duplication
from .gradient_blocks import BucketViews, GradientBlocks, reserve_sums, sum_blocks_of, weighted
from .rank_state import RankState
from .recomputation import Recomputation
from .sum_blocks import SumBlocks
from .threads import DeviceThreads

RELEASE_S: Final = 10.0  # for a withdrawn round to end; a store that is down can delay that


class GradientCallbacks(NamedTuple):
    """The callbacks by which one computation of gradients reports its progress, on the control thread.

    ready:    gets the places, in the plan's order, of the buckets that have just become ready
    timed:    gets the time at which the last bucket was finished; None if the work is not timed
    differs:  gets a bucket whose two results differ. Passing this callback makes the computation run twice
    attest:   gets a fingerprint of the computation, if one was requested to check that a catcher agrees
    withdrawn: gets the work whose reported buckets were wrong. Passing it allows ``Work.withdraw``
    """

    ready: Callable[[Work, range], object]
    timed: Callable[[Work, float], object] | None = None
    differs: Callable[[int], object] | None = None
    attest: Callable[[Result], object] = lambda result: None
    withdrawn: Callable[[Work], object] | None = None


class Gradients:
    """Holds the gradients that this rank computes from ``state``, in buckets of ``bucket_bytes``.

    check_finite:  whether each bucket is checked for infinities and NaNs before it is reported
    scaled:        whether the training loop may leave buckets unscaled (``Work.scales``). The all-reduce must
                   then look a bucket up only once it is ready, and be able to sum it in place
    audit:         whether the journal reads the gradients of each work
    sums_in:       the memory of the reduced gradients if they are ``SumBlocks``, and not ``in_place``

    ``in_place`` is set by a trainee of that attribute, in a job of one replica. The gradients then serve as
    their own sums. All buckets have the same scale, which the trainee applies itself.
    """

    def __init__(
        self,
        loop: Loop,
        state: RankState,
        threads: DeviceThreads,
        bucket_bytes: tuple[int, ...],
        *,
        check_finite: bool,
        scaled: bool,
        audit: bool,
        sums_in: SharesLoopMemory | None = None,
    ) -> None:
        self._loop = loop
        self._state = state
        self._memory = state.memory
        self._threads = threads
        self._check_finite = check_finite
        self._scaled = scaled
        self._audit = audit
        self.in_place: bool = getattr(state.trainee, "in_place", False)
        self.narrow: frozenset[int] = getattr(state.trainee, "_narrow_buckets", frozenset())
        self._sums_in = None if self.in_place else sums_in
        self.bucket_bytes = bucket_bytes
        self.work: Work | None = None
        self.launched: Ranges = ()  # all samples in the gradients, also those of earlier parts
        self.earlier_parts: list[Work] = []  # parts that ``work`` adds to, and that the journal lacks
        self.blocks: GradientBlocks | None = None  # the gradients of ``work``
        self.order = list(range(len(bucket_bytes)))  # in which the latest plan sums the buckets
        self.reported = 0  # the number of leading buckets in that order that are ready
        self.news = threading.Event()  # see ``Summing.news``
        self._accumulation: Accumulation | None = None
        self._is_given_up = False  # whether ``work`` is forgotten when it is computed
        self._abandoned: Callable[[], Work | None] = lambda: None  # weakly, a forgotten pass that may run on
        self._events: dict[int, Any] = {}  # the device's event for each bucket that is ready
        self._wait_times_s: list[float] = []  # when each wait of ``work`` began and ended
        state.before_each_change(self._forget_work)

    def launch(self, plan: Plan, task: Task, reuse: bool, kept: int, callbacks: GradientCallbacks) -> bool:
        """Start computing the gradients of ``task``, and return False.

        If ``reuse`` is set and the last launch had the same state and samples, start nothing and return True.
        The gradients of that launch then serve this round, even if they are not finished yet.

        kept:  how many of the task's first sample ranges the last launch has covered. Only the other ranges
               are computed, and their gradients are added to the earlier ones
        """
        work = self.work
        lineage = self._state.lineage
        if self._is_given_up:
            reuse, kept, self._is_given_up = False, 0, False
        earlier_order, self.order = self.order, order_of(plan, len(self.bucket_bytes))
        if reuse and work is not None and (work.base, self.launched) == (lineage, task.ranges):
            work.round = plan.round
            if self.order != earlier_order:  # the failed all-reduce keeps the old list of events
                work.events = self._events_from(0)
                self.reported = len(work.events)
            return True
        if kept:
            assert work is not None and (work.base, self.launched) == (lineage, task.ranges[:kept])
            self.earlier_parts += [] if self.computed else [work]
        else:
            self._forget_work()
        self.launched = task.ranges
        ranges = task.ranges[kept:]
        buckets: set[int] = set()
        finished = partial(self._bucket_finished, callbacks, buckets)
        dtype = self._state.trainee.dtype
        self._accumulation = Accumulation(self._memory, dtype, finished, self._accumulation, self.narrow)
        if kept and not self._memory.on_cpu:
            self._state.worker.put(Order(self._accumulation.move_earlier_to_host, lambda: None))
        self.blocks = self._new_blocks()
        report = self._accumulation.__call__
        if (differs := callbacks.differs) is not None:
            passes = Duplication(
                self._memory, self._accumulation, lambda bucket: self._loop.call(lambda: differs(bucket))
            )
            self._state.worker.put(self._discarded(Purpose.FIRST_PASS, plan, ranges, passes.first))
            report = passes.second
        self.work = Work(lineage, self._state.step, ranges, plan.round, self.blocks.gradients(), report)
        self.work.purpose, self.work.plan = Purpose.STEP, plan
        self.work.scales = {} if self._scaled else None
        self.work.lent = not (self._memory.on_cpu or self._audit)
        if callbacks.withdrawn is not None and differs is None and not kept:
            # Weakly, since a cycle would keep the gradients' memory until the next garbage collection.
            self.work.withdraw = partial(
                self._withdraw, weakref.ref(self.work), self._accumulation, buckets, callbacks.withdrawn
            )
            self.work._release = partial(self.work.withdraw, frees=True)
        self._wait_times_s = []
        if self._memory.on_cpu or callbacks.timed is not None:
            self.work.note_wait = partial(self._note_time, self._wait_times_s)
        if task.attest is not Attest.NOTHING:
            self.work.attest = partial(self._attest, callbacks.attest)
            self.work.attests_early = task.attest is Attest.MICROBATCH
            self.work.attests_state = task.attest is Attest.STEP
        self._events = {}
        self.reported = 0
        self._state.worker.put(self.work)
        return False

    def _new_blocks(self) -> GradientBlocks:
        return GradientBlocks(self._memory, self.bucket_bytes, self.narrow, self._sums_in)

    def sums_for_zeros(self) -> SumBlocks | None:
        """Return the ``SumBlocks``, if any, for a round to which this rank adds only zeros. A pass that still
        runs, or gradients that it still keeps, lend theirs, because a second set may not fit."""
        if self._sums_in is None:
            return None
        running = self._abandoned()
        sums = (running and sum_blocks_of(running.grads)) or (self.blocks or self._new_blocks()).sums
        if sums is not None:
            sums.is_free.set()  # a pass that frees its buckets must not wait for that round
        return sums

    def _note_time(self, times_s: list[float]) -> None:
        """Append the time at which the device has done what the training thread has queued."""
        event = self._memory.mark()

        def note() -> None:
            wait_for(event)
            times_s.append(time.monotonic())

        if event is None:
            note()
        else:
            self._threads.gradient_check(note)

    def end_wait(self) -> float | None:
        """Return the seconds for which the present work has waited for its all-reduce, if they are known."""
        times_s, self._wait_times_s = [*self._wait_times_s, time.monotonic()], []
        return None if len(times_s) % 2 else sum(times_s[1::2]) - sum(times_s[::2])

    def _withdraw(
        self,
        reference: weakref.ref[Work],
        accumulation: Accumulation,
        finished: set[int],
        withdrawn: Callable[[Work], object],
        frees: bool = False,
    ) -> None:
        """Take back the buckets that a work has reported. The training thread calls this. If it ``frees``
        them, it waits until the failed round has let go of their memory."""
        work = reference()
        assert work is not None and len(finished) < len(work.grads), "the round cannot have committed (!)"
        finished.clear()
        accumulation.forget()
        work._ready_after.clear()
        work._drop_views()
        are_free = _free_events(work.grads) if frees else []
        # The ring sends from the buckets, with checksums. A GPU sends copies, and has no room for new ones.
        blocks = None
        if self._memory.on_cpu or frees:
            blocks = self._new_blocks()
            work.grads = blocks.gradients()

        def begin_again() -> None:
            if work is self.work:
                self.blocks = blocks or self.blocks
                self._events = {}
                self.reported = 0
                work.events = []  # a running all-reduce keeps the old list, and so never finishes (!)
                withdrawn(work)

        def after_reports() -> None:
            work.not_finite.clear()
            self._loop.call(begin_again)

        if self._check_finite:
            self._threads.gradient_check(after_reports)
        else:
            after_reports()
        until_s = time.monotonic() + RELEASE_S
        for is_free in are_free:
            is_free.wait(until_s - time.monotonic())

    def recompute(self, plan: Plan, ranges: Ranges, done: Callable[[bytes], object]) -> None:
        """Queue an extra gradient computation for the samples ``ranges``, and pass ``done`` its checksums."""
        ready = Recomputation(
            self._memory, self._threads.checksum, lambda sums: self._loop.call(lambda: done(sums))
        )
        self._state.worker.put(self._discarded(Purpose.RECOMPUTATION, plan, ranges, ready))

    def prove(self, trial: Try, done: Callable[[Result], object]) -> None:
        """Compute the gradients of ``trial`` outside any round, to test whether this replica computes as the
        others do. ``done`` gets a fingerprint to compare with theirs, and the gradients are discarded."""
        # The warm-up has shown no room for kept gradients beside a pass. All ranks give them up at this
        # point of their orders, so that all compute them again for a retry.
        if self._sums_in is not None and self.work is not None:
            self._is_given_up = True
            if self.computed:
                self._forget_work()
        work = self._discarded(Purpose.ADMISSION, None, trial.ranges, lambda work, bucket, event: None)
        work.attest = partial(self._attest, done)
        work.attests_state = trial.with_state
        work.attests_early = trial.early
        work.lent = True
        self._state.worker.put(work)

    def _attest(self, done: Callable[[Result], object], result: Result) -> None:
        self._loop.call(lambda: done(result))

    def _discarded(
        self, purpose: Purpose, plan: Plan | None, ranges: Ranges, ready: Callable[[Work, int, Any], object]
    ) -> Work:
        grads = GradientBlocks(self._memory, self.bucket_bytes, self.narrow).gradients()
        work = Work(self._state.lineage, self._state.step, ranges, plan.round if plan else 0, grads, ready)
        work.purpose, work.plan = purpose, plan
        work.scales = {} if self._scaled else None
        return work

    def _bucket_finished(
        self, callbacks: GradientCallbacks, finished: set[int], work: Work, bucket: int, event: Any
    ) -> None:
        """Pass a bucket from the training thread to the control thread. Its gradient is complete after the
        device's ``event``."""
        event = reserve_sums(work.grads, bucket, event)

        def report_time(timed: Callable[[Work, float], object]) -> None:
            wait_for(event)
            finished_s = time.monotonic()
            if event is not None:  # this reads events, which could block the control thread
                await_driver()
                waited_s = work.waited_s()
                work.waited_s = lambda: waited_s
            self._loop.call(lambda: timed(work, finished_s))

        def report_bucket() -> None:
            self._loop.call(lambda: self._report_in_order(callbacks, work, bucket, event))

        def check_and_report_bucket() -> None:
            wait_for(event)
            if not self.has_finite_values(bucket, work.grads[bucket]):
                work.not_finite.add(bucket)
            report_bucket()

        finished.add(bucket)
        if callbacks.timed is not None and len(finished) == len(work.grads):
            if event is None:
                report_time(callbacks.timed)
            else:
                self._threads.gradient_check(partial(report_time, callbacks.timed))
        if self._check_finite:
            self._threads.gradient_check(check_and_report_bucket)
        else:
            report_bucket()

    def _report_in_order(self, callbacks: GradientCallbacks, work: Work, bucket: int, event: Any) -> None:
        """Report the ready ``bucket`` once all earlier ones are ready: the protocol needs them in order."""
        if work is not self.work or bucket in self._events:
            return
        self._events[bucket] = event
        first = self.reported
        if events := self._events_from(first):
            self.reported += len(events)
            callbacks.ready(work, range(first, self.reported))
            # An external all-reduce sends a bucket as soon as it is listed here, so the journal comes first.
            work.events += events
            self.news.set()
            if self._is_given_up and self.computed:
                self._forget_work()

    def _events_from(self, place: int) -> list[Any]:
        """Return the events of the buckets from ``place`` in the order, up to the first that is not ready."""
        return [self._events[bucket] for bucket in takewhile(self._events.__contains__, self.order[place:])]

    def count_early(self) -> int:
        """Return ``Summing.early`` for the present work. Any thread may call it."""
        work = self.work
        return 0 if work is None else len(list(takewhile(work._early.__contains__, self.order)))

    @property
    def finished_order(self) -> tuple[int, ...]:
        """The ready buckets in the order in which the training thread has finished them."""
        return tuple(self._events)

    def _dtype_of(self, bucket: int, block: Any) -> str:
        """Return the type in ``block``, which has the gradients or the sums of ``bucket``."""
        is_narrow = bucket in self.narrow and len(block) < self.bucket_bytes[bucket]
        return "bfloat16" if is_narrow else self._state.trainee.dtype

    def has_finite_values(self, bucket: int, block: Any) -> bool:
        return self._memory.finite(block, self._dtype_of(bucket, block))

    def is_finite(self, bucket: int) -> bool:
        """Return False if a check found an infinity or a NaN in this bucket of the current work."""
        return self.work is None or bucket not in self.work.not_finite

    @property
    def computed(self) -> bool:
        """Whether all gradient buckets of the most recently launched computation are ready."""
        return self.work is not None and self.reported == len(self.bucket_bytes)

    def work_as_lists(self, work: Work) -> list[list[float]]:
        """Return the weighted gradients of ``work`` as lists of numbers, for an audit's journal."""
        return self.as_lists(weighted(work.grads, None if self.in_place else work.scales, None, self.narrow))

    def as_lists(self, blocks: Sequence[Any]) -> list[list[float]]:
        """Return gradients or sums as lists of numbers, for an audit's journal."""
        wait_for(*(self._events.values() if self.work else ()))  # their streams may still write
        fetched = enumerate(map(self._memory.fetch, blocks))
        return [as_floats(block, self._dtype_of(bucket, block)).tolist() for bucket, block in fetched]

    def _forget_work(self) -> None:
        if self.work is not None and not self.computed:  # so no update reads its sums (!)
            self._abandoned = weakref.ref(self.work)
        self._wait_times_s = []
        self.work = None
        self.blocks = None
        self.earlier_parts = []
        self._accumulation = None


def _free_events(grads: Sequence[Any]) -> list[threading.Event]:
    """Return the events that say when the memory of ``grads`` and of their sums is free."""
    if not isinstance(grads, BucketViews):
        return []
    return list(filter(None, [grads.is_free, grads.sums.is_free if grads.sums else None]))
