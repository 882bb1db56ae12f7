"""Tests whether a restart without a launcher computes the gradient of the ended job that it has taken.

Two trials of a sweep may differ only in their loss, which no Trainer is given. So a job that may be a trial
repeats its last step's body on its final state, as a warm-up, and notes the gradient. The first step would
not do: a penalty may vanish at the initial weights, or be switched on later.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Final

from ftruntime.driver import Work
from ftruntime.protocol.description import Differences
from ftruntime.protocol.proof import Result
from ftruntime.train.loop.body import Body
from ftruntime.train.membership.standalone import Standalone
from ftruntime.train.model.replica_collectives import of_first_rank
from ftruntime.train.state.trainee import TorchTrainee

from .baselines import WarmUp
from .fingerprints import fingerprinted

# This selects the narrowest tolerance, since two trials may be close.
MAYBE_EDITED: Final = Differences(edits=("another trial",))


class LastGradient:
    """Notes or tests the reduced gradient at rank 0. All ranks use it together."""

    def __init__(
        self, standalone: Standalone, body: Body, trainee: TorchTrainee, warm_up: Callable[[], Work]
    ) -> None:
        self._standalone = standalone
        self._body = body
        self._trainee = trainee
        self._warm_up = warm_up

    def noting(self, last: Work) -> Iterator[Work]:
        """Yield a repetition of the job's ``last`` step, and store its gradient."""
        found = yield from self._repeating(Result(last.step, last.base, last.ranges, True, None, ()))
        self._standalone.note(gradient=found if found.sketch else None)

    def testing(self, expected: Result) -> Iterator[Work]:
        """Yield the step that gave ``expected``. Raises ConfigError if this script computes otherwise."""
        of_job = WarmUp([[expected]])
        first = yield from self._repeating(expected)
        if not WarmUp([[first]]).mismatch(of_job, MAYBE_EDITED):
            return
        own = WarmUp([[first], [(yield from self._repeating(expected))]])  # measures the script's noise
        if own.is_erratic:
            if self._standalone.begun.needs_proof:
                self._standalone.refuse("the script computes another gradient each time for the same samples")
        elif mismatch := own.mismatch(of_job, MAYBE_EDITED):
            checkpoint = self._standalone.begun.begin_with
            self._standalone.refuse(
                f"its gradient is {100 * mismatch.distance:.3g}% apart from that of {checkpoint}",
                is_other_trial=True,
            )

    def _repeating(self, step: Result) -> Generator[Work, None, Result]:
        work = self._warm_up()
        work.step, work.base, work.ranges = step.step, step.lineage, step.ranges
        stages = yield from fingerprinted(work, self._body, self._trainee)
        work.grads = []
        return of_first_rank(stages[-1])
