"""Compares the peak of a GPU's memory with and without overlap, and counts the buckets that leave early."""

import gc
import json
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.train.loop._overlap import OverlappedGradients

WIDTH = 4096
BUCKET_BYTES = 4 * WIDTH**2


def train(name, rows, dtype=torch.float32):
    model, options = models[dtype], {"device": "cuda", "dtype": dtype}
    job = Trainer(model, torch.optim.SGD(model.parameters()), DataLoader(range(99)), job=name)
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    if name.startswith("full"):
        torch.empty((torch.cuda.mem_get_info()[0] - BUCKET_BYTES // 2) // 4, **options)
    for step in job.steps(3):
        for _ in step:
            is_long = name.startswith("longer") and step.number == 2 and job.me.position == 1
            step.backward(model(torch.ones(rows * (1 + is_long), WIDTH, **options)).mean())
        early = len(getattr(job._body.gradients, "_early", ()))
    return torch.cuda.max_memory_allocated(), early


CASES = {
    "large batch": (4 * WIDTH,),
    "bfloat16": (8 * WIDTH, torch.bfloat16),
    "medium batch": (5 * WIDTH // 4,),
    "longer batch": (4 * WIDTH,),
    "small batch": (8,),
    "full GPU": (4 * WIDTH,),
}

if __name__ == "__main__":
    replica_mesh()
    models = {
        dtype: nn.Sequential(*(nn.Linear(WIDTH, WIDTH, False, "cuda", dtype) for _ in range(6)))
        for dtype in (torch.float32, torch.bfloat16)
    }
    gc.freeze()  # each Trainer searches the heap
    for name, case in CASES.items():
        peak, early = train(name.replace(" ", "-"), *case)
        with patch.object(OverlappedGradients, "suits", return_value=False):
            plain_peak, _ = train(name.replace(" ", "_") + "-plain", *case)
        with open("counts.jsonl", "a") as file:
            print(json.dumps({"name": name, "early": early, "growth": peak - plain_peak}), file=file)
