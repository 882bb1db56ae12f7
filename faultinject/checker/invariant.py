"""The base class of the invariants' checks, which counts checks and keeps the first violations."""

from dataclasses import dataclass
from typing import ClassVar

from .entries import TYPES, WORK, Entry, Member, OfLife
from .readable import describe
from .world import World

KEPT = 5  # violations that are kept with their entries; the others are only counted


@dataclass(frozen=True, slots=True)
class Violation:
    """Describes one violation of an invariant: its time, round and members, and the log entries for it."""

    invariant: str
    message: str
    t: float
    round: int | None = None
    members: tuple[Member, ...] = ()
    entries: tuple[str, ...] = ()

    def __str__(self) -> str:
        shown = "".join(f"\n    {entry}" for entry in self.entries)
        return f"t={self.t:.6f} {self.message}{shown}"


class Invariant:
    """Base of all invariants. A method ``on_<kind>`` is called for every entry of that kind.

    Signatures: ``on_head(entry, head)`` before the checker's model of the job takes in the head;
    ``on_computed``, ``on_reused``, ``on_applied``, ``on_dropped``: ``(entry, life, book)`` where ``book``
    holds what is known of the round, or is None; ``on_installed``, ``on_initial``: ``(entry, life)``; all
    others ``(entry)``.
    """

    name: ClassVar[str]

    def __init__(self, world: World) -> None:
        self.world = world
        self.checked = 0
        self.violated = 0
        self.violations: list[Violation] = []

    def fail(
        self,
        message: str,
        e: Entry | None = None,
        round: int | None = None,
        members: tuple[Member, ...] | None = None,
    ) -> None:
        """Count a violation, and keep it if it is one of the first. By default it concerns the life and the
        round that the entry ``e`` is about."""
        self.violated += 1
        if len(self.violations) >= KEPT:
            return
        if e is not None and issubclass(TYPES[e[0]], OfLife):
            members = ((e[2], e[3]),) if members is None else members
            round = e[5] if e[0] in WORK else round
        t, shown = (self.world.now, ()) if e is None else (float(e[1]), (describe(e),))
        self.violations.append(Violation(self.name, message, t, round, members or (), shown))

    def finish(self) -> None:
        """Make the checks that need the whole log. This is called once, after the last entry."""
