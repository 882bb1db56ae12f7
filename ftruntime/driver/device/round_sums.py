"""Holds a rank's all-reduced gradients for each round, until the optimizer applies them or the round
fails."""

import math
import mmap
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from itertools import starmap
from typing import Any, Final

from ftruntime.driver.ring_bytes import ITEM, HeldBytes, RingBytes, adder
from ftruntime.driver.worker import Work
from ftruntime.ftar.device.cuda_driver import await_driver
from ftruntime.protocol._bucket_order import order_of
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Round
from ftruntime.protocol.plan import Plan
from ftruntime.seams import Summing
from ftruntime.system.memory import Bytes, Pool
from ftruntime.wire import Loop

from .external_round import ExternalRound
from .gradient_blocks import by_number, in_order
from .gradients import Gradients
from .rank_state import RankState
from .threads import DeviceThreads

SMALL_BYTES: Final = 64 << 10  # the norm of such sums takes less time than handing them to another thread
AHEAD_BYTES: Final = 4 << 20
TRIM_EVERY_STEPS: Final = 32


class RoundSums:
    """Manages each round's all-reduced gradients: allocates their buffers, computes their norm, and queues
    the optimizer step that applies them to ``state``.

    rounds:  the buffers of each round in progress
    kept:    the all-reduced chunks of rounds already applied, which a catcher may still need
    """

    def __init__(self, loop: Loop, state: RankState, gradients: Gradients, threads: DeviceThreads) -> None:
        self._loop = loop
        self._state = state
        self._memory = state.memory
        self._gradients = gradients
        self._threads = threads
        self._add = adder(state.trainee.dtype)
        self._norm = getattr(state.trainee, "square_norm", self._plain_norm)
        self.rounds: dict[Round, RingBytes | HeldBytes | ExternalRound] = {}
        self._orders: dict[Round, list[int]] = {}  # of the buckets in ``rounds``, unless they go by number
        self._prepared_norms: dict[Round, Future[Callable[[Sequence[Any]], float]]] = {}
        self.kept: dict[Round, list[Any]] = {}
        # A catch-up may hold a whole window of rounds, which is too much memory to pin.
        self._held_in = self._memory.pool if self._memory.on_cpu else Pool()
        self._measuring: Future[Any] | None = None

    def note_order(self, plan: Plan) -> None:
        """Note the order of the buckets in ``plan``, before its round is opened or held."""
        if plan.bucket_order:
            self._orders[plan.round] = order_of(plan, len(self._gradients.bucket_bytes))

    def sums_of(self, round: Round) -> Sequence[Any]:
        """Return the all-reduced buckets of ``round`` by their numbers."""
        sums = self.rounds[round].sums
        return by_number(sums, self._orders[round]) if round in self._orders else sums

    def open(self, round: Round, geometry: Geometry, index: int, zeros: bool) -> None:
        """Allocate a round's buffers for the built-in ring all-reduce, where this rank is member
        ``index``."""
        work = self._gradients.work
        assert round not in self.rounds, f"round {round} is open already"
        assert zeros or work is not None, "FTAR sums gradients that were launched"
        grads = None if zeros or work is None else in_order(work.grads, self._gradients.order)
        item = ITEM[self._state.trainee.dtype]
        self.rounds[round] = RingBytes(self._memory.pool, geometry, index, grads, self._add, item)

    def open_external(self, plan: Plan, geometry: Geometry, zeros: bool) -> tuple[Summing, ExternalRound]:
        """Prepare a round for an all-reduce back end such as NCCL. Return the request for the back end, and
        the object that will allocate the result buffers. With ``zeros``, this rank contributes only zeros."""
        memory = self._memory
        gradients = self._gradients
        assert plan.round not in self.rounds, f"round {plan.round} is open already"
        wanted = Summing(plan.round, plan.ring(), geometry.buckets, None, ())
        own: Sequence[Any] = ()
        scales = None
        if zeros:
            blocks = gradients.sums_for_zeros()
        else:
            assert gradients.work is not None and gradients.blocks is not None, "what is summed was launched"
            grads = gradients.blocks.tensors()
            wanted = wanted._replace(
                grads=grads, events=gradients.work.events, news=gradients.news, early=gradients.count_early
            )
            own = gradients.blocks.gradients()
            scales = gradients.work.scales
            blocks = gradients.blocks.sums
        held_in = self._threads.tap(self._host_blocks) if zeros and not memory.on_cpu else None
        reader = self._measuring
        if not (memory.on_cpu or gradients.in_place or blocks):
            # An update may still read the memory that the all-reduce's stream will give these sums. Another
            # thread records the event, because a CUDA call may block, and this one sends heartbeats.
            reader = self._threads.norm(self._mark)
        opened = ExternalRound(
            memory,
            geometry,
            own,
            scales=scales,
            held_in=held_in,
            reader=reader,
            in_place=gradients.in_place,
            narrow=gradients.narrow,
            order=self._orders.get(plan.round, ()),
            blocks=blocks,
        )
        self.rounds[plan.round] = opened
        return wanted, opened

    def _host_blocks(self) -> list[Bytes]:
        """Return host memory for a round's sums. Its pages are faulted in now, while the others compute,
        because the next round would wait for that during the copy."""
        blocks = [self._held_in.take(size) for size in self._gradients.bucket_bytes]
        for block in blocks:
            block[:: mmap.PAGESIZE] = 0
        return blocks

    def _mark(self) -> Any:
        await_driver()
        return self._memory.mark()

    def hold(self, round: Round, geometry: Geometry, index: int) -> None:
        """Allocate buffers for the all-reduced gradients that ring member ``index`` sends to this catcher."""
        assert round not in self.rounds, f"round {round} is open already"
        self.rounds[round] = HeldBytes(self._held_in, geometry, index)

    def drop(self, round: Round) -> bool:
        """Free the all-reduce buffers of ``round``, and return whether it had any."""
        self._orders.pop(round, None)
        self._prepared_norms.pop(round, None)
        return self.rounds.pop(round, None) is not None

    def finished(self, round: Round, index: int, done: Callable[[Bytes], object]) -> None:
        """Pass all-reduced chunk ``index`` of ``round`` to ``done``, after a copy to the host if on a GPU."""
        chunk = self.kept[round][index] if round in self.kept else self._chunk(round, index)
        if self._memory.on_cpu:
            done(chunk)
            return
        last_change = self._state.last_change  # the copy must not wait for the current computation (!)

        def fetch() -> None:
            data = self._memory.fetch(chunk, last_change)
            self._loop.call(lambda: done(data))

        self._threads.tap(fetch)

    def _chunk(self, round: Round, index: int) -> Any:
        opened = self.rounds[round]
        assert not isinstance(opened, HeldBytes), "a member of the ring is tapped"
        return opened.finished(index)

    def keep(self, round: Round, chunks: int) -> None:
        """Keep the all-reduced chunks of ``round`` for a catcher to read after the optimizer step. The rank's
        own gradients are freed as usual."""
        self.kept[round] = [self._chunk(round, index) for index in range(chunks)]

    def measure_ahead(self, round: Round, buckets: int) -> None:
        """Begin the norm with the ring's first ``buckets``, which are summed, during the backward pass."""
        opened = self.rounds.get(round)
        if isinstance(opened, RingBytes) and sum(map(len, opened.sums[:buckets])) > AHEAD_BYTES:
            self._threads.norm(lambda: opened.measure_ahead(buckets, self._state.trainee.dtype))

    def prepare_vote(self, work: Work) -> None:
        """Use the time in which a GPU still computes ``work``, all of whose buckets the host has queued."""
        opened = self.rounds.get(work.round)
        if self._memory.on_cpu or not isinstance(opened, ExternalRound):
            return
        if self._gradients.in_place:
            opened.complete()
            self._threads.gradient_check(partial(self._wake_after, work._ready_after[len(opened.grads) - 1]))
        elif opened.sums and (prepare := getattr(self._state.trainee, "_prepare_norm", None)):
            self._prepared_norms[work.round] = self._threads.norm(partial(prepare, self.sums_of(work.round)))

    def _wake_after(self, event: Any) -> None:
        """Wake ``SingleReplica``, which must not block in CUDA itself because its round can be given up."""
        event.synchronize()
        self._gradients.news.set()

    def measure(self, round: Round, done: Callable[[tuple[float, ...], bool], object]) -> None:
        """Compute the squared norm of the round's all-reduced gradients. ``done`` gets the norm, and whether
        this rank's own gradient contains an infinity or a NaN."""
        opened = self.rounds[round]
        sums = self.sums_of(round)
        prepared = self._prepared_norms.get(round)

        def measured() -> Callable[[], object]:
            with opened.measuring() if isinstance(opened, RingBytes) else nullcontext():
                norm = self._norm(sums) if prepared is None else prepared.result()(sums)
            own = [] if isinstance(opened, HeldBytes) else opened.grads
            are_finite = starmap(self._gradients.has_finite_values, enumerate(own))
            at_fault = not (math.isfinite(norm) or all(are_finite))
            return lambda: done((norm,), at_fault)

        if self._memory.on_cpu and sum(map(len, opened.sums)) <= SMALL_BYTES:
            self._loop.soon(measured())
        else:
            # The thread may lose its core when it wakes the loop, and must not hold the sums meanwhile (!).
            once = [measured]
            self._measuring = self._threads.norm(lambda: self._loop.call(once.pop()()))

    def _plain_norm(self, sums: Sequence[Any]) -> float:
        return self._memory.norm(sums, self._state.trainee.dtype)

    def apply(self, plan: Plan, scalars: Sequence[float], done: Callable[[], object]) -> None:
        """Queue the optimizer step with the round's all-reduced gradients, and forget the round."""
        self._state.apply(self.sums_of(plan.round), plan, scalars, done)
        self.drop(plan.round)
        if plan.base.step % TRIM_EVERY_STEPS == 0:
            for pool in {self._memory.pool, self._held_in}:
                self._threads.transfer(pool.trim)

    def resources(self) -> dict[str, int]:
        """Count the rounds that hold memory, so that the checker can find leaks."""
        held = sum(opened.learned for opened in self.rounds.values())
        return {"buffers": len(self.rounds) - held + len(self.kept), "held": held}
