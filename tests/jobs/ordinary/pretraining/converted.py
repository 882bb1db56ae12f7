"""``stock.py`` as docs/convert.md converts it."""

import torch
import wandb
from torch.distributed.elastic.multiprocessing.errors import record
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device
from tests.jobs.ordinary import witness
from tests.jobs.ordinary.pretraining import parts

recent = {"points": []}  # a rank that becomes the main one logs these again


def log(update):
    point = update.step, {"loss": update.loss, **update.metrics}
    points = recent["points"] = [*recent["points"][-199:], point]
    if not update.is_main:
        wandb.finish()
        return
    if wandb.run is None:
        wandb.init(project="pretraining", mode="offline", id="gpt", resume="allow")
    else:
        points = points[-1:]
    for step, values in points:
        wandb.log(dict(values), step=step)


@record
def main():
    args = parts.arguments()
    torch.manual_seed(0)
    gpt = parts.Gpt().to(local_device())
    optimizer = torch.optim.AdamW(gpt.parameters())
    model = torch.compile(gpt)
    loader = DataLoader(parts.Tokens(8, 4096), parts.BATCH)
    held_out = DataLoader(parts.Tokens(0, 8), parts.BATCH)

    job = Trainer(
        model,
        optimizer,
        loader,
        lr=lambda step: parts.learning_rate(step, args.steps),
        accumulation=parts.ACCUMULATION,
        max_norm=1.0,
        state={"recent": recent},
        metrics=["validation"],
        after_update=log,
    )
    for step in job.steps(until=args.steps):
        if step.due(every=parts.EVALUATE_EVERY):
            with job.pause():
                job.share(validation=parts.evaluate(model, held_out))
        for x, y in step:
            witness.microbatch(step.number, x)
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(x, y)
            step.backward(loss)
            if job.is_main:
                print(f"step {step.number}: loss {loss.item():.4f}")
    if job.is_main:
        torch.save(gpt.state_dict(), "final.pt")
    wandb.finish()


if __name__ == "__main__":
    main()
