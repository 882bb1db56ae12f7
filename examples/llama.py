"""Llama 3 with FSDP, tensor and pipeline parallelism, on random tokens. It has 8B parameters by default.

fthsdp run --mock-gpu h100:8 --replicas 2 --ranks 256 --random-faults 2 -- examples/llama.py --tp 8 --pp 2
"""

import argparse
from collections import OrderedDict

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device, replica_mesh

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--layers", type=int, default=32)
parser.add_argument("--width", type=int, default=4096, help="a multiple of 64")
parser.add_argument("--words", type=int, default=128256)
parser.add_argument("--length", type=int, default=2048)
parser.add_argument("--tp", type=int, default=1, choices=[1, 2, 4, 8])
parser.add_argument("--pp", type=int, default=1)
parser.add_argument("--steps", type=int, default=8)
args = parser.parse_args()
if args.layers % args.pp:
    parser.error(f"--layers {args.layers} must be a multiple of --pp {args.pp}")
WIDTH = args.width
HEAD = WIDTH // 32
BATCH = 2


def rotated(x: Tensor) -> Tensor:
    """Apply rotary position embeddings."""
    speeds = 500_000 ** -(torch.arange(0, HEAD, 2, device=x.device) / HEAD)
    angles = torch.outer(torch.arange(args.length, device=x.device), speeds)
    pairs = torch.view_as_complex(x.float().unflatten(-1, (-1, 2)))
    return torch.view_as_real(pairs * torch.polar(torch.ones_like(angles), angles)).flatten(-2).type_as(x)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm, self.norm = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.query, self.out = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2))
        self.key, self.value = (nn.Linear(WIDTH, WIDTH // 4, bias=False) for _ in range(2))
        self.gate, self.up = (nn.Linear(WIDTH, WIDTH * 7 // 2, bias=False) for _ in range(2))
        self.down = nn.Linear(WIDTH * 7 // 2, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        normed = self.attention_norm(x)
        q, k, v = (
            f(normed).unflatten(-1, (-1, HEAD)).transpose(1, 2) for f in (self.query, self.key, self.value)
        )
        mixed = F.scaled_dot_product_attention(rotated(q), rotated(k), v, is_causal=True, enable_gqa=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        normed = self.norm(x)
        return x + self.down(F.silu(self.gate(normed)) * self.up(normed))


def summed_loss(logits: Tensor, labels: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1).float(), labels.flatten(), reduction="sum")


mesh = replica_mesh(pp=args.pp, dp=-1, tp=args.tp)
stage, count = mesh["pp"].get_local_rank(), args.layers // args.pp
torch.manual_seed(0)
with local_device():
    blocks = {f"block{number}": Block() for number in range(stage * count, (stage + 1) * count)}
    first = {"embedding": nn.Embedding(args.words, WIDTH)} if stage == 0 else {}
    model = nn.Sequential(OrderedDict(first | blocks))
    if stage == args.pp - 1:
        model.add_module("norm", nn.RMSNorm(WIDTH))
        model.add_module("head", nn.Linear(WIDTH, args.words, bias=False))
for block in blocks.values() if args.tp > 1 else ():
    columns = {name: ColwiseParallel() for name in ("query", "key", "value", "gate", "up")}
    parallelize_module(block, mesh["tp"], columns | {"out": RowwiseParallel(), "down": RowwiseParallel()})
for module in (*blocks.values(), model):
    fully_shard(module, mesh=mesh["dp"], mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
if args.pp > 1:
    own = PipelineStage(model, stage, args.pp, local_device(), group=mesh["pp"].get_group())
    schedule = ScheduleGPipe(own, BATCH, summed_loss, scale_grads=False)

corpus = torch.randint(args.words, (1 << 18,), generator=torch.Generator().manual_seed(0))
loader = DataLoader(corpus.unfold(0, args.length + 1, 1), BATCH, shuffle=True)
groups = [[p for p in model.parameters() if p.device_mesh.ndim == dims] for dims in (1, 2)]  # one mesh each
optimizer = torch.optim.AdamW([{"params": group} for group in groups if group], fused=True)
job = Trainer(model, optimizer, loader, mesh=mesh, max_norm=1.0, save_every=3)
for step in job.steps(until=args.steps):
    for tokens in step:
        x, y = tokens[:, :-1], tokens[:, 1:]
        if args.pp > 1:
            losses: list[Tensor] = []
            schedule.step(*([x] if stage == 0 else []), target=y, losses=losses)
            step.record(sum(losses), weight=y.numel())
        else:
            step.backward(summed_loss(model(x), y) / y.numel())
