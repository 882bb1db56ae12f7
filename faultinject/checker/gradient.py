"""Invariant 6, gradient: each committed update is the sum of the gradients of exactly the plan's
contributors, divided by exactly the plan's divisor.

The checker adds up the logged gradients of each position. When the first replica applies a round, the checker
recomputes and compares the gradient sum, the stand-in for its norm, and the new state. The other replicas
must log the same values. The plan's numbers are checked against the configuration.

If tensors are emulated as 64-bit hashes (fidelity ``fingerprint``), each gradient is also recomputed from the
logged state and samples. With real tensors (fidelity ``tensor``), sums must agree within 1e-6 of the summed
magnitudes, or within the rounding of ``wire_dtype``, and states are not recomputed.

A gradient damaged by a ``corrupt_gradient`` or ``inf_gradient`` fault is counted but is no violation: the
protocol cannot detect it, and still sums it correctly. A rank with a corrupt state (``corrupt.py``) is not
used as a reference, and its update must follow from its own state.
"""

import math
from collections.abc import Callable
from itertools import repeat
from typing import Any

from . import fingerprint
from .entries import Entry, same, typed
from .invariant import Invariant
from .lives import Life
from .rounds import Book
from .world import HeadView, World

TOLERANCE = 1e-6
BFLOAT16_ERROR = 2**-8  # of one rounding
BFLOAT16_LEAST = 2**-133
EXACT_ELEMENTS = 16 << 10  # a bucket of up to so many is never rounded
FLOAT16_MAX = 65504.0
BATCH = 512  # gradients that are recomputed together
PLANTED = ("corrupt_gradient", "inf_gradient")


class Gradient(Invariant):
    name = "gradient"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._exact = world.config.fidelity == "fingerprint"
        self._buckets = world.config.buckets
        self._constant = world.config.batch == "constant"
        self._rounds = world.config.wire_dtype == "bfloat16"
        self._kept: dict[tuple[int, int], list[int]] = {}  # rank -> its last gradients, if so
        self._computed: list[Entry] = []
        self._planted: dict[tuple[int, int], int] = {}  # rank -> injected corruptions not yet seen
        self._faulty: set[tuple[int, int, int]] = set()  # (replica, incarnation, position): wrong at any time
        self.corruptions_seen = 0

    def on_fault(self, e: Entry) -> None:
        fault = e[2]
        if fault.get("kind") in PLANTED and fault.get("rank") is not None:
            replica, position = fault["rank"]
            if fault.get("probability"):
                self._faulty.add((replica, self.world.registered[replica], position))
                return
            self._planted[replica, position] = self._planted.get((replica, position), 0) + 1

    # -- the plan ------------------------------------------------------------------------------

    def on_head(self, e: Entry, head: HeadView) -> None:
        book = head.opens
        if book is None or book.kind != "train":
            return
        self.checked += 1
        config = self.world.config
        if config.divisor == "contributors":
            divisor = book.samples()
        else:
            divisor = config.replicas * config.samples_per_step
        if book.divisor != divisor:
            self.fail(f"round {book.round} divides by {book.divisor}, not {divisor}", e, round=book.round)
        share = 1.0 if self._constant else len(book.contributors) / config.replicas
        if any(member in self.world.shrunk for member in book.contributors):
            share = book.samples() / (config.replicas * config.samples_per_step)
        factor = {"none": 1.0, "linear": share, "sqrt": math.sqrt(share)}[config.lr_scaling]
        if not math.isclose(book.lr_factor, factor, rel_tol=1e-12):
            message = f"round {book.round} scales the learning rate by {book.lr_factor}, not {factor}"
            self.fail(message, e, round=book.round)

    # -- what goes into the sum ------------------------------------------------------------------

    def on_computed(self, e: Entry, life: Life, book: Book | None) -> None:
        grads = e[10]
        if self._exact:
            self._computed.append(self._without_kept(e, life, book) if self._constant else e)
            if len(self._computed) == BATCH:
                self._recompute()
        if book is not None and book.sums is not None and life.key in book.index:
            self._add(book, life, e[4], grads)

    def _without_kept(self, e: Entry, life: Life, book: Book | None) -> Entry:
        """Return the entry ``e`` without the gradients that the rank kept from an earlier attempt."""
        kept, self._kept[e[2], e[4]] = self._kept.get((e[2], e[4]), []), e[10]
        if book is None or not book.adds_to_kept(life.key, e[8]):
            return e
        return [*e[:10], [(total - old) & fingerprint.MASK for total, old in zip(e[10], kept, strict=False)]]

    def _recompute(self) -> None:
        """Recompute and check the queued gradients in one batch, and one by one if any of them is wrong."""
        batch, self._computed = self._computed, []
        self.checked += len(batch)
        states, corpora, positions = [e[7] for e in batch], [e[9] for e in batch], [e[4] for e in batch]
        for bucket in range(self._buckets):
            said = [e[10][bucket] if len(e[10]) == self._buckets else -1 for e in batch]
            expected = fingerprint.all_gradients(states, corpora, positions, bucket)
            if expected is None or expected != fingerprint.pack(said):
                return self._singly(batch)

    def _singly(self, batch: list[Entry]) -> None:
        for e in batch:
            typed(e)
            if e[10] == fingerprint.gradients(e[7], e[9], e[4], self._buckets):
                continue
            if (e[2], e[3], e[4]) in self._faulty:
                self.corruptions_seen += 1
            elif self._planted.get((e[2], e[4]), 0) > 0:
                self._planted[e[2], e[4]] -= 1
                self.corruptions_seen += 1
            else:
                message = f"{e[2]}.{e[3]} rank {e[4]}: the gradients are not those of its state and samples"
                self.fail(message, e)

    def finish(self) -> None:
        self._recompute()

    def on_reused(self, e: Entry, life: Life, book: Book | None) -> None:
        if book is not None and book.sums is not None and life.key in book.index:
            self._add(book, life, e[4], e[7])

    def _add(self, book: Book, life: Life, position: int, grads: list[Any]) -> None:
        assert book.sums is not None
        if book.after is not None and book.after[position] is not None:
            return  # the update is out already; that it came without this one is known
        book.counts[position] += 1
        row = book.sums[position]
        if not self._exact:
            book.sums[position] = parts = row or {}
            parts[book.index[life.key]] = grads
        elif row is None:
            book.sums[position] = grads.copy()
        else:
            for bucket, grad in enumerate(grads):
                row[bucket] += grad

    # -- what comes out ----------------------------------------------------------------------------

    def on_applied(self, e: Entry, life: Life, book: Book | None) -> None:
        if book is None:
            return
        self.checked += 1
        if e[11] != book.divisor or e[12] != book.lr_factor:
            message = f"{life} rank {e[4]} applies divisor {e[11]}, lr x {e[12]}; the plan says "
            self.fail(f"{message}{book.divisor}, lr x {book.lr_factor}", e)
        if e[6] != (life.key in book.index):
            self.fail(f"{life} rank {e[4]} misstates whether it contributes to round {e[5]}", e)
        after, sums = book.after, book.sums
        if after is None or sums is None:
            return
        known = after[e[4]]
        if self.world.corrupt.has(life.key, e[4]):
            self._on_its_own(e, life, sums[e[4]] if known is not None else None)
        elif known is None:
            self._first(e, life, book)
        elif known != e[15] or not same(sums[e[4]], e[9]) or not same(e[10], book.scalars):
            where = self._difference(e, [sums[e[4]]], _equal) or self.world.audit.differing_parts(e[4], e[14])
            message = f"{life} rank {e[4]} applies another update than its peers in round {e[5]}{where}"
            self.fail(message, e)

    def _on_its_own(self, e: Entry, life: Life, sums: Any) -> None:
        """Check the update of a rank whose state is corrupt. It must apply the same summed gradients as its
        peers, and its new state must follow from its own old state."""
        if sums is not None and not same(sums, e[9]):
            self.fail(f"{life} rank {e[4]} applies another sum than its peers in round {e[5]}", e)
        if self._exact and e[15] != fingerprint.after(e[8], e[9], e[11], e[12], e[10]):
            self.fail(f"{life} rank {e[4]}: the new state does not follow from the update", e)

    def _first(self, e: Entry, life: Life, book: Book) -> None:
        """Check the first update of a round at a position by recomputing it. Later ones must equal it."""
        assert book.sums is not None and book.after is not None
        position = e[4]
        missing = len(book.contributors) - book.counts[position]
        if missing:
            missing -= sum(self.world.lost.excuses(each, position, e[5]) for each in book.contributors)
            if missing:
                message = f"round {e[5]} at position {position}: {missing} of {len(book.contributors)} "
                self.fail(f"{message}contributors are not in the sum", e)
        elif not self._is_sum(e, book):
            where = "" if self._exact else self._difference(e, self._summands(e, book), _close)
            self.fail(f"round {e[5]} at position {position}: not the sum of its contributors{where}", e)
        if book.scalars is None:
            book.scalars = self._scalars(e, book)
        if not same(e[10], book.scalars):
            self.fail(f"{life} rank {position} applies scalars {e[10]}, not {book.scalars}", e)
        if self._exact and e[15] != fingerprint.after(e[8], e[9], e[11], e[12], e[10]):
            self.fail(f"{life} rank {position}: the new state does not follow from the update", e)
        book.sums[position] = e[9]
        book.after[position] = e[15]

    def _summands(self, e: Entry, book: Book) -> list[Any]:
        assert book.sums is not None
        return [grads for _, grads in sorted(book.sums[e[4]].items())]

    def _difference(
        self, e: Entry, summands: list[Any], fits: Callable[[float, list[float], bool], bool]
    ) -> str:
        """Return text for an error message that names the first element in which the applied gradient differs
        from the sum of ``summands``."""
        for bucket, (got, *terms) in enumerate(() if self._exact else zip(e[9], *summands, strict=False)):
            for index, (value, *column) in enumerate(zip(got, *terms, strict=False)):
                if not fits(value, column, self._is_rounded(got)):
                    name = self.world.audit.element(e[4], bucket, index)
                    return f"; the gradient of {name} is {value:.9g}, not {sum(column):.9g}"
        return ""

    def _is_rounded(self, bucket: list[float]) -> bool:
        return self._rounds and len(bucket) > EXACT_ELEMENTS

    def _is_sum(self, e: Entry, book: Book) -> bool:
        assert book.sums is not None
        if self._exact:
            return bool([total & fingerprint.MASK for total in book.sums[e[4]]] == e[9])
        parts = self._summands(e, book)
        return len(e[9]) == len(parts[0]) and all(
            len(got) == len(terms[0]) and _are_close(got, terms, self._is_rounded(got))
            for got, *terms in zip(e[9], *parts, strict=True)
        )

    def _scalars(self, e: Entry, book: Book) -> list[float]:
        """Return the expected stand-in for the round's gradient norm, as a list. If it cannot be recomputed,
        return the values that entry ``e`` has logged.

        The sums are masked to 64 bits here, since a position's sums are not wrapped until its first update.
        """
        assert book.sums is not None
        lacks_sums = any(life in book.index for life in self.world.lost.lives)
        if not self._exact or not e[10] or lacks_sums or any(row is None for row in book.sums):
            return list(e[10])
        return [fingerprint.scalar(row[-1] & fingerprint.MASK for row in book.sums)]


def _equal(got: float, terms: list[float], is_rounded: bool) -> bool:
    return same(got, terms[0])


def _are_close(got: list[float], terms: list[list[float]], is_rounded: bool) -> bool:
    columns = list(zip(*terms, strict=True))
    # The sums of placeholder ranks are exact, which is much quicker to see.
    return got == list(map(sum, columns)) or all(map(_close, got, map(list, columns), repeat(is_rounded)))


def _close(got: float, terms: list[float], is_rounded: bool) -> bool:
    if not all(map(math.isfinite, terms)):
        return got == sum(terms) or (math.isnan(got) and math.isnan(sum(terms)))
    if math.isinf(got):  # finite terms may overflow, in float16 already
        return math.fsum(max(0.0, math.copysign(1.0, got) * term) for term in terms) > FLOAT16_MAX
    scale = math.fsum(abs(term) for term in terms)
    allowed = TOLERANCE * scale + 1e-300
    if is_rounded:
        allowed += ((1 + BFLOAT16_ERROR) ** len(terms) - 1) * scale + len(terms) * BFLOAT16_LEAST
    return abs(got - math.fsum(terms)) <= allowed
