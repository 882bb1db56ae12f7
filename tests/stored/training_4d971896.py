"""The script of the jobs that store what release 4d971896 added: ``added.py KIND``.

``train.py`` beside it is ``training_e153df53.py``, whose files steer this script too. The jobs' descriptions
hold a digest of both, so do not edit them.

    drawing     a stream that shuffles itself in each epoch, and draws noise from all three global generators
    decorated   ``main`` has a decorator and its loop a ``break``, so that the release stores a trial step
    penalties   a sweep over a tensor, so that only their trial steps tell the jobs apart
    logging     the Trainer of transformers, which logs every step
    bucket      a slow first step, which the launcher notes
"""

import json
import random
import sys
import time
from functools import partialmethod
from pathlib import Path

import numpy as np
import torch
import train
from torch.distributed.elastic.multiprocessing.errors import record
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Sharded, Trainer

ENDED = []  # the models of the finished trials


class Drawing(IterableDataset):
    def __init__(self, shard, shards):
        self.indices = list(range(shard, 16, shards))
        self.shuffler = random.Random(shard)

    def __iter__(self):
        self.shuffler.shuffle(self.indices)
        for index in self.indices:
            yield train.sample(index) + torch.rand(train.WIDTH) + random.random() + np.random.rand()


def shard_of(shard, shards):
    return DataLoader(Drawing(shard, shards), train.BATCH)


def logging_trainer(model):
    import transformers

    arguments = transformers.TrainingArguments
    arguments.__init__ = partialmethod(arguments.__init__, logging_steps=1)
    return train.huggingface(model)


def own_loop(model, kind, penalty):
    optimizer, scheduler = train.optimizer_and_scheduler(model)
    job = Trainer(
        model,
        optimizer,
        Sharded(shard_of, train.BATCH, bookmark_every=2) if kind == "drawing" else train.data("indexed"),
        scheduler=scheduler,
        after_update=lambda update: train.note_update(len(ENDED) * train.STEPS + update.step),
        save_every=4,
    )
    for step in job.steps(until=train.STEPS):
        train.hold(len(ENDED) * train.STEPS + job.step + 1)
        if Path(f"break-{job.step + 1}").exists():
            break
        if kind == "bucket" and not step.warm_up and not Path("updates.txt").exists():
            time.sleep(15)
        for rows in step:
            step.backward(train.loss_of(model, rows, penalty))
    return job


def trial(kind, penalty):
    model = train.Model(kind)
    job = logging_trainer(model) if kind == "logging" else own_loop(model, kind, penalty)
    if job.is_main:
        Path(f"end-{len(ENDED)}.txt").write_text(json.dumps(train.weights_of(model)))
    ENDED.append(model)


@record
def main(kind):
    torch.set_num_threads(1)
    if kind == "penalties":
        for penalty in torch.tensor(train.PENALTIES):
            trial(kind, penalty)
    else:
        trial(kind, 0.0)


if __name__ == "__main__":
    main(sys.argv[1])
