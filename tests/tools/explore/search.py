"""Searches a job's states breadth first, so the first violation found has a shortest path.

Visited states are stored as 16-byte digests. The path to a state is rebuilt from parent pointers.

Each job is searched with leaders that rely on a launcher, and then with leaders that have none.
"""

import hashlib
import time
from array import array
from collections.abc import Callable
from typing import TypeAlias

from .bounds import Bounds
from .job import ExploredJob, Move, Row
from .labels import label
from .liveness import Liveness
from .report import Report, Violation
from .starts import start_row
from .walks import LENGTH, Walk

Progress: TypeAlias = Callable[[int, int, int], None]


class Search:
    """Searches the states of one small job for a violation. Call ``run`` or ``walk``, and only once."""

    def __init__(self, bounds: Bounds) -> None:
        self.began = time.perf_counter()
        self.bounds, self.job = bounds, ExploredJob(bounds)
        self.liveness = Liveness(self.job)
        self._starts = [start_row(self.job, is_launched) for is_launched in (True, False)]
        self.start = self._starts[0]
        self.transitions = self.depth = self.beyond = self.at_rest = self.walks = 0
        self._found: dict[bytes, int] = {}
        self._from, self._by = array("I"), array("I")
        self._moves: dict[Move, int] = {}
        self._names: list[Move] = []
        self._last = 0
        self.violation: Violation | None = None

    def run(self, progress: Progress | None) -> bool:
        """Search breadth first. Return True if all states within the bounds were expanded and are valid."""
        return all(self._run_from(start, progress) for start in self._starts)

    def _begin(self, start: Row) -> None:
        self.start, self._last = start, self._head_round(start) + self.bounds.rounds
        self._enter(start, 0, ("start",))

    def _run_from(self, start: Row, progress: Progress | None) -> bool:
        most = len(self._found) + self.bounds.max_states
        self._begin(start)
        layer, depth = [(start, 0)], 0  # every path ends at 0, whichever start it has
        while layer and self.violation is None:
            if progress is not None:
                progress(depth, len(self._found), len(layer))
            after: list[tuple[Row, int]] = []
            for row, number in layer:
                self._expand(row, number, after)
                if self.violation is not None or len(self._found) > most:
                    return False
            layer = after
            depth += bool(after)
            self.depth = max(self.depth, depth)
        return self.violation is None

    def walk(self, count: int, seed: int, progress: Progress | None) -> bool:
        """Try ``count`` long random orders of events. Stop and return False at a violation or after too many
        states; otherwise return True."""
        for number in range(count):
            if self.violation is not None or len(self._found) > self.bounds.max_states:
                return False
            self.walks += 1
            self._begin(self._starts[number % 2])
            self._walk(Walk(self.job, f"{seed}/{number}"))
            if progress is not None:
                progress(self.depth, len(self._found), self.walks)
        return self.violation is None

    def _walk(self, walk: Walk) -> None:
        row, moves = self.start, list[Move]()
        wrong: tuple[str, ...] = ()
        while len(moves) < LENGTH and self._head_round(row) <= self._last and not wrong:
            move = walk.choose(row)
            if move is None:
                break
            moves.append(move)
            row, wrong = self.job.do(row, move)
            self.transitions += 1
            self._enter(row, 0, move)
            wrong = wrong or self.job.invariants.state(row)
            if not wrong and not self.job.progress(row):
                wrong = self.job.invariants.at_rest(row)
        self.depth = max(self.depth, len(moves))
        violated, then = (wrong[0], ()) if wrong else self.liveness.check(row)
        if violated:
            self.violation = self._violation(violated, (*moves, *then), len(moves))

    @property
    def states(self) -> int:
        return len(self._found)

    def _expand(self, row: Row, number: int, after: list[tuple[Row, int]]) -> None:
        if self._head_round(row) > self._last:
            self.beyond += 1
            return
        job = self.job
        moves, at_rest = job.moves(row)
        for move in moves:
            self.transitions += 1
            new, wrong = job.do(row, move)
            if wrong:
                self._violated(wrong[0], number, (move,))
                return
            entered = self._enter(new, number, move)
            if entered:
                wrong = job.invariants.state(new)
                if wrong:
                    self._violated(wrong[0], entered, ())
                    return
                after.append((new, entered))
        self._live(row, number, at_rest)

    def _live(self, row: Row, number: int, at_rest: bool) -> None:
        self.at_rest += at_rest
        every = self.bounds.liveness_every
        if at_rest or (every and number % every == 0):
            wrong, moves = self.liveness.check(row)
            if wrong:
                self._violated(wrong, number, moves)

    def _head_round(self, row: Row) -> int:
        head = self.job.head(row)
        return 0 if head is None else head.round

    def _enter(self, row: Row, source: int, move: Move) -> int:
        """Mark the state ``row`` as visited, reached from ``source`` by the transition ``move``. Return its
        number, or 0 if it was visited before or is the start state."""
        name = hashlib.blake2b(array("I", row).tobytes(), digest_size=16).digest()
        number = self._found.setdefault(name, len(self._found))
        if number < len(self._from):
            return 0
        self._from.append(source)
        by = self._moves.setdefault(move, len(self._moves))
        if by == len(self._names):
            self._names.append(move)
        self._by.append(by)
        return number

    # -- paths ---------------------------------------------------------------------------------------

    def _violated(self, invariant: str, number: int, then: tuple[Move, ...]) -> None:
        path: list[Move] = []
        while number:
            path.append(self._names[self._by[number]])
            number = self._from[number]
        self.violation = self._violation(invariant, (*reversed(path), *then), len(path))

    def _violation(self, invariant: str, moves: tuple[Move, ...], explored: int) -> Violation:
        mode = "" if self.start[self.job.launched] else " (in a job without a launcher)"
        return Violation(invariant + mode, tuple(self._tell(moves, explored)))

    def _tell(self, moves: tuple[Move, ...], explored: int) -> list[str]:
        """Describe each transition in a line. The first ``explored`` transitions come from the search, and
        the rest from the liveness check."""
        row, lines = self.start, []
        for i, move in enumerate(moves):
            lines.append(label(self.job, row, move))
            row, _ = self.job.do(row, move, free=i >= explored)
        return lines


def explore(bounds: Bounds, progress: Progress | None = None) -> Report:
    """Explore every order of events of a small job within ``bounds``.

    progress: called for each layer with (depth, states so far, states in the layer)
    """
    search = Search(bounds)
    return report_of(search, search.run(progress))


def walk(bounds: Bounds, walks: int, seed: int, progress: Progress | None = None) -> Report:
    """Try ``walks`` long random orders of events within ``bounds``. A seed always gives the same orders.

    progress: called after each walk with (moves in the longest walk, states so far, walks so far)
    """
    search = Search(bounds)
    return report_of(search, search.walk(walks, seed, progress))


def report_of(search: Search, complete: bool) -> Report:
    """Return a report of what ``search`` has found so far, even if it was interrupted."""
    return Report(
        bounds=search.bounds,
        states=search.states,
        transitions=search.transitions,
        walks=search.walks,
        depth=search.depth,
        beyond=search.beyond,
        at_rest=search.at_rest,
        continued=search.liveness.continued,
        nodes=len(search.job.nodes.table),
        steps=search.job.nodes.steps,
        seconds=time.perf_counter() - search.began,
        complete=complete,
        violation=search.violation,
    )
