"""Counts the buckets that leave early on a GPU, and the copies of the gradients at its peak of memory."""

import gc
import json
import sys
from itertools import pairwise

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.train.loop._pass_memory import RESERVE

WIDTH = 4096
BUCKET_BYTES = 4 * WIDTH**2
NAMES = ["float32", "bfloat16", "mixed", "kept tensor", "longer batch", "far longer batch", "evaluation"]
NAMES += ["sudden evaluation", "sudden collective", "nearly full GPU", "full GPU"]


def free_bytes():
    return torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved() - torch.cuda.memory_allocated()


@torch.no_grad()
def evaluate(size):
    torch.empty(size // 4, device="cuda")


def train(name):
    dtype = torch.bfloat16 if name in ("bfloat16", "mixed") else torch.float32
    widths = [WIDTH] * 6 + [WIDTH // 2 if name == "mixed" else WIDTH]
    model = nn.Sequential(*(nn.Linear(*shape, False, "cuda", dtype) for shape in pairwise(widths)))
    for layer in model if name == "mixed" else ():
        layer.scale = nn.Parameter(torch.ones(layer.out_features, device="cuda"))
        layer.register_forward_hook(lambda layer, inputs, x: x * layer.scale.to(dtype))
    options = {"batch": "constant"} if sys.argv[1:] else {"job": name.replace(" ", "-")}
    metrics = []
    if name == "sudden collective":  # which repeats the step of the first evaluation
        options |= {"accumulation": 2, "metrics": ["always", "once"]}
        options["after_update"] = lambda update: metrics.append(update.metrics)
    job = Trainer(model, torch.optim.SGD(model.parameters()), DataLoader(range(99)), **options)
    model(torch.ones(8, WIDTH, device="cuda", dtype=dtype)).sum().backward()  # for cuBLAS's workspaces
    model.zero_grad()
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    before, early, reasons, kept = torch.cuda.memory_allocated(), [], [], []
    if "full" in name:
        room = (2.5 if "nearly" in name else 0.5) * BUCKET_BYTES
        evaluate(int((1 - RESERVE) * (free_bytes() + before) - before - room))
        torch.cuda.empty_cache()
    for step in job.steps(4 if "sudden" in name else 3):
        differs = step.number and job.me.position == job.me.ranks - 1
        if name == "kept tensor" and differs:
            kept.append(torch.empty(WIDTH, WIDTH, device="cuda"))
        for _ in step:
            rows = {"longer batch": 32, "far longer batch": 4096}.get(name, 8) if differs else 8
            loss = model(torch.ones(rows, WIDTH, device="cuda", dtype=dtype)).mean()
            if name == "sudden collective" and step.number:
                loss.register_hook(lambda grad: torch.distributed.all_reduce(grad.clone()))
            step.backward(loss, 1 + job.me.position)
        if name == "sudden collective":
            job.share(always=step.number, **({"once": step.number} if step.due(1) else {}))
        gradients = job._body.gradients
        if name == "float32":  # before the script can wait for its loss
            assert bool(job.trainee._means) == step.first_attempt
        if name == "evaluation":
            step.due(2)
        if "sudden" in name and differs and step.number % 2 and step.first_attempt:
            # It leaves less than one bucket free beside the rank's own gradients.
            evaluate(free_bytes() + (len(gradients.step.overlap.early) - 1) * BUCKET_BYTES)
        if step.first_attempt:
            early.append(len(gradients.step.overlap.early))
            reasons.append(gradients.why_late())
    assert ["memory" in reason for reason in reasons] == [count < 6 for count in early], (name, reasons)
    if name == "sudden collective":
        assert metrics == [{"always": number, "once": number} for number in range(4)], metrics
    copies = (torch.cuda.max_memory_allocated() - before) / sum(p.nbytes for p in model.parameters())
    return {"name": name, "early": early, "copies": copies}


if __name__ == "__main__":
    replica_mesh()
    gc.freeze()  # each Trainer searches the heap
    for name in sys.argv[1:] or NAMES:
        with open("counts.jsonl", "a") as file:
            print(json.dumps(train(name)), file=file)
