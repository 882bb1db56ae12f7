"""A CUDA training job with a choice of planted mistakes, for ``fthsdp run`` to find (docs/dry-runs.md).

fthsdp run --mock-gpu h100:2 --replicas 2 -- examples/rehearse.py --mistake event
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from fthsdp import RandomBatches, Trainer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--mistake", choices=["memory", "mesh", "event", "timeout"])
parser.add_argument("--width", type=int, default=32768)
parser.add_argument("--length", type=int, default=65536)
parser.add_argument("--steps", type=int, default=10)
args = parser.parse_args()

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("cpu:gloo,cuda:nccl")
ranks = dist.get_world_size()
shape = (2, ranks // 2) if args.mistake == "mesh" else (1, ranks)
mesh = init_device_mesh("cuda", shape, mesh_dim_names=("dp_replicate", "dp_shard"))

with torch.device("cuda"):
    layers = [nn.Linear(args.width, args.width, bias=False) for _ in range(2)]
    model = nn.Sequential(nn.Embedding(256, args.width), *layers, nn.Linear(args.width, 256, bias=False))
for module in (*layers, model):
    fully_shard(module, mesh=mesh["dp_shard"], mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))

batch = 8 if args.mistake == "memory" else 1
data = RandomBatches(lambda: torch.randint(256, (batch, args.length + 1)), batch)
config = {"timeouts": {"chunk": 0.2, "round": 0.5} if args.mistake == "timeout" else {}}
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
job = Trainer(model, optimizer, data=data, max_norm=1.0, save_every=4, config=config)

side = torch.cuda.Stream()
for step in job.steps(until=args.steps):
    for tokens in step:
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            targets = tokens[:, 1:].flatten().clone()
        logits = model(tokens[:, :-1])
        if args.mistake != "event":
            torch.cuda.current_stream().wait_stream(side)
        step.backward(nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets))
