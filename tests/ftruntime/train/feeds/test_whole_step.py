"""A replica that reads the batches of all replicas, to count their labels, still reads ahead."""

from contextlib import closing
from unittest import mock

import torch
from torch.utils.data import DataLoader

from tests.ftruntime.train.feeds.fed import FedJob


def test_workers_read_ahead_for_both_the_own_batch_and_the_whole_step():
    def make():
        return DataLoader(torch.arange(44), 4, num_workers=1)

    def step():
        ranges = job.plan().ranges_by_replica()[1]
        own = [row for batch in job.step() if batch.samples for row in batch.content.tolist()]
        assert [row for batch in job.feeds[1][0].whole_step(ranges) for row in batch.content.tolist()] == own
        return own

    with closing(FedJob(make, 2, 1, 4, config={"batch": "constant", "microbatch": 4}, epochs=1)) as job:
        rows = step()
        with mock.patch.object(
            DataLoader, "__iter__", autospec=True, side_effect=DataLoader.__iter__
        ) as anew:
            rows += [row for _ in range(4) for row in step()]
        assert rows + step() == list(range(44))
        assert anew.call_count == 0
