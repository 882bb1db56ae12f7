"""Invariant 14, shrinking: a replica that runs on fewer GPUs (is *shrunk*) gets as many samples as suit its
speed, and restarts with more GPUs (*grows*) without failing a round.

The invariant applies only to logs with a shrunk replica. That replica's layout is read from the log, not from
its record in the store.

- With an elastic batch, a shrunk contributor gets as many full microbatches as it can compute in a usual
  step, and at least one. The others get ``samples_per_step``. The invariant ``gradient`` checks that the
  divisor and the learning rate match the samples.
- With an elastic batch, no stream falls further behind than it may with equal shares. This is checked only in
  fidelity ``fingerprint``, since real streams may end.
- With a constant batch, moving a microbatch from a shrunk contributor to another would not get it done
  sooner. This is checked in the first attempt at a step. It is not checked if the split also uses measured
  slowdowns, which the log lacks.
- A life exits to grow only after a plan with at least ``min_replicas`` contributors has left it out.
- Once a life is told to grow, that plan comes within ``calm_bound_s``. This is checked if enough other
  replicas train, and no fault affects the life or the store.
"""

import math

from .entries import Entry, Member
from .invariant import Invariant
from .rounds import Book
from .world import HeadView, World

ROUNDING = 1e-9


class Shrinking(Invariant):
    name = "shrinking"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._released: set[Member] = set()  # growing lives that a plan did without, since they last trained
        self._told_at: dict[Member, float] = {}

    def on_head(self, e: Entry, head: HeadView) -> None:
        if not self.world.shrunk:
            return
        if head.committed and head.done is not None:
            self._released.difference_update(head.done.contributors)
        book = head.opens
        if book is None or book.kind != "train":
            return
        self._release(book)
        self._kept_waiting(e, book)
        if self.world.config.batch == "elastic":
            self._elastic_shares(e, book)
            self._stream_lag(e, book)
        elif head.committed:
            self._constant_shares(e, book)

    def _elastic_shares(self, e: Entry, book: Book) -> None:
        self.checked += 1
        usual = self.world.config.samples_per_step
        for member, samples in book.shares().items():
            wanted, layout = usual, self.world.shrunk.get(member)
            if layout is not None:
                passes = math.floor(usual * layout.speed / layout.microbatch + ROUNDING)
                wanted = min(usual, max(1, passes) * layout.microbatch)
            if samples != wanted:
                self._wrong_share(e, book, member, f"{samples} samples, not {wanted}")

    def _stream_lag(self, e: Entry, book: Book) -> None:
        config, after = self.world.config, list(book.base_ledger)
        if any(cursor >= end for cursor, end in zip(after, config.stream_ends, strict=False)):
            return  # a stream that has ended is left behind on purpose
        for stream, _, count in book.in_order():
            after[stream] += count
        lag, bound = max(after) - min(after), config.max_stream_lag + config.samples_per_step
        if config.fidelity == "fingerprint" and max(book.base_ledger) - min(book.base_ledger) <= bound < lag:
            self.fail(
                f"round {book.round} lets a stream lag by {lag}, more than {bound}", e, round=book.round
            )

    def _constant_shares(self, e: Entry, book: Book) -> None:
        shares, world = book.shares(), self.world
        for member, samples in shares.items():
            layout = world.shrunk.get(member)
            if layout is None or layout.eased:
                continue
            self.checked += 1
            soonest = min((count + layout.microbatch) / world.speed(other) for other, count in shares.items())
            if samples > layout.microbatch and samples / layout.speed > soonest * (1 + ROUNDING):
                self._wrong_share(e, book, member, f"{samples} samples, which delays the step")

    def _wrong_share(self, e: Entry, book: Book, member: Member, share: str) -> None:
        who = f"{member[0]}.{member[1]} (speed {self.world.speed(member):.3g})"
        self.fail(f"round {book.round} gives {who} {share}", e, round=book.round, members=(member,))

    def _release(self, book: Book | None) -> None:
        if book is not None and len(book.contributors) >= self.world.config.min_replicas:
            named = {*book.contributors, *((catcher[0], catcher[1]) for catcher in book.catchers)}
            self._released |= (self.world.lives.keys() & self.world.growing) - named

    def _kept_waiting(self, e: Entry, book: Book) -> None:
        world, bound = self.world, self.world.config.calm_bound_s
        if bound is None or len(book.contributors) <= world.config.min_replicas:
            return
        for member in sorted(world.growing.intersection(book.contributors)):
            waited = e[1] - self._told_at[member]
            if waited > bound and world.faults.clean_since(member[0], self._told_at[member]):
                message = f"{member[0]}.{member[1]} was told to grow {waited:.0f} s ago, and is still planned"
                self.fail(message, e, round=book.round, members=(member,))

    def on_grows(self, e: Entry) -> None:
        self._told_at[e[2], e[3]] = e[1]
        self._release(self.world.open)

    def on_exit(self, e: Entry) -> None:
        member, world = (e[2], e[3]), self.world
        if member not in world.growing or not e[5] or world.explains_exit(world.gone[member]):
            return
        self.checked += 1
        if member not in self._released:
            message = f"{e[2]}.{e[3]} exits to grow before a round was planned without it"
            self.fail(message, e)
        self._released.discard(member)
