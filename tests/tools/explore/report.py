"""Holds and formats the model checker's results: its statistics, and any violation."""

import msgspec

from .bounds import Bounds

LINES = 240  # of a path that are printed: its start and its end


class Violation(msgspec.Struct, frozen=True):
    """Holds a violated invariant. ``path`` has one line for each event that led to it from the start."""

    invariant: str
    path: tuple[str, ...]

    def text(self) -> str:
        """Format the violated invariant and the numbered events that led to it, abridged if they are many."""
        lines = [f"  {i + 1:3} {line}" for i, line in enumerate(self.path)]
        if len(lines) > LINES:
            lines = [*lines[: LINES // 2], "  ...", *lines[-LINES // 2 :]]
        return "\n".join([f"violated: {self.invariant}", f"after {len(self.path)} moves:", *lines])


class Report(msgspec.Struct, frozen=True):
    """Holds the statistics of one run of the model checker.

    states, transitions:  distinct states reached, and transitions taken between them
    depth:       the greatest distance of a state from the start, or the longest walk, in transitions
    beyond:      states whose round lies beyond the bound; they are checked, but not expanded
    at_rest:     states in which the job is idle until a timer fires
    continued:   states from which a fair run without faults reached a new commit by all replicas
    walks:       long random orders that were taken, if not every order was tried
    complete:    every state within the bound was expanded, or all walks were taken
    nodes:       distinct states of single ranks; the protocol code ran once for each state and event
    """

    bounds: Bounds
    states: int
    transitions: int
    depth: int
    beyond: int
    at_rest: int
    continued: int
    nodes: int
    steps: int
    seconds: float
    complete: bool
    walks: int = 0
    violation: Violation | None = None

    @property
    def states_per_second(self) -> float:
        return self.states / max(self.seconds, 1e-9)

    def text(self) -> str:
        """Format the counts of the exploration, followed by the violation if one was found."""
        end = "complete for its bounds" if self.complete else "NOT complete"
        end = f"in {self.walks} random orders" if self.walks else end
        lines = [
            f"{self.states} states, {self.transitions} transitions, depth {self.depth}: {end}",
            f"{self.beyond} beyond the bound, {self.at_rest} at rest",
            f"{self.continued} continued to a commit by all replicas",
            f"{self.nodes} states of single ranks, {self.steps} steps of the protocol",
            f"{self.seconds:.1f} s, {self.states_per_second:.0f} states/s",
        ]
        return "\n".join([*lines, self.violation.text() if self.violation else "no violation"])
