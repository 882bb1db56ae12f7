"""Scripts such as torchtitan turn the garbage collector off, so no step may leave a tensor in a cycle."""

import gc
import time
from functools import partial

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from tests.ftruntime.forked_jobs import TIMEOUTS, run_job


def slow_loss(model, rows):
    hidden = model(rows)
    time.sleep(0.2)  # so that the watchdog looks at this frame
    return hidden.square().mean()


def train(is_sharded, replicas):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
    if is_sharded:
        fully_shard(model, mesh=replica_mesh())
    optimizer, loader = torch.optim.AdamW(model.parameters()), DataLoader(torch.randn(256, 8), 2)
    config = {"timeouts": TIMEOUTS, "min_replicas": replicas}
    job = Trainer(model, optimizer, loader, accumulation=2, max_norm=1.0, save_every=4, config=config)
    gc.disable()
    for step in job.steps(until=14):
        if step.number == 5:
            gc.collect()
        if step.number == 13:
            gc.set_debug(gc.DEBUG_SAVEALL)
            gc.collect()
            assert not [one.shape for one in gc.garbage if isinstance(one, torch.Tensor)]
        for rows in step:
            step.backward(slow_loss(model, rows))


@pytest.mark.slow
@pytest.mark.parametrize(("is_sharded", "replicas"), [(False, 1), (False, 2), (True, 2)])
def test_steps_leave_no_tensor_to_the_garbage_collector(tmp_path, monkeypatch, is_sharded, replicas):
    monkeypatch.delenv("FTHSDP_HANG_SECONDS")  # the tests' value turns the watchdog off
    assert run_job(partial(train, is_sharded, replicas), 2, tmp_path / "run", replicas=replicas) == 0
