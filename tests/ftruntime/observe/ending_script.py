"""A script that ends in the ways which its arguments name. With "plain" it has no Trainer."""

import os
import sys
import time
from pathlib import Path

WAYS = set(sys.argv[1:])


def wait():
    Path("ready").touch()
    time.sleep(600)


def lose_the_volume():
    Path("volume").rename("away")
    Path("volume").touch()


def train():
    import torch
    from torch.utils.data import DataLoader

    from fthsdp import Trainer

    torch.manual_seed(0)
    model, loader = torch.nn.Linear(2, 2), DataLoader(torch.ones(99, 2))
    job = Trainer(
        model,
        torch.optim.SGD(model.parameters(), lr=0.01),
        loader,
        config={"max_skipped": 2},
        within_replica=True,
    )
    is_second = job.me.replica == 1
    for step in job.steps(100_000 if "endless" in WAYS else 12):
        is_late = step.number >= 3
        if is_late and ("raises" in WAYS or (is_second and "one_raises" in WAYS)):
            raise OSError("the step fails")
        if is_late and ("breaks" in WAYS or (is_second and "one_breaks" in WAYS)):
            break
        for batch in step:
            step.backward(model(batch).sum() * (torch.nan if is_late and "nan" in WAYS else 1))
        if step.number == 10 and "stops" in WAYS:
            job.stop()
        if step.number == 4 and "unsaved" in WAYS:
            lose_the_volume()
        if step.number > 4:
            Path("ready" if "endless" in WAYS else "trains").touch()
        time.sleep(0.05)
        while (
            step.number == 8
            and "one_raises" in WAYS
            and "stays out; the job goes on" not in Path("output.txt").read_text()
        ):
            time.sleep(0.05)
    if "export_fails" in WAYS:
        raise OSError("the export fails")
    if "export_lasts" in WAYS:
        wait()


if "plain" not in WAYS:
    train()
elif "raises" in WAYS and int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1:
    raise OSError("the step fails")
elif "endless" in WAYS:
    wait()
