"""Knows which evidence a real job has lost, and which rounds could not be judged without it.

Journals are not synced, so a host that fails takes their last entries with it. A store that is emptied or
restored from a backup loses the plans and outcomes of rounds. Only the absence of such an entry is excused.
An entry that is wrong, or is missing before a later one of its journal, remains a violation.
"""

from collections.abc import Iterable
from itertools import groupby

from .entries import Config, Member

SHOWN = 8  # spans of rounds, or lives, in one line
Span = tuple[int, int]  # the first and the last round


class LostEvidence:
    """Answers the invariants' questions. In an emulated job nothing is lost.

    lives:  those whose journals have been found to lack their ends
    """

    def __init__(self, config: Config) -> None:
        self._ends = {(r, k, position): round for r, k, position, round in config.journal_ends}
        self.store_spans = config.unstored_rounds
        self.lives: set[Member] = set()
        self._rounds: set[int] = set()

    def excuses(self, life: Member, position: int, round: int) -> bool:
        """Return whether a rank's journal breaks off before ``round``, which then counts as not judged."""
        if self._ends.get((life[0], life[1], position), round) >= round:
            return False
        self.lives.add(life)
        self._rounds.add(round)
        return True

    def is_unstored(self, round: int) -> bool:
        """Return whether the store's log lacks the plan or the outcome of ``round``."""
        return any(first <= round <= last for first, last in self.store_spans)

    def unjudged_rounds(self) -> list[Span]:
        return sorted([*self.store_spans, *self._journal_spans()])

    def caveats(self) -> list[str]:
        """Return a line for each reason why rounds were not judged."""
        lines = []
        if self.store_spans:
            lines.append(f"not judged: {rounds_text(self.store_spans)}, which the store has lost")
        if spans := self._journal_spans():
            names = _listed([f"{replica}.{incarnation}" for replica, incarnation in sorted(self.lives)])
            lines.append(
                f"not judged: the part of {names} in {rounds_text(spans)}, because a journal ends before "
                "that, as when its host fails"
            )
        return lines

    def _journal_spans(self) -> list[Span]:
        numbered = enumerate(sorted(self._rounds))
        runs = (list(run) for _, run in groupby(numbered, lambda pair: pair[1] - pair[0]))
        return [(run[0][1], run[-1][1]) for run in runs]


def rounds_text(spans: Iterable[Span]) -> str:
    """Return words such as "round 3" or "rounds 3 to 5, 9"."""
    text = _listed([str(first) if first == last else f"{first} to {last}" for first, last in spans])
    return f"round {text}" if text.isdigit() else f"rounds {text}"


def _listed(parts: list[str]) -> str:
    return ", ".join(parts[:SHOWN]) + (f" and {len(parts) - SHOWN} more" if parts[SHOWN:] else "")
