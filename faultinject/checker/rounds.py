"""Keeps the plan, outcome and gradient sums of each recent round, while entries about it may still come."""

from collections.abc import Sequence
from typing import Any

from .entries import Member
from .fed import RankSamples

KEPT = 1024  # rounds


class Book:
    """Holds what the checker knows about one round: its plan, who has computed it, and its sums.

    index:    contributor -> its place in the plan
    done:     for each contributor and position, whether that rank has computed (or reused) its gradients
    missing:  for each contributor how many of its ranks have not done so
    skips:    the sample ranges, not yet reached in the base state, that an operator has told the job to skip
    corpus:   for each contributor the digest of the samples that it read
    fed:      for each contributor the samples that its ranks were fed, by position
    tally:    the bucket and the element that count the summed samples, and the count that was fed
    sums:     for each position the sum of gradients so far, one number per bucket
    counts:   for each position how many contributors are in that sum
    after:    for each position the verified digest of the state after the round
    """

    def __init__(self, round: int, t: float, plan: dict[str, Any], ranks: int, run: int) -> None:
        """Start tracking a round with this ``plan``. A replica has ``ranks`` ranks, and ``run`` says how many
        of them the emulator actually runs."""
        self.round = round
        self.opened = t
        self.kind: str = plan["kind"]
        self.base_step: int = plan["base_step"]
        self.base_lineage: str = plan["base_lineage"]
        self.base_ledger: list[int] = list(plan["base_ledger"])
        self.contributors: list[Member] = [(r, k) for r, k in plan["contributors"]]
        self.ranges: list[list[list[int]]] = plan["ranges"]
        self.skips: list[list[int]] = plan.get("skips", [])
        self.catchers: list[Any] = plan["catchers"]
        self.divisor: int = plan["divisor"]
        self.lr_factor: float = plan["lr_factor"]
        self.index = {member: i for i, member in enumerate(self.contributors)}
        self.outcome: str | None = None
        self.step_after = -1
        self.lineage_after = ""
        self.scalars: list[float] | None = None
        self.tally: tuple[int, int, int] | None = None
        n = len(self.contributors)
        self.done: list[bytearray] | None = [bytearray(ranks) for _ in range(n)]
        self.missing = [run] * n
        self.fed: dict[Member, dict[int, RankSamples]] = {}
        self.corpus: list[int | None] = [None] * n
        self.sums: list[Any] | None = [None] * ranks if n else None
        self.counts = [0] * ranks if n else []
        self.after: list[int | None] | None = [None] * ranks if n else None

    def next_sample(self, stream: int, cursor: int) -> int:
        """Return the first sample of ``stream`` from ``cursor`` on that is not to be skipped."""
        for skipped, start, count in self.skips:
            if skipped == stream and start <= cursor < start + count:
                cursor = start + count
        return cursor

    def reseat(self, positions: Sequence[int]) -> None:
        """Recount the ranks that have yet to compute, among ``positions`` only.

        With ``--fold`` the emulator runs one of several identical ranks, and its choice can change.
        """
        if self.done is not None:
            self.missing = [sum(not done[position] for position in positions) for done in self.done]

    def free_sums(self) -> None:
        """Free the gradient sums of a round that was not committed, or is too old to be checked again."""
        self.sums = self.after = None
        self.counts = []

    def shares(self) -> dict[Member, int]:
        """The number of samples of each contributor."""
        counts = (sum(count for _, _, count in owned) for owned in self.ranges)
        return dict(zip(self.contributors, counts, strict=False))

    def in_order(self) -> list[list[int]]:
        """Return the sample ranges of all contributors, sorted by stream and start."""
        return sorted(part for owned in self.ranges for part in owned)

    def adds_to_kept(self, member: Member, ranges: list[list[int]]) -> bool:
        """Whether ``member`` computed fewer ``ranges`` than planned, and so adds to gradients that it kept
        from an earlier attempt."""
        return member in self.index and len(ranges) < len(self.ranges[self.index[member]])

    def samples(self) -> int:
        """Return the total number of samples that the plan gives to its contributors."""
        return sum(count for owned in self.ranges for _, _, count in owned)


class Books:
    """Keeps the checker's data on the last ``KEPT`` rounds, and the gradient sums of the last ``heavy``
    commits. Older data is dropped, so that memory does not grow with the number of rounds."""

    def __init__(self, width: int) -> None:
        self.heavy = max(8, min(1024, 131_072 // width))
        self._books: dict[int, Book] = {}
        self._heavy: list[Book] = []
        self.oldest = 0

    def add(self, book: Book) -> None:
        self._books[book.round] = book
        if len(self._books) > KEPT:
            del self._books[next(iter(self._books))]
            self.oldest = next(iter(self._books))

    def decided(self, book: Book) -> None:
        """Free the per-rank data of a round that has ended. A committed round's gradient sums stay longer."""
        book.done, book.fed = None, {}
        if book.outcome != "committed":
            book.free_sums()
            return
        self._heavy.append(book)
        if len(self._heavy) > self.heavy:
            self._heavy.pop(0).free_sums()

    def get(self, round: int) -> Book | None:
        return self._books.get(round)

    def forgotten(self, round: int) -> bool:
        """Whether ``round`` may have been opened but is too old to be known."""
        return round < self.oldest
