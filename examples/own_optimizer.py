"""A small framework that owns its gradients and its optimizer, trained through ``fthsdp.Job``.

    fthsdp launch --replicas 2 --ranks 2 -- examples/own_optimizer.py

The model computes in bfloat16. Each rank keeps one shard of the float32 master weights and of the momentum.
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Job, replica_mesh


class ShardedMomentum:
    """Trains ``model`` with momentum. The ranks of the replica share the work of the optimizer."""

    def __init__(self, model):
        self.model = model.bfloat16()
        self.ranks = dist.get_world_size() if dist.is_initialized() else 1
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.master = self.own_part(parameters_to_vector(model.parameters()).detach().float()).clone()
        self.state = {"momentum": torch.zeros_like(self.master)}

    def own_part(self, flat):
        return flat.view(self.ranks, -1)[self.rank]

    def body(self, step):
        self.model.zero_grad()
        for x, y in step:
            loss = nn.functional.mse_loss(self.model(x.bfloat16()).float(), y, reduction="sum")
            loss.backward()
            step.record(loss.detach(), weight=y.numel())
        gradient = parameters_to_vector(param.grad for param in self.model.parameters()).float()
        if self.ranks > 1:
            dist.all_reduce(gradient)
        step.submit({"master": self.own_part(gradient)})

    def apply(self, update):
        self.master -= 0.05 * self.state["momentum"].mul_(0.9).add_(self.master.grad)
        self.refresh()

    def refresh(self):
        parts = [torch.empty_like(self.master) for _ in range(self.ranks)]
        if self.ranks > 1:
            dist.all_gather(parts, self.master)
        flat = torch.cat(parts) if self.ranks > 1 else self.master
        vector_to_parameters(flat.bfloat16(), self.model.parameters())


def build(framework=ShardedMomentum, **options):
    """Return a job and the body of its loop."""
    torch.manual_seed(0)
    inputs = torch.randn(256, 8)
    loader = DataLoader(TensorDataset(inputs, inputs.flip(1)), batch_size=4)
    one = framework(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8)))
    own = {"apply": one.apply, "refresh": one.refresh, "state": {"optimizer": one.state}, "max_norm": 1.0}
    return Job({"master": one.master}, None, loader, **(own | options)), one.body


def report(update):
    if update.is_main and update.step % 10 == 0:
        print(f"step {update.step}: loss {update.loss:.4f}")


if __name__ == "__main__":
    replica_mesh()
    job, body = build(after_update=report, save_every=10)
    for step in job.steps(until=40):
        body(step)
