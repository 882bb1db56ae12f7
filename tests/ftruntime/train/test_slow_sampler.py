"""A restart's seek in a custom sampler ends no replica and stalls no other, however long it takes."""

import json
import os
import random
import signal
import time
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

from fthsdp import Trainer
from tests.ftruntime.forked_jobs import run_job

pytestmark = pytest.mark.real_time
ROWS, BATCH, STEPS = 24, 4, 60
HANG_S = 4


class Carrying:
    """Its generator runs on from epoch to epoch. The listings in ``slow`` take a while."""

    def __init__(self, slow=()):
        self.draws, self.passes, self.slow = random.Random(0), 0, slow

    def __len__(self):
        return ROWS

    def __iter__(self):
        time.sleep(0.5 * (self.passes in self.slow))
        self.passes += 1
        return iter(self.draws.sample(range(ROWS), ROWS))


def train(folder, until, slow=(), kills=False):
    replica, life = int(os.environ["FTHSDP_REPLICA"]), int(os.environ["FTHSDP_LIFE"])
    torch.manual_seed(0)
    model, seen = torch.nn.Linear(1, 1), {}

    def after_update(update):
        with (folder / f"rows-{replica}").open("a") as file:
            print(json.dumps([time.monotonic(), life, seen.pop("rows", [])]), file=file)

    loader = DataLoader(range(ROWS), BATCH, sampler=Carrying(slow if life else ()))
    job = Trainer(model, torch.optim.SGD(model.parameters()), loader, after_update=after_update)
    for step in job.steps(until):
        for x in step:
            step.backward(model(x[:, None].float()).mean())
            seen["rows"] = [] if step.warm_up else x.tolist()
        if kills and step.number >= STEPS and not step.warm_up:
            if (replica, life) == (1, 0):
                os.kill(os.getpid(), signal.SIGKILL)
            if replica == 1:
                job.stop()
            time.sleep(0.3)  # slower than the seek, which can thus catch up


def updates(folder, replica):
    return list(map(json.loads, (folder / f"rows-{replica}").read_text().splitlines()))


def test_the_others_train_on_while_a_restart_seeks(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_HANG_SECONDS", str(HANG_S))
    main = partial(train, tmp_path, 10**6, slow=range(1, 17), kills=True)
    assert run_job(main, 1, tmp_path / "run", replicas=3) == 1
    said = (tmp_path / "run/output").read_text()
    assert "replica 1 seeks its position in the data; other replicas do not wait" in said
    assert "hang" not in said and "has seen no step" not in said, said
    returned_s = min(at_s for at_s, life, rows in updates(tmp_path, 1) if life and rows)
    assert sum(returned_s - 2 * HANG_S < at_s < returned_s for at_s, _, _ in updates(tmp_path, 0)) > 3


def test_a_new_run_in_a_late_epoch_seeks_for_longer_than_a_hang_and_keeps_the_order(tmp_path, monkeypatch):
    run_job(partial(train, tmp_path, STEPS), 1, tmp_path / "run", replicas=3)
    monkeypatch.setenv("FTHSDP_HANG_SECONDS", str(HANG_S))
    run_job(partial(train, tmp_path, STEPS + 6, slow=range(1, 17)), 1, tmp_path / "run", replicas=1)
    said = (tmp_path / "run/output").read_text()
    assert "seeks its position" in said and "hang" not in said.lower().replace("change", ""), said
    sampler = Carrying()
    plain = [batch.tolist() for _ in range(40) for batch in DataLoader(range(ROWS), BATCH, sampler=sampler)]
    trained = [rows for replica in range(3) for _, _, rows in updates(tmp_path, replica) if rows]
    assert len(trained) > 2 * STEPS and all(plain.count(rows) >= trained.count(rows) for rows in trained)
    assert [life for _, life, _ in updates(tmp_path, 0)[-6:]] == [1] * 6
