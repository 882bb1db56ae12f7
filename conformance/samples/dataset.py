"""A map-style dataset as a sample source, so that one suite tests both."""

from collections.abc import Sequence
from typing import Any

from conformance.broken import Misuse
from ftruntime.data import SampleId, SampleSource

from .reads import STREAMS, sample


def as_source(data: Any) -> SampleSource:
    """Return ``data`` as a sample source, wrapping a map-style dataset. Raises Misuse for iterable data."""
    if not callable(getattr(data, "tokens", None)):
        if hasattr(data, "__getitem__") and hasattr(data, "__len__"):
            return DatasetSource(data)
        if hasattr(data, "__iter__"):
            raise Misuse(f"{type(data).__name__} is iterable: inherit conformance.loaders.LoaderConformance")
    source: SampleSource = data
    return source


class DatasetSource:
    """Reads a dataset as a sample source. A sample is the digest of item ``index * STREAMS + stream``, and
    numbers past the dataset's end continue in the next epoch."""

    def __init__(self, dataset: Any) -> None:
        self._dataset, self._epoch = dataset, -1

    def tokens(self, stream: int, index: int) -> bytes:
        """Return a sample's digest. Like the trainer, first set the epoch and seed the global generators."""
        from ftruntime.train.feeds.content import fingerprint, seeded  # other sources need no torch

        epoch, item = divmod(index * STREAMS + stream, len(self._dataset))
        if epoch != self._epoch and hasattr(self._dataset, "set_epoch"):
            with seeded(epoch):
                self._dataset.set_epoch(epoch)
        self._epoch = epoch
        with seeded(epoch, item):
            return bytes.fromhex(fingerprint(self._dataset[item]))

    def read_in_workers(self, wanted: Sequence[SampleId]) -> list[bytes]:
        """Read in two forked DataLoader workers, which inherit whatever the dataset has open."""
        from torch.utils.data import DataLoader

        def read(batch: list[SampleId]) -> list[bytes]:
            return [sample(self, *one) for one in batch]

        ids: Any = wanted
        loader = DataLoader(ids, 50, num_workers=2, collate_fn=read, multiprocessing_context="fork")
        return [content for batch in loader for content in batch]
