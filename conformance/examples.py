"""Runs seeded Hypothesis searches, and reports the shortest failing example even if it failed only once."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis.strategies import SearchStrategy

from .broken import Broken

SHRINK_S: Final = 5.0  # after the first failure, to find a shorter one


class _StopShrinking(BaseException):
    """Ends a Hypothesis search early. It is not an Exception, which Hypothesis would take for a failure."""


class Failures:
    """Collects the failures of a search. Hypothesis alone would call a failure flaky if it did not repeat."""

    def __init__(self) -> None:
        self._found: list[Broken] = []
        self._deadline = 0.0

    def add(self, broken: Broken) -> None:
        if not self._found:
            self._deadline = time.monotonic() + SHRINK_S
        self._found.append(broken)

    def look_further(self) -> None:
        """End the search ``SHRINK_S`` after its first failure. Call this before each example."""
        if self._found and time.monotonic() > self._deadline:
            raise _StopShrinking

    @contextmanager
    def raise_shortest(self) -> Iterator[None]:
        """Wrap a search, and raise the failure that has the shortest history. In a tie the latest one is
        raised, because Hypothesis has shrunk its values furthest."""
        try:
            yield
        except Exception, _StopShrinking:
            if not self._found:
                raise
        if self._found:
            raise min(reversed(self._found), key=lambda broken: len(broken.history)) from None


def example_settings(examples: int) -> hypothesis.settings:
    """Settings under which neither the machine's speed nor an earlier run changes the verdict."""
    return hypothesis.settings(
        max_examples=examples, stateful_step_count=15, deadline=None, database=None, derandomize=False,
        suppress_health_check=list(HealthCheck), phases=(Phase.generate, Phase.shrink), print_blob=False,
        report_multiple_bugs=False,
    )  # fmt: skip


def for_all[Example](
    strategy: SearchStrategy[Example], check: Callable[[Example], object], count: int, seed: int
) -> None:
    """Call ``check`` on ``count`` examples from ``strategy``. Raises the Broken with the shortest history."""
    failures = Failures()

    @hypothesis.seed(seed)
    @example_settings(count)
    @hypothesis.given(example=strategy)
    def holds(example: Example) -> None:
        failures.look_further()
        try:
            check(example)
        except Broken as broken:
            failures.add(broken)
            raise

    with failures.raise_shortest():
        holds()
