"""The feed for a ``SampleSource``. Each step has one batch, which is a list with the bytes of each sample."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import count, islice
from pathlib import Path

from ftruntime.data import SampleId, SampleSource, corpus_digest, sample_ids
from ftruntime.data.loader import Prefetcher
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan, beginning
from ftruntime.system.threads import thread_pool

from .content import sampled
from .damage import Damage, DamageLimit, read_or_damage
from .feed import Batch, Feed, Share, runs_of

_AUDITED = 8  # streams that an audit reads, and samples of each


class SourceFeed(Feed):
    """Reads a ``SampleSource``. ``whole_batch`` is the source's ``batch_size``, the number of samples per
    rank and step, or 0 if the source has none."""

    def __init__(self, source: SampleSource, max_damaged: int) -> None:
        self._source = self.maker = source
        self.whole_batch: int = getattr(source, "batch_size", 0)
        self._limit = DamageLimit(max_damaged)
        self._thread = thread_pool(1, "ft-data")

    def configure(self, config: JobConfig, ranks: int) -> JobConfig:
        if self._limit.max_damaged and config.ranks_per_replica > 1:
            raise ConfigError(
                f"max_damaged is {self._limit.max_damaged}, so the {config.ranks_per_replica} ranks of a "
                "replica could get unequally many microbatches of a source: give a map-style dataset"
            )
        self.batch = 1  # the script splits its list, so a plan may deal any number of samples to each rank
        return super().configure(config, ranks)

    def open(self, config: JobConfig, share: Share, checkpoints: Path | None = None) -> None:
        super().open(config, share)
        ahead = 2 * config.samples_per_step // share.ranks
        self._loader = Prefetcher(self._source, ahead, self._thread)

    def batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        """Return this rank's batch. Samples are dealt to the ranks in turn, and a thread prefetches those of
        the next two steps."""
        results = [self._read(sample) for sample in self._own(ranges)]
        readable = [result for result in results if not isinstance(result, Damage)]
        damaged = tuple(result.sample for result in results if isinstance(result, Damage))
        self._loader.prefetch(self._own(self._upcoming(plan)))
        return [Batch(readable or [self._filler()], len(readable), 0, damaged)]

    def fed(self, ranges: Sequence[SampleRange], batches: Sequence[Batch]) -> list[tuple[int, int, int]]:
        count = batches[0].samples + len(batches[0].damaged)
        return runs_of(islice(self._own(ranges), count))

    def digest(self, ranges: Sequence[SampleRange]) -> int:
        try:
            return corpus_digest(self._source, ranges)
        except Exception:  # a damaged sample: the rank that trains it reports it
            return 0

    def sample(self, position: int) -> dict[str, str]:
        """Hash samples 0, 1, 3, 7, ... of stream 0 to identify the data. Only ``position`` 0 reads them."""
        indices = [] if position else [2**power - 1 for power in range(_AUDITED)]
        found = sampled(partial(self._source.tokens, 0), indices)
        return {f"sample {index} of stream 0": digest for index, digest in found.items()}

    def probe(self) -> dict[str, str]:
        """Return a hash of the first ``_AUDITED`` samples of each data stream, for at most that many
        streams."""
        streams = len(beginning(self._job_config).ledger)
        firsts = (SampleRange(stream, 0, _AUDITED) for stream in range(min(streams, _AUDITED)))
        return {f"the start of stream {r.stream}": f"{d:x}" for r in firsts if (d := self.digest([r]))}

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)

    def _own(self, ranges: Iterable[SampleRange]) -> Iterator[SampleId]:
        return islice(sample_ids(ranges), self._share.part, None, self._share.ranks)

    def _read(self, sample: SampleId) -> bytes | Damage:
        result = read_or_damage(sample, partial(self._loader.sample, sample))
        if isinstance(result, Damage):
            self._limit.skip([result])
        return result

    def _filler(self) -> bytes:
        results = (self._read((0, index)) for index in count())  # the damage limit ends the search
        return next(result for result in results if not isinstance(result, Damage))
