"""Reads the samples of a plan, and prefetches those that the next plan will probably assign.

Prefetching never advances the position (design 3.6). Only the plan determines what is trained, and
mispredicted samples are discarded.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import Executor, Future
from itertools import islice
from typing import Any

from ftruntime.protocol.ledger import Ledger, SampleRange
from ftruntime.protocol.plan import Plan

from .sampler import LedgerSampler
from .source import SampleId, SampleSource, sample_ids


class StatefulLoader:
    """Reads and prefetches one replica's samples of a corpus. It is used like torchdata's stateful loaders.

    Each round: ``read`` the ranges of the plan, ``speculate`` on the next, and ``follow`` the
    ledger of the state once the round is decided. A closed round needs no call at all.

    max_ahead:  the maximum number of prefetched samples; 0 turns prefetching off
    executor:   runs the prefetching, and is not shut down here. With None, prefetching is synchronous
    """

    def __init__(
        self,
        source: SampleSource,
        sampler: LedgerSampler,
        *,
        max_ahead: int = 64,
        executor: Executor | None = None,
    ) -> None:
        self._source = source
        self._sampler = sampler
        self._max_ahead = max_ahead
        self._executor = executor
        self._ahead: dict[SampleId, Future[bytes]] = {}

    @property
    def ahead(self) -> frozenset[SampleId]:
        """The samples that are prefetched or being prefetched."""
        return frozenset(self._ahead)

    def read(self, ranges: Sequence[SampleRange]) -> list[bytes]:
        """Return the tokens of all samples of ``ranges``, in order. A repeated call returns the same.

        Raises ProtocolError unless each stream's ranges follow its cursor in the ledger without a gap.
        """
        return [self.sample(i) for i in self._sampler.take(ranges)]

    def speculate(self, plan: Plan) -> None:
        """Prefetch on the assumption that ``plan`` commits and keeps its contributors.

        Prefetched samples outside this prediction are discarded.
        """
        guess = self._sampler.guess(plan.result().ledger, [m.replica for m in plan.contributors])
        self.prefetch(sample_ids(guess))

    def prefetch(self, samples: Iterable[SampleId]) -> None:
        """Start to read the first ``max_ahead`` of ``samples``, and drop all else that was read ahead."""
        wanted = tuple(islice(samples, self._max_ahead))
        self._discard(keep=frozenset(wanted))
        for sample in wanted:
            if sample not in self._ahead:
                self._ahead[sample] = self._start(sample)

    def follow(self, ledger: Ledger) -> None:
        """Set the position to ``ledger`` after the state has changed. Prefetched samples are kept for now."""
        self._sampler.follow(ledger)

    def close(self) -> None:
        """Discard all prefetched samples."""
        self._discard(keep=frozenset())

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the data, which prefetching does not move."""
        return self._sampler.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a position from any replica's ``state_dict``."""
        self._sampler.load_state_dict(state)
        self.close()

    def sample(self, sample: SampleId) -> bytes:
        """Return the tokens of one sample, from the prefetched ones if it is among them."""
        ahead = self._ahead.pop(sample, None)
        # After a failed or cancelled prefetch, read again. Only an error of that read is raised.
        if ahead is None or ahead.cancel() or ahead.exception() is not None:
            return self._source.tokens(*sample)
        return ahead.result()

    def _start(self, sample: SampleId) -> Future[bytes]:
        if self._executor is not None:
            return self._executor.submit(self._source.tokens, *sample)
        done: Future[bytes] = Future()
        try:
            done.set_result(self._source.tokens(*sample))
        except Exception as error:
            done.set_exception(error)
        return done

    def _discard(self, keep: frozenset[SampleId]) -> None:
        for sample in self._ahead.keys() - keep:
            self._ahead.pop(sample).cancel()
