"""A pretraining loop under DDP, with a memory map, autocast, torch.compile, accumulation and W&B."""

from contextlib import nullcontext

import torch
import torch.distributed as dist
import wandb
from torch.distributed.elastic.multiprocessing.errors import record
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from tests.jobs.ordinary import witness
from tests.jobs.ordinary.pretraining import parts


@record
def main():
    args = parts.arguments()
    dist.init_process_group("gloo")
    is_master = dist.get_rank() == 0
    if is_master:
        wandb.init(project="pretraining", mode="offline")
    torch.manual_seed(0)
    gpt = parts.Gpt()
    optimizer = torch.optim.AdamW(gpt.parameters())
    model = DistributedDataParallel(torch.compile(gpt))
    tokens = parts.Tokens(8, 4096)
    batches = iter(DataLoader(tokens, parts.BATCH, sampler=DistributedSampler(tokens, shuffle=False)))
    held_out = DataLoader(parts.Tokens(0, 8), parts.BATCH)

    for step in range(args.steps):
        if step % parts.EVALUATE_EVERY == 0:
            validation = parts.evaluate(model, held_out)
            if is_master:
                wandb.log({"validation": validation}, step=step + 1)
        for group in optimizer.param_groups:
            group["lr"] = parts.learning_rate(step, args.steps)
        for index in range(parts.ACCUMULATION):
            x, y = next(batches)
            witness.microbatch(step, x)
            with nullcontext() if index == parts.ACCUMULATION - 1 else model.no_sync():
                with torch.autocast("cpu", torch.bfloat16):
                    loss = model(x, y)
                (loss / parts.ACCUMULATION).backward()
        torch.nn.utils.clip_grad_norm_(gpt.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if is_master:
            print(f"step {step}: loss {loss.item():.4f}")
            wandb.log({"loss": loss.item()}, step=step + 1)
    if is_master:
        torch.save(gpt.state_dict(), "final.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
