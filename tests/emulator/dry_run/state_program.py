"""A job with large and small tensors in its state. Its arguments choose features and mistakes."""

import sys

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

from fthsdp import Sharded, Trainer, replica_mesh

WIDTH = 1536
words = sys.argv[1:]


class Average:
    def __init__(self, device):
        self.device = device
        self.value = torch.zeros(WIDTH, WIDTH, device="cuda")

    def state_dict(self):
        return {"value": self.value.to(self.device, copy=True)}

    def load_state_dict(self, state):
        self.value.copy_(state["value"].half() if "rounds" in words else state["value"])


def after_update(update):
    for average in averages.values():
        average.value.mul_(0.9).add_(update.grad_norm)
    for kept, param in zip(ema.values(), model.parameters(), strict=True):
        kept.lerp_(param.detach(), 0.1)
    if "queue" in words:
        queue[update.step] = update.grad_norm


def before_update(update):
    for param in model.parameters():
        param.grad.div_(1 + param.grad.norm())


def stream(shard, shards):
    return (torch.arange(4) + 4 * number for number in range(shard, WIDTH // 4, shards))


mesh = replica_mesh()
with torch.device("cuda"):
    model = nn.Sequential(nn.Embedding(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    queue = torch.zeros(WIDTH, WIDTH)
model[2].weight = model[0].weight
model.to(torch.bfloat16 if "bfloat16" in words else torch.float32)
if "plain" not in words:
    fully_shard(model, mesh=mesh)
if "nesterov" in words:
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9, nesterov=True, foreach=True)
elif "muon" in words:
    matrices, vectors = ([p for p in model.parameters() if p.ndim == dims] for dims in (2, 1))
    optimizer = [torch.optim.Muon(matrices), torch.optim.Adafactor(vectors)]
else:
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
averages = {"on_gpu": Average("cuda"), "on_host": Average("cpu")}
ema = {name: param.detach().clone() for name, param in model.named_parameters()}
job = Trainer(
    model,
    optimizer,
    Sharded(stream, 4, bookmark_every=2),
    batch="constant",
    state={**averages, "ema": ema, "history": {"queue": queue}},
    before_update=before_update,
    after_update=after_update,
    offload="offload" in words,
    losses={"both": model, "middle": model[1]} if "losses" in words else None,
    save_every=2,
)
for step in job.steps(until=6):
    for x in step:
        if "losses" in words:
            for name in ("both", "middle"):
                step.backward(model(x).square().mean(), name=name)
        else:
            step.backward(model(x).square().mean())
