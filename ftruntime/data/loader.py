"""Reads the samples of a plan, and prefetches those that the next plan will probably assign.

Prefetching never advances the position (design 3.6). Only the plan determines what is trained, and
mispredicted samples are discarded.
"""

from collections.abc import Iterable
from concurrent.futures import Executor, Future
from itertools import islice

from .source import SampleId, SampleSource


class Prefetcher:
    """Reads at most ``max_ahead`` samples ahead in ``executor``, which is not shut down here."""

    def __init__(self, source: SampleSource, max_ahead: int, executor: Executor) -> None:
        self._source = source
        self._max_ahead = max_ahead
        self._executor = executor
        self._ahead: dict[SampleId, Future[bytes]] = {}

    def prefetch(self, samples: Iterable[SampleId]) -> None:
        """Start to read the first ``max_ahead`` of ``samples``, and drop all else that was read ahead."""
        wanted = tuple(islice(samples, self._max_ahead))
        for sample in self._ahead.keys() - set(wanted):
            self._ahead.pop(sample).cancel()
        for sample in wanted:
            if sample not in self._ahead:
                self._ahead[sample] = self._executor.submit(self._source.tokens, *sample)

    def sample(self, sample: SampleId) -> bytes:
        """Return the tokens of one sample, from the prefetched ones if it is among them."""
        ahead = self._ahead.pop(sample, None)
        # After a failed or cancelled prefetch, read again. Only an error of that read is raised.
        if ahead is None or ahead.cancel() or ahead.exception() is not None:
            return self._source.tokens(*sample)
        return ahead.result()
