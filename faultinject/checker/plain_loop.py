"""Compares each state of a dry run's placeholder ranks with that of a plain loop over the committed samples.

The invariants take the logged gradients on trust. This check does not: it computes the states of all
positions from the plans alone (``exact_training.py``), and compares their digests with the logged ones. It
reads the logged gradients only to explain a difference, which counts against the invariant that it breaks:

| the state is wrong because                                                | invariant    |
|---------------------------------------------------------------------------|--------------|
| a gradient or the sum holds too few, too many or other samples            | exactly_once |
| it is of other weights, or a contributor's update is wrong                | gradient     |
| a recovering rank has installed a wrong state, or replayed a step wrongly | equality     |

Only the first difference at a position is reported, since all of its later states follow from that one.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from .entries import Entry, Member
from .exact_training import (
    COUNT,
    ELEMENTS,
    MODULUS,
    OF_SAMPLES,
    Weights,
    placeholder_gradient,
    placeholder_updated,
)
from .invariant import Invariant
from .lives import Life
from .rounds import Book
from .world import HeadView, World

SAVED: Final = 8  # checkpoints whose states are kept, besides the newest states and the first


class Difference(NamedTuple):
    invariant: str
    text: str


class PlainLoop:
    """Follows the chain of commits, and reports to the ``invariants`` by name.

    steps:  the commits whose result was compared. A state is unknown once the store has lost the plans
            before it, or if an earlier release has trained it
    """

    def __init__(self, world: World, invariants: Mapping[str, Invariant]) -> None:
        self._world = world
        self._invariants = invariants
        self._lives: set[Member] = set()  # whose placeholder ranks train this model
        self._states: dict[str, Weights] = {}  # by lineage, with a row for each position
        self._saved: dict[str, Weights] = {}
        self._uncompared: set[str] = set()  # of ``_states``
        self._ignored = set(world.config.loaders or ())  # positions that run the script, or have gone wrong
        self._positions = np.arange(world.config.ranks_per_replica)[:, None]

    def on_placeholder(self, e: Entry, life: Life) -> None:
        self._lives.add(life.key)

    def _state(self, lineage: str) -> Weights | None:
        if lineage == self._world.config.lineage_root:
            return np.zeros((len(self._positions), ELEMENTS), np.float32)
        return self._states.get(lineage, self._saved.get(lineage))

    def on_head(self, e: Entry, head: HeadView) -> None:
        book = head.done
        if not head.committed or book is None or self._lives.isdisjoint(book.contributors):
            return
        if (base := self._state(book.base_lineage)) is None:
            return
        total = placeholder_gradient(base, book.in_order())
        lineage = head.end[1]
        self._states[lineage] = placeholder_updated(
            base, total, self._positions, book.divisor, book.lr_factor
        )
        self._uncompared.add(lineage)
        if len(self._states) > self._world.books.heavy:
            oldest = next(iter(self._states))
            del self._states[oldest]
            self._uncompared.discard(oldest)

    def on_checkpoint(self, e: Entry) -> None:
        if (state := self._states.get(e[4])) is not None:
            self._saved[e[4]] = state
            if len(self._saved) > SAVED:
                del self._saved[next(iter(self._saved))]

    def on_applied(self, e: Entry, life: Life, book: Book | None) -> None:
        if not self._differs(e[4], e[14], e[15]):
            return
        step = f"step {e[13] - 1}"
        if found := book and self._wrong_gradient(e[4], book):
            self._fail(found._replace(text=f"{step}: {found.text}"), e)
            return
        who = f"{step}: replica {e[2]}, rank {e[4]}"
        found = book and self._wrong_sum(e, book)
        if not e[6]:
            text = f"was given a sum that {found.text}" if found else "has replayed the update wrongly"
            self._fail(Difference("equality", f"{who} {text} while it caught up"), e)
        elif found:
            self._fail(found._replace(text=f"{who} applied a sum that {found.text}"), e)
        else:
            self._fail(Difference("gradient", f"{who} has other weights than a plain loop"), e)

    def on_installed(self, e: Entry, life: Life) -> None:
        if life.key in self._lives and self._differs(e[4], e[6], e[7]):
            text = f"step {e[5]}: replica {e[2]}, rank {e[4]} has recovered other weights than a plain loop's"
            self._fail(Difference("equality", text), e)

    def _differs(self, position: int, lineage: str, digest: int) -> bool:
        if position in self._ignored or (state := self._state(lineage)) is None:
            return False
        if lineage in self._uncompared:
            self._uncompared.remove(lineage)
            self._world.evidence.plain_loop_steps += 1
        expected = hashlib.blake2b(state[position].data, digest_size=8).digest()  # as the driver's audit does
        return digest != int.from_bytes(expected, "little")

    def _wrong_gradient(self, position: int, book: Book) -> Difference | None:
        """Find a contributor whose logged gradient is not that of its planned samples."""
        base = self._state(book.base_lineage)
        logged = book.sums and book.sums[position]
        if base is None or not isinstance(logged, dict):  # an earlier update has replaced them by their sum
            return None
        for index, (grads, *_) in sorted(logged.items()):
            if found := _difference(grads, base[position], book.ranges[index]):
                replica = book.contributors[index][0]
                return found._replace(text=f"the gradient of replica {replica}, rank {position} {found.text}")
        return None

    def _wrong_sum(self, e: Entry, book: Book) -> Difference | None:
        base = self._state(book.base_lineage)
        return None if base is None or not e[9] else _difference(e[9][0], base[e[4]], book.in_order())

    def _fail(self, found: Difference, e: Entry) -> None:
        self._ignored.add(e[4])
        self._invariants[found.invariant].fail(found.text, e)


def _difference(logged: list[float], weights: Weights, ranges: Sequence[Sequence[int]]) -> Difference | None:
    """Say how a ``logged`` gradient or sum differs from that of the samples ``ranges``, if it does."""
    with np.errstate(invalid="ignore"):
        errors = (np.array(logged) - placeholder_gradient(weights, ranges)) % MODULUS
    if errors[COUNT]:
        planned = sum(count for _, _, count in ranges)
        held = f"{logged[COUNT] % MODULUS:,g}" if planned < MODULUS // 2 else "another number of"
        return Difference("exactly_once", f"holds {held} samples, where {planned:,} were planned")
    if errors[OF_SAMPLES].any():
        return Difference("exactly_once", "holds other samples than were planned")
    return Difference("gradient", "was not computed on that step's weights") if errors.any() else None
