"""Measures the sample that lets a save verify its copy, as a share of a plain step's CPU time.

python -m benchmarks.training.save_check
"""

from __future__ import annotations

import statistics
import time

import torch

from ftruntime.train.state.trainee import TorchTrainee

TOKENS = 256  # few, because the sample costs the same for any batch


def share(width: int, layers: int) -> str:
    model = torch.nn.Sequential(
        *(torch.nn.TransformerEncoderLayer(width, 4, 4 * width) for _ in range(layers))
    )
    optimizer = torch.optim.AdamW(model.parameters())
    trainee = TorchTrainee(model, optimizer)
    steps, samples = [], []
    for _ in range(9):
        began = time.process_time()
        optimizer.zero_grad()
        model(torch.randn(TOKENS, width)).square().mean().backward()
        optimizer.step()
        updated = time.process_time()
        trainee.sample_state()
        samples.append(time.process_time() - updated)
        steps.append(updated - began)
    step_s, sample_s = statistics.median(steps), statistics.median(samples)
    size = sum(param.numel() for param in model.parameters())
    return f"| {size:,} | {1e3 * step_s:.0f} ms | {1e3 * sample_s:.2f} ms | {sample_s / step_s:.2%} |"


if __name__ == "__main__":
    torch.set_num_threads(1)
    print("| parameters | step | sample | share |\n|--:|--:|--:|--:|")
    for shape in ((64, 2), (256, 4), (512, 8)):
        print(share(*shape))
