"""The training script of the jobs that release 2782de28 stored: ``train.py DATA``.

It uses only what the manual of that release describes, so every later release must run it. A step needs all
replicas, which makes the result independent of timing. The jobs' descriptions hold a digest of this file, so
do not edit it.

    indexed       a shuffled list
    mixture       FSDP, with a ``Mixture`` that gets other weights and a new part once ``remixed`` exists
    stream        a plain DataLoader over a stream that has a ``state_dict``
    shuffled      a stream of the library datasets with a shuffle buffer
    huggingface   the Trainer of transformers, with ``resume_from_checkpoint``

A restart must have the same arguments, so files in the working directory steer the script. It waits in step N
while ``hold-N`` exists. It appends the number of each update to ``updates.txt``, and writes ``end.txt``.
"""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Mixture, Sharded, Trainer, job_size, replica_mesh

WIDTH = 4
STEPS = 12
DATA = sys.argv[1]


def sample(index):
    return torch.tensor([(31 * index + 7 * column * column) % 101 for column in range(WIDTH)]) / 101


def hold(step):
    if Path(f"hold-{step}").exists():
        Path("held").touch()
    while Path(f"hold-{step}").exists():
        time.sleep(0.05)


def note_update(step):
    with Path("updates.txt").open("a") as file:
        file.write(f"{step}\n")


class Stream(IterableDataset):
    position = 0

    def __iter__(self):
        while self.position < 100:
            self.position += 1
            yield sample(self.position)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]
        if self.position > 2:  # a new job tries out the state after its first batch
            Path("bookmark-loaded").touch()


def shuffled(shard, shards):
    import datasets

    def collate(rows):
        return torch.stack([sample(row["index"]) for row in rows[:2]])

    rows = datasets.IterableDataset.from_generator(lambda: ({"index": index} for index in range(5000)))
    # Large batches, because the buffer is stored only once in 1,000 rows.
    return DataLoader(rows.shuffle(seed=0, buffer_size=8), 300, collate_fn=collate)


def data():
    if DATA == "stream":
        return Sharded(lambda shard, shards: DataLoader(Stream(), 2), batch_size=2, bookmark_every=2)
    if DATA == "shuffled":
        return Sharded(shuffled, batch_size=2, bookmark_every=2)
    rows = [sample(index) for index in range(100)]
    if DATA == "mixture" and Path("remixed").exists():
        rows = Mixture([rows[:60], rows[60:70], rows[70:]], [0.2, 0.4, 0.4])
    elif DATA == "mixture":
        rows = Mixture([rows[:60], rows[60:70]], [0.7, 0.3])
    return DataLoader(rows, 2, shuffle=True)


def own_loop(model):
    if DATA == "mixture":
        fully_shard(model, mesh=replica_mesh())
    job = Trainer(
        model,
        torch.optim.AdamW(model.parameters(), lr=0.01),
        data(),
        after_update=lambda update: note_update(update.step),
        save_every=4,
        audit=True,
        config={"min_replicas": job_size().replicas},
    )
    for step in job.steps(until=STEPS):
        hold(job.step + 1)
        for rows in step:
            step.backward(model(rows)["loss"])
    return job


def huggingface(model):
    import transformers

    from fthsdp.huggingface import fault_tolerant

    class Steering(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **others):
            hold(state.global_step + 1)

        def on_step_end(self, args, state, control, **others):
            note_update(state.global_step)

    arguments = transformers.TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        learning_rate=0.01,
        save_steps=4,
        save_only_model=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    rows = [{"rows": sample(index)} for index in range(100)]
    make = fault_tolerant(transformers.Trainer)
    trainer = make(model=model, args=arguments, train_dataset=rows, callbacks=[Steering()])
    trainer.train(resume_from_checkpoint=Path("output/checkpoint-4").exists())
    return trainer.job


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))

    def forward(self, rows):
        return {"loss": (self.layers(rows) - rows.flip(1)).square().mean()}


def main():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Model()
    job = huggingface(model) if DATA == "huggingface" else own_loop(model)
    values = []
    for value in model.state_dict().values():
        values += (value.full_tensor() if isinstance(value, DTensor) else value).flatten().tolist()
    if job.is_main:
        Path("end.txt").write_text(json.dumps(values))
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()  # gloo's threads can abort an interpreter that exits under them


if __name__ == "__main__":
    main()
