"""The suite for iterable data passes torchdata's loader, and refuses what the trainer refuses."""

import pytest
import torch
from torch.utils.data import DataLoader

from conformance.broken import Misuse
from conformance.loaders import LoaderConformance
from conformance.loaders.reader import as_sharded
from ftruntime.train.feeds import Sharded


@pytest.mark.slow
class TestStatefulDataLoader(LoaderConformance):
    capabilities, samples = frozenset({"stateful"}), 100

    @pytest.fixture
    def make(self):
        loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
        rows = [{"x": number, "label": number % 2} for number in range(100)]
        return lambda: Sharded(lambda shard, shards: loader(rows[shard::shards], 2, shuffle=True), 2)


@pytest.mark.parametrize(
    ("make", "remedy"),
    [
        ([1], "give a function"),
        (lambda: DataLoader([1]), "use conformance.samples"),
        (lambda: [1], "give DataLoader"),
        (lambda: iter([1]), "give Sharded"),
    ],
)
def test_data_that_is_not_iterable_is_refused_with_a_remedy(make, remedy):
    with pytest.raises(Misuse, match=remedy):
        as_sharded(make)


def test_batches_of_the_usual_layouts_are_split_into_samples():
    x = torch.zeros(3, 5)
    for batch in (x, (x, x), ({"input": x}, x), {"text": list("abc"), "count": 3}, list("abc")):
        assert len(LoaderConformance().samples_in(batch)) == 3
