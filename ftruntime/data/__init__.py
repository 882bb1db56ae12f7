"""Reading samples in the ledger's order: sources, the sampler and the loader (design 3.6)."""

from .source import SampleId, SampleSource, corpus_digest, sample_ids
from .textfile import TextFileCorpus

__all__ = ["SampleId", "SampleSource", "TextFileCorpus", "corpus_digest", "sample_ids"]
