"""Invariant 5, exactly once: along the surviving chain every sample was trained in one step only.

Judged by what the devices computed, not by what the ledger claims:

- Before a commit, every rank of every contributor must have computed (or reused) the round's gradients
  once, on exactly the ranges that the plan gave it. Only then do these ranges count as trained.
- In a real job, the samples that the ranks' feeds handed out must add up to those ranges (``fed.py``).
- In an audited job, the count of samples that is summed with the gradients must equal the number fed.
- The checker recomputes each stream's cursor from these ranges, along the chain. A range must begin at the
  cursor, neither before it (trained twice) nor after it (skipped). The next plan's ledger must equal the
  recomputed cursors or, after a rollback, the ledger of the rollback's target.
- The one exception is what an operator has told the job to skip. A cursor passes exactly those samples
  without training them, and no plan contains one of them.
- Ranks that read the same list of ranges get the same tokens, at any position and in any round.
- In an audited real job, all processes find the same content in the samples that they probe. Otherwise one
  number names different samples, and some are trained twice and others never.
- In such a job, the shards of iterable data have no samples in common (``overlap.py``).
- Gradients are reused only by the rank that computed them, on the same state and ranges, unchanged.
  With a constant batch the rank may add to them. The kept and added ranges together must match the plan.
"""

import math

from .chain import CHAIN_WINDOW
from .entries import Entry, same
from .fed import RankSamples, counted, mismatch
from .invariant import Invariant
from .lives import Life
from .overlap import Overlap
from .readable import span
from .rounds import Book
from .world import HeadView, World

READ_WINDOW = 16_384  # rows of ranges whose digest is remembered
PINNED = 64  # recorded checkpoints whose ledger is remembered


class ExactlyOnce(Invariant):
    name = "exactly_once"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        root = world.config.origin_ledger or [0] * world.config.streams
        self._ledgers: dict[str, list[int]] = {}
        self._pinned: dict[str, list[int]] = {world.config.lineage_root: root}
        self.overlap = Overlap()
        self._seen = world.evidence
        self._read: dict[str, int] = {}
        self._probed: dict[str, tuple[str, str]] = {}  # by sample: its digest, and its first reader

    # -- what devices did --------------------------------------------------------------------

    def on_audit(self, e: Entry) -> None:
        rank = f"{e[2]}.{e[3]} rank {e[4]}"
        self.checked += 1
        differing = [
            n for n, digest in e[5].items() if self._probed.setdefault(n, (digest, rank))[0] != digest
        ]
        if differing:
            self.fail(
                f"{rank} and {self._probed[differing[0]][1]} read different content as {differing[0]} "
                f"({len(differing)} of {len(e[5])} probes differ), so samples are repeated and others are "
                "left out: give every process the same data in one order, such as a sorted list of files",
                e,
            )

    def on_samples(self, e: Entry) -> None:
        self.checked += 1
        self.overlap.add(e)

    def finish(self) -> None:
        if self.overlap.is_proven:
            self.fail(
                f"{self.overlap.between} samples were trained twice in one epoch, as in "
                f"{self.overlap.example}: let Sharded's function give each shard samples of its own"
            )

    def on_fed(self, e: Entry, life: Life) -> None:
        life.fed[e[4]] = RankSamples(*e[5:])

    def on_tally(self, e: Entry, life: Life) -> None:
        if (fed := life.fed.get(e[4])) is not None:
            life.fed[e[4]] = fed._replace(count_at=(e[5], e[6]), counted=e[7])

    def on_applied(self, e: Entry, life: Life, book: Book | None) -> None:
        """Check the count of samples in a round's sum, once. Other invariants compare the ranks' sums."""
        loaders = self.world.config.loaders
        if book is None or book.tally is None or not e[6] or (loaders is not None and e[4] not in loaders):
            return
        (bucket, element, fed), book.tally = book.tally, None
        summed = e[9][bucket][element]
        self._seen.counted_steps += 1
        if not math.isclose(summed, fed, rel_tol=1e-6):  # it is a float32
            message = f"step {book.base_step}: replica {e[2]}, rank {e[4]} applied a sum that holds "
            self.fail(f"{message}{summed:,.0f} samples, where {fed:,} were loaded", e)

    def on_computed(self, e: Entry, life: Life, book: Book | None) -> None:
        ranges = e[8]
        fed, kept = life.fed.pop(e[4], None), life.retained_fed.pop(e[4], None)
        unstored_base = life.retained_base.pop(e[4], None)
        if book is None:
            if self.world.lost.is_unstored(e[5]):
                life.retained_base[e[4]], life.retained_grads[e[4]] = e[6], e[10]
            return
        if self.world.config.batch == "constant" and book.adds_to_kept(life.key, ranges):
            old = life.retained_book[e[4]]
            if unstored_base == book.base_lineage:
                planned = book.ranges[book.index[life.key]]
                ranges, fed = planned[: len(planned) - len(ranges)] + ranges, None
            elif old is not None and old.base_lineage == book.base_lineage:
                ranges = old.ranges[old.index[life.key]] + ranges
                fed = fed and kept and fed.after(kept)
        if fed is not None:
            life.retained_fed[e[4]] = fed
        i = self._take(e, life, book, ranges)
        if i is None:
            return
        first = book.corpus[i]
        if first is None:
            book.corpus[i] = first = self._tokens(e[8], e[9])
        if first != e[9]:
            self.fail(f"{life} rank {e[4]} read other tokens for {span(e[8])} than were read before", e)
        life.retained_book[e[4]] = book
        life.retained_grads[e[4]] = e[10]

    def on_reused(self, e: Entry, life: Life, book: Book | None) -> None:
        if book is None or (i := self._take(e, life, book, e[6])) is None:
            return
        if life.retained_base.pop(e[4], None) == book.base_lineage:
            life.retained_book[e[4]] = book
        old = life.retained_book[e[4]]
        if old is None or old.base_lineage != book.base_lineage or old.ranges[old.index[life.key]] != e[6]:
            self.fail(f"{life} rank {e[4]} reuses gradients that it has not computed on this base", e)
        elif not same(life.retained_grads[e[4]], e[7]):
            self.fail(f"{life} rank {e[4]} reuses gradients that have changed since", e)
        elif book.corpus[i] is None:
            book.corpus[i] = old.corpus[old.index[life.key]]

    def _take(self, e: Entry, life: Life, book: Book, ranges: list[list[int]]) -> int | None:
        """Check a rank's sample ``ranges`` against the plan, and record that it has computed the round.
        Return its replica's index among the contributors, or None if the rank departs from the plan."""
        self.checked += 1
        i = book.index.get(life.key)
        if i is None:
            self.fail(f"{life} rank {e[4]} trains in round {book.round} but is no contributor of it", e)
            return None
        if ranges != book.ranges[i]:
            planned = span(book.ranges[i])
            self.fail(f"{life} rank {e[4]} trains {span(ranges)}; its plan says {planned}", e)
            return None
        if book.done is not None:
            if book.done[i][e[4]]:
                self.fail(f"{life} rank {e[4]} trains round {book.round} twice", e)
            else:
                book.done[i][e[4]] = 1
                book.missing[i] -= 1
                if e[4] in life.retained_fed:
                    book.fed.setdefault(life.key, {})[e[4]] = life.retained_fed[e[4]]
        return i

    def _tokens(self, ranges: list[list[int]], digest: int) -> int:
        """Return the digest of the tokens that were first read for ``ranges``, which later reads must match.

        On the first read, remember and return ``digest``. At most ``READ_WINDOW`` digests are kept.
        """
        key = str(ranges)
        if key not in self._read and len(self._read) >= READ_WINDOW:
            del self._read[next(iter(self._read))]
        return self._read.setdefault(key, digest)

    # -- what the chain makes of it -------------------------------------------------------------

    def on_head(self, e: Entry, head: HeadView) -> None:
        if head.committed and head.done is not None:
            self._commit(e, head, head.done)
        if head.opens is None:
            return
        self.checked += 1
        known = self._ledger_of(head.end[1])
        if known is None:
            self._remember(head.end[1], head.opens.base_ledger)  # older than the window: take its word
        elif known != head.opens.base_ledger:
            differ = [
                s for s, (a, b) in enumerate(zip(known, head.opens.base_ledger, strict=False)) if a != b
            ]
            message = f"the plan of round {head.round} has another ledger than was trained: streams {differ}"
            self.fail(message, e, round=head.round)
        self._planned(e, head.opens)

    def _planned(self, e: Entry, book: Book) -> None:
        """Check that a plan's ranges continue its ledger, without overlaps, gaps or samples to be skipped."""
        cursors = dict(enumerate(book.base_ledger))
        for stream, start, count in book.in_order():
            if stream in cursors:
                cursors[stream] = book.next_sample(stream, cursors[stream])
            if any(s == stream and at < start + count and start < at + n for s, at, n in book.skips):
                message = f"round {book.round} plans {span([[stream, start, count]])}, which is to be skipped"
                self.fail(message, e, round=book.round)
            if cursors.get(stream) != start or count < 1:
                planned = span([[stream, start, count]])
                message = f"round {book.round} plans {planned}; its ledger says {cursors.get(stream)}"
                self.fail(message, e, round=book.round)
            else:
                cursors[stream] = start + count

    def _check_fed(self, e: Entry, book: Book) -> None:
        for member, fed in book.fed.items():
            self.checked += len(fed)
            is_complete = len(fed) == self.world.config.ranks_per_replica
            self._seen.is_stream |= any(each.is_stream for each in fed.values())
            if (loaders := self.world.config.loaders) is not None:
                shares = {fed[position].part: fed[position].runs for position in loaders if position in fed}
                self._seen.fed_samples += sum(count for runs in shares.values() for _, _, count in runs)
            elif is_complete and not self._seen.is_stream:
                self._seen.fed_samples += book.shares()[member]
            if wrong := mismatch(fed, book.ranges[book.index[member]], is_complete):
                message = f"in round {book.round} at {member[0]}.{member[1]}, {wrong}"
                self.fail(message, e, round=book.round, members=(member,))

    def _tally(self, book: Book) -> tuple[int, int, int] | None:
        """Return where a round's samples are counted and how many were fed, if all ranks have logged that."""
        ranks = self.world.config.ranks_per_replica
        loaders = self.world.config.loaders or range(ranks)
        total = 0
        for member in book.contributors:
            if (count := counted(book.fed.get(member, {}), loaders, ranks)) is None:
                return None
            total += count
        place = book.fed[book.contributors[0]][loaders[0]].count_at if book.contributors else None
        return place and (*place, total)

    def _commit(self, e: Entry, head: HeadView, book: Book) -> None:
        self._check_fed(e, book)
        book.tally = self._tally(book)
        shares = book.shares()
        for i, missing in enumerate(book.missing):
            self.checked += 1
            if missing and (lost := self._lost_ranks(book, i)):
                missing -= lost
            else:
                self._seen.samples += shares.get(book.contributors[i], 0)
            if missing:
                r, k = book.contributors[i]
                message = (
                    f"round {book.round} is committed, but {missing} ranks of {r}.{k} have not trained it"
                )
                self.fail(message, e, round=book.round, members=((r, k),))
        cursors = list(self._ledger_of(book.base_lineage) or book.base_ledger)
        for stream, start, count in book.in_order():
            self.checked += 1
            exists = 0 <= stream < len(cursors)
            if not exists or count < 1 or book.next_sample(stream, cursors[stream]) != start:
                at = cursors[stream] if exists else "no such stream"
                what = f"round {book.round} trains {span([[stream, start, count]])}; trained so far: {at}"
                self.fail(what, e, round=book.round, members=tuple(book.contributors))
            if exists:
                cursors[stream] = start + count
        self._remember(head.end[1], cursors)

    def _lost_ranks(self, book: Book, i: int) -> int:
        excuses = self.world.lost.excuses
        return sum(excuses(book.contributors[i], position, book.round) for position in self.world.positions)

    def _ledger_of(self, lineage: str) -> list[int] | None:
        return self._ledgers.get(lineage) or self._pinned.get(lineage)

    def _remember(self, lineage: str, cursors: list[int]) -> None:
        self._ledgers[lineage] = cursors
        if len(self._ledgers) > CHAIN_WINDOW:
            del self._ledgers[next(iter(self._ledgers))]

    def on_checkpoint(self, e: Entry) -> None:
        if (cursors := self._ledgers.get(e[4])) is not None:
            self._pinned[e[4]] = cursors
            if len(self._pinned) > PINNED:
                del self._pinned[list(self._pinned)[1]]  # the oldest after the root
