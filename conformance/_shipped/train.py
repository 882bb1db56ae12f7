"""The script of the suite's dry run: a small model under FSDP2."""

from typing import Any

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from ftruntime.train import Trainer, replica_mesh


def main() -> None:
    """Train twelve steps. With a constant batch, each must equal that of a job without faults."""
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 2 * mesh.size()).to(mesh.device_type)
    fully_shard(model, mesh=mesh)
    rows: Any = torch.randn(1 << 14, 8)
    loader = DataLoader(rows, batch_size=2, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters())
    job = Trainer(model, optimizer, loader, max_norm=1.0, save_every=2, batch="constant", audit=True)
    for step in job.steps(until=12):
        for x in step:
            step.backward(model(x).square().mean())


if __name__ == "__main__":
    main()
