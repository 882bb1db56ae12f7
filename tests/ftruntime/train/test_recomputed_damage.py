"""A sample that one replica cannot read does not make its GPU look faulty."""

import os

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer
from tests.ftruntime.forked_jobs import run_job


class Rows(Dataset):
    def __len__(self):
        return 600

    def __getitem__(self, index):
        if (
            os.environ["FTHSDP_REPLICA"] == "1" and index % 7 == 3 and index > 20
        ):  # its admission reads the first
            raise OSError("this host's copy is damaged")
        return torch.full((4,), index / 600)


def main():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    config = {"recompute_every": 1, "min_replicas": 3}
    job = Trainer(model, optimizer, DataLoader(Rows(), batch_size=4), max_damaged=100, config=config)
    for step in job.steps(until=8):
        for x in step:
            step.backward(model(x).square().mean())
            if step.warm_up and step.number and len(x) < 4:
                os.write(2, b"a recomputation lacks a sample\n")


@pytest.mark.slow
def test_no_replica_is_restarted_for_a_sample_that_only_it_cannot_read(tmp_path):
    restarts = run_job(main, 1, tmp_path, replicas=3)
    said = "".join(path.read_text() for path in (tmp_path / "output", *tmp_path.glob("errors/*")))
    assert "a recomputation lacks a sample" in said
    assert not restarts and "silent corruption" not in said
