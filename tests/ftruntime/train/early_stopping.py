"""A job that stops early, by ``job.stop()`` or by ``break``. Each rank writes what it has seen to a file."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh

EVALUATED_AT = 3


class Attach(torch.autograd.Function):
    """Gives ``extra`` a gradient of one, as mixture-of-experts layers do with their balancing loss."""

    @staticmethod
    def forward(ctx, hidden, extra):
        return hidden.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad, torch.ones(())


def main(how):
    """The gradient of the weight is the sample, and the attached gradient of the bias is one more."""
    model = fully_shard(nn.Linear(1, 2), mesh=replica_mesh())
    seen = []

    def before_update(update):
        gradients = [param.grad.full_tensor().flatten()[0].item() for param in model.parameters()]
        seen.append([*gradients, dict(update.metrics)])
        if "validation" in update.metrics:
            job.stop()

    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    data = DataLoader(torch.arange(1.0, 5000.0)[:, None], 1)
    job = Trainer(model, optimizer, data, metrics=["sample", "validation"], before_update=before_update)
    for step in job.steps(until=1000):
        if how == "break" and step.number == EVALUATED_AT and step.due(every=1, all_replicas=True):
            with job.pause():  # the first replica leaves while the second still evaluates
                Path(f"evaluating-{job.me.replica}").touch()
                while not Path(f"evaluating-{1 - job.me.replica}").exists():
                    time.sleep(0.02)
                time.sleep(2.0 * job.me.replica)  # makes that order likely; the result must not depend on it
            if job.me.replica == 0:
                break
        elif step.number >= EVALUATED_AT and step.due(every=EVALUATED_AT):
            if how == "break":
                break
            with job.pause():
                job.share(validation=0.5)
        for x in step:
            out = model(torch.cat([x, 0 * x]))
            step.backward(Attach.apply(out, out[1, 0])[0, 0], weight=x.item())
            step.log(sample=x.item())
        time.sleep(0.02)
    result = {"step": job.step, "is_main": job.is_main, "updates": seen}
    Path(f"result-{os.environ['FTHSDP_REPLICA']}-{os.environ['RANK']}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1])
