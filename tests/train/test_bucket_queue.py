"""Which parameter is named for delaying the buckets that go to other replicas."""

import pytest
import torch

from ftruntime.train.loop._bucket_queue import BucketQueue
from ftruntime.train.model.bucket_groups import Group, Piece


@pytest.mark.parametrize(
    ("sizes", "arrivals", "blocker"),
    [
        pytest.param([1] * 10, range(10), None, id="in order"),
        pytest.param([1] * 10, [*range(1, 10), 0], 0, id="the embedding is defined last"),
        pytest.param([1] * 10, [*range(5, 10), *range(5)], 4, id="two towers are swapped"),
        pytest.param([1] * 10, [9, *range(9)], None, id="a small head is defined first"),
        pytest.param([1] * 9 + [4], [*range(8), 9, 8], None, id="two embeddings are swapped"),
        pytest.param([1] * 10, range(5), None, id="half of the model is unused"),
    ],
)
def test_only_a_long_delay_names_a_parameter(sizes, arrivals, blocker):
    params = [torch.nn.Parameter(torch.zeros(size)) for size in sizes]
    queue = BucketQueue([Group(len(param), (Piece(param, 0, len(param)),), None) for param in params])
    for bucket in arrivals:
        queue.arrived(params[bucket])
    assert queue.blocker() is (None if blocker is None else params[blocker])
