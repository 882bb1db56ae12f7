"""A small training script for ``fthsdp launch``. It prints the numbers of the samples of each microbatch."""

import os
import time

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer
from ftruntime.train import replica_mesh


def main():
    if os.path.exists(f"{os.environ['FTHSDP_JOURNALS']}/broken-{os.environ['FTHSDP_REPLICA']}"):
        raise SystemExit(76)  # for good, since any other failure is retried while another replica trains
    torch.manual_seed(0)
    model, x = torch.nn.Linear(4, 2), torch.randn(65_536, 4)
    if os.environ["WORLD_SIZE"] != "1":
        fully_shard(model, mesh=replica_mesh())
    data = DataLoader(TensorDataset(x, torch.arange(len(x))), 4 // int(os.environ["WORLD_SIZE"]))
    optimizer = torch.optim.AdamW(model.parameters())
    config = {"checkpoints_kept": 50, "timeouts": {"start_grace": 2.0}}
    job = Trainer(
        model,
        optimizer,
        data=data,
        save_every=10,
        config=config,
        warm_up=False,
        audit=True,
        within_replica=True,
    )
    for step in job.steps(until=10_000):
        for inputs, numbers in step:
            time.sleep(0.1)
            os.write(1, f"samples {step.number} {numbers.tolist()}\n".encode())
            step.backward(model(inputs).pow(2).mean())


if __name__ == "__main__":
    main()
