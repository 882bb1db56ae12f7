"""Derives the next samples from the ledger (design 3.6)."""

from collections.abc import Iterable, Iterator

from ftruntime.protocol.batch import deal
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.ledger import SampleRange, advance, exhausted
from ftruntime.protocol.plan import Plan

from .source import SampleId


def batch_starts(ranges: Iterable[SampleRange], batch: int, part: int, parts: int) -> Iterator[SampleId]:
    """Deal ``ranges`` in batches to ``parts`` data-parallel ranks, and yield the first sample of each batch
    of rank ``part``. The rest of a batch follows that sample in its stream."""
    for r in ranges:
        assert r.count % batch == 0, "a plan deals whole batches"
        for start in range(r.start + part * batch, r.start + r.count, batch * parts):
            yield r.stream, start
        part = (part - r.count // batch) % parts  # a shrunk replica resumes with the next rank


def upcoming(config: JobConfig, replica: Replica, plan: Plan) -> Iterator[tuple[SampleRange, ...]]:
    """Yield a forecast of the sample ranges of ``replica`` for each step after ``plan``. The forecast assumes
    that every round commits, and that the contributors stay the same.

    The forecast does not know which later samples an operator has told the job to skip.
    """
    dealt = plan.ranges_by_replica()
    ledger = plan.result().ledger
    while replica in dealt and not exhausted(ledger, config.stream_ends):
        dealt = deal(config, ledger, list(dealt))
        yield dealt[replica]
        ledger = advance(ledger, dealt)
