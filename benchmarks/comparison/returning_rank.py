"""The training script of ``time_to_return.py``: ``returning_rank.py STATE_BYTES COMPUTE_SECONDS FOLDER``.

It does what ``rank_torchft.py`` does, with the Trainer: a step sleeps, and most of the state is not trained.
"""

from __future__ import annotations

import json
import os
import sys
import time

import torch
from torch.utils.data import DataLoader

from fthsdp import Trainer, Update


def report(what: str, step: int = 0, members: int = 0) -> None:
    name = f"{os.environ['FTHSDP_REPLICA']}-{os.environ['FTHSDP_LIFE']}.report"
    with open(os.path.join(sys.argv[3], name), "a") as file:
        print(json.dumps([time.monotonic(), what, step, members, os.getpid()]), file=file)


def updated(update: Update) -> None:
    report("commit", update.step, update.replicas)


def main() -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    rest = {"rest": torch.zeros(int(sys.argv[1]) // 4)}
    optimizer = torch.optim.AdamW(model.parameters())
    data = DataLoader(torch.randn(4096, 8), 4)  # type: ignore[arg-type, var-annotated]
    job = Trainer(model, optimizer, data=data, state={"more": rest}, after_update=updated, save_last=False)
    for step in job.steps(until=10**6):
        for inputs in step:
            time.sleep(float(sys.argv[2]))
            step.backward(model(inputs).square().mean())
            if not step.warm_up:
                report("gradient", step.number)


if __name__ == "__main__":
    main()
