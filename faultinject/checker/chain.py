"""Rebuilds the chain of commits from the heads in the log, and remembers the states that were ever on it."""

from dataclasses import dataclass

from .entries import Member

CHAIN_WINDOW = 8_192  # commits that a rollback may go back, apart from recorded checkpoints and the beginning
KNOWN_WINDOW = 65_536  # lineages that are remembered as having been committed once


@dataclass(frozen=True, slots=True)
class Link:
    """Describes one committed step.

    ``by`` is the replica that committed the step, and ``next`` is that replica's successor in the ring (None
    if unknown). Both had the complete sums at the commit, because ``by`` voted only after ``next`` had
    acknowledged all chunks (design 3.3).
    """

    step: int
    lineage: str
    round: int
    t: float
    by: Member | None = None
    next: Member | None = None


class Chain:
    """Holds the commits that no rollback has discarded, in the order of their steps."""

    def __init__(self, root: str, step: int = 0) -> None:
        self.root = Link(step, root, 0, 0.0)
        self.links: list[Link] = [self.root]
        self.pinned: dict[str, Link] = {}  # recorded checkpoints
        self.known: dict[str, int] = {root: step}  # lineage -> step, also of commits that were cut

    @property
    def end(self) -> Link:
        return self.links[-1]

    def extend(self, link: Link) -> None:
        self.links.append(link)
        if len(self.links) > 2 * CHAIN_WINDOW:
            del self.links[:CHAIN_WINDOW]
        self.remember(link.step, link.lineage)

    def remember(self, step: int, lineage: str) -> None:
        self.known[lineage] = step
        if len(self.known) > KNOWN_WINDOW:
            del self.known[next(iter(self.known))]

    def find(self, lineage: str) -> Link | None:
        """Return the commit that produced ``lineage``, or None if it is not on the surviving chain."""
        for link in reversed(self.links):
            if link.lineage == lineage:
                return link
        if lineage == self.root.lineage:
            return self.root
        link_or_none = self.pinned.get(lineage)
        return link_or_none if link_or_none and link_or_none.step <= self.end.step else None

    def beyond(self, step: int) -> list[Link]:
        """Return the commits that a rollback to ``step`` discards."""
        return [link for link in self.links if link.step > step]

    def pin(self, lineage: str) -> None:
        if (link := self.find(lineage)) is not None:
            self.pinned[lineage] = link

    def cut(self, target: Link) -> None:
        self.links = [link for link in self.links if link.step <= target.step]
        if not self.links or self.links[-1].lineage != target.lineage:
            self.links.append(target)
        self.pinned = {name: link for name, link in self.pinned.items() if link.step <= target.step}

    def rebuild(self, states: dict[int, str], t: float) -> None:
        """Replace the chain by that of a rebuilt head, which names the lineages of some steps."""
        end = max(states)
        steps = sorted({*states, *range(max(self.root.step, end - CHAIN_WINDOW), end)})
        seen = {step: lineage for lineage, step in self.known.items()} | states
        self.links = [Link(step, seen.get(step, ""), 0, t) for step in steps]
        self.known |= {lineage: step for step, lineage in states.items()}
        self.pinned = {}

    def was_committed(self, lineage: str) -> bool:
        """Whether ``lineage`` is, or once was, a state of this job."""
        return lineage in self.known or lineage == self.root.lineage or lineage in self.pinned
