"""Trains a small GPT. gpt.py is plain PyTorch, and gpt_ft.py the same with fault tolerance."""

import math

import torch
from gpt_model import GPT, options, sequences
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device

args = options(__doc__)
torch.manual_seed(1337)
device = local_device()
training, validation = sequences(args.text, args.block)
loader = DataLoader(training, batch_size=args.batch, shuffle=True, drop_last=True)
model = GPT(args.block, args.width).to(device)
optim = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0.1)


def get_lr(number):
    """A linear warm-up, and a cosine."""
    return 5e-3 * min(1, (number + 1) / 10) * (0.55 + 0.45 * math.cos(math.pi * number / args.steps))


@torch.no_grad()
def evaluate_and_save(number):
    model.eval()
    losses = [model(x.to(device), y.to(device)) for x, y in DataLoader(validation, batch_size=args.batch)]
    model.train()
    print(f"step {number}: validation loss {torch.stack(losses).mean():.4f}", flush=True)
    torch.save(model.state_dict(), args.out)


job = Trainer(model, optim, data=loader, accumulation=args.accum, lr=get_lr, max_norm=1.0)
for step in job.steps(until=args.steps):
    if step.due(every=args.eval_every):
        evaluate_and_save(step.number)
    for x, y in step:
        step.backward(model(x, y), weight=y.numel())
if job.is_main:
    evaluate_and_save(args.steps)
