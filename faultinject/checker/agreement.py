"""Invariant 1, agreement: all ranks of a replica apply a round, or all of them drop it.

The first rank of a replica's life that applies or drops a round sets the verdict for that life. A rank that
then does the opposite is a violation, even if it is the rank that set the verdict.
"""

from .entries import Entry
from .invariant import Invariant
from .lives import Life
from .rounds import Book

WINDOW = 256  # rounds for which a life's verdict is remembered


class Agreement(Invariant):
    name = "agreement"

    def on_applied(self, e: Entry, life: Life, book: Book | None) -> None:
        self._decide(e, life, "applied")

    def on_dropped(self, e: Entry, life: Life, book: Book | None) -> None:
        self._decide(e, life, "dropped")

    def _decide(self, e: Entry, life: Life, verdict: str) -> None:
        self.checked += 1
        round = e[5]
        first = life.decided.get(round)
        if first == verdict:
            return
        if first is not None:
            message = f"{life} rank {e[4]} has {verdict} round {round}, which {life} has {first} before"
            self.fail(message, e)
            return
        life.decided[round] = verdict
        if len(life.decided) > WINDOW:
            del life.decided[next(iter(life.decided))]
