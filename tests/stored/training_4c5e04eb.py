"""The script of the jobs that store the seeds of release 4c5e04eb: ``seeds.py SEED [NAME]``.

It trains as the kind ``seeded`` of ``added.py`` beside it, which is ``training_843abcd9.py``. Each replica
adds its number to the seed, and ``NAME`` changes nothing. The jobs' descriptions hold a digest of this file,
so do not edit it.
"""

import json
import os
import random
import sys
from pathlib import Path

import added
import numpy as np
import torch
import train

from fthsdp import Trainer, job_size


def main(seed):
    torch.set_num_threads(1)
    model = train.Model("seeded")
    for set_seed in (torch.manual_seed, random.seed, np.random.seed):
        set_seed(seed + int(os.environ["FTHSDP_REPLICA"]))
    optimizer, scheduler = train.optimizer_and_scheduler(model)
    job = Trainer(
        model,
        optimizer,
        added.data("seeded"),
        scheduler=scheduler,
        after_update=lambda update: train.note_update(update.step),
        save_every=4,
        config={"min_replicas": job_size().replicas},
    )
    for step in job.steps(until=train.STEPS):
        train.hold(job.step + 1)
        for rows in step:
            step.backward(train.loss_of(model, torch.nn.functional.dropout(rows, 0.25), 0.0))
    if job.is_main:
        Path("end-0.txt").write_text(json.dumps(train.weights_of(model)))


if __name__ == "__main__":
    main(int(sys.argv[1]))
