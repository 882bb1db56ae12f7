"""The batch is constant unless the script or the stored job says otherwise, and a pause causes no seek."""

import os
import sys
import time

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Sharded, Trainer
from tests.ftruntime.forked_jobs import run_job


class Rows(IterableDataset):
    def __init__(self, shard, shards):
        self.rows, self.given = range(shard, 999, shards), 0

    def __iter__(self):
        for row in self.rows[self.given :]:
            self.given += 1
            yield row


class RowsWithState(Rows):
    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        self.given = state["given"]


def sharded(kind):
    return Sharded(lambda *shard: DataLoader(kind(*shard), 2), 2)


def train(until, data=None, pause=lambda: None, **options):
    """Return the job's kind of batch, and the samples and the replicas of each update."""
    torch.manual_seed(0)
    model, updates = torch.nn.Linear(1, 1), []
    optimizer, data = torch.optim.SGD(model.parameters(), 0.1), data or DataLoader(range(99), 2)
    job = Trainer(model, optimizer, data, after_update=updates.append, **options)
    for step in job.steps(until):
        if step.due(every=3) and step.number:
            with job.pause():
                pause()
        for _ in step:
            step.backward(model(torch.ones(1)).square().sum())
    return job.config.batch, [(update.samples, update.replicas) for update in updates]


def launch(folder, *arguments, replicas=2, **options):
    def main():
        sys.argv[1:] = []
        torch.save(train(*arguments, **options), folder / f"result-{os.environ['FTHSDP_REPLICA']}")

    run_job(main, 1, folder, replicas=replicas)
    return torch.load(folder / "result-0")


def test_a_job_without_a_launcher_keeps_its_batch_and_a_branch_does_not(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path / "first"))
    assert train(2, batch="elastic")[0] == "elastic"
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("first/*/step-2-*"))))
    assert train(3) == ("elastic", [(2, 1)])
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path / "branch"))
    assert train(3) == ("constant", [(2, 1)])


@pytest.mark.slow
def test_a_launched_job_keeps_its_batch_until_the_script_names_another(tmp_path):
    assert launch(tmp_path, 1, sharded(Rows), batch="elastic")[0] == "elastic"
    assert launch(tmp_path, 2, sharded(Rows))[0] == "elastic"
    assert launch(tmp_path, 3, sharded(Rows), batch="constant")[0] == "constant"
    assert launch(tmp_path, 4, sharded(Rows))[0] == "constant"


@pytest.mark.slow
def test_shards_that_cannot_seek_are_refused_only_with_replicas(tmp_path):
    with pytest.raises(SystemExit):
        launch(tmp_path / "two", 2, sharded(Rows))
    said = (tmp_path / "two/output").read_text()
    assert not list(tmp_path.glob("two/result-*")) and "state_dict()" in said and 'batch="elastic"' in said
    assert launch(tmp_path / "one", 2, sharded(Rows), replicas=1) == ("constant", [(2, 1)] * 2)


@pytest.mark.slow
def test_nobody_takes_over_the_shard_of_a_replica_that_pauses(tmp_path):
    config = {"stragglers": "ignore"}
    assert (
        launch(tmp_path, 5, sharded(RowsWithState), lambda: time.sleep(1), config=config)[1][2:]
        == [(4, 2)] * 3
    )
