"""The training script of the jobs that release e153df53 stored: ``train.py KIND``.

It uses only what the manual of that release describes, so every later release must run it. A step needs all
replicas, which makes the result independent of timing. The jobs' descriptions hold a digest of this file, so
do not edit it.

    indexed       a list, which is read in order
    mixture       a ``Mixture`` that gets other weights and a new part once ``remixed`` exists
    stream        a plain DataLoader over a stream that has a ``state_dict``
    frozen        a tied weight, and a frozen one that is large enough for its own file and for XXH3
    sweep         three trials, which differ in a value in the loss
    huggingface   the Trainer of transformers, with ``resume_from_checkpoint``

A restart must have the same arguments, so files in the working directory steer the script. It waits in step N
while ``hold-N`` exists, and raises there if ``fail-N`` does. It appends the number of each update to
``updates.txt``, and writes ``end-TRIAL.txt``. These files count the steps of all trials together.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import Mixture, Sharded, Trainer, job_size

WIDTH = 4
STEPS = 12
ROWS = 36
BATCH = 2
PENALTIES = (0.0, 0.5, 2.0)


def sample(index):
    return torch.tensor([(31 * index + 7 * column * column) % 101 for column in range(WIDTH)]) / 101


def hold(step):
    if Path(f"fail-{step}").exists():
        raise RuntimeError(f"step {step} was told to fail")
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
        while self.position < ROWS:
            self.position += 1
            yield sample(self.position - 1)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]
        if self.position > BATCH:  # a new job tries out the state after its first batch
            Path("bookmark-loaded").touch()


class Model(nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
        self.table = None
        if kind == "frozen":
            self.table = nn.Parameter(sample(1).repeat(300_000, 1), requires_grad=False)
            self.layers[2].weight = self.layers[0].weight

    def forward(self, rows):
        inputs = rows if self.table is None else rows + self.table[-1]
        return {"loss": (self.layers(inputs) - rows.flip(1)).square().mean()}


def loss_of(model, rows, penalty):
    return model(rows)["loss"] + penalty * model.layers[0].weight.square().mean()


def optimizer_and_scheduler(model):
    optimizer = torch.optim.AdamW(model.layers.parameters(), lr=0.01)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)


def weights_of(model):
    return nn.utils.parameters_to_vector(model.layers.parameters()).tolist()


def data(kind):
    if kind == "stream":
        return Sharded(lambda shard, shards: DataLoader(Stream(), BATCH), BATCH, bookmark_every=2)
    rows = [sample(index) for index in range(ROWS)]
    if kind == "mixture" and Path("remixed").exists():
        rows = Mixture([rows[:20], rows[20:28], rows[28:]], [0.2, 0.4, 0.4])
    elif kind == "mixture":
        rows = Mixture([rows[:20], rows[20:28]], [0.7, 0.3])
    return DataLoader(rows, BATCH)


def own_loop(model, kind, penalty, earlier_steps):
    optimizer, scheduler = optimizer_and_scheduler(model)
    job = Trainer(
        model,
        optimizer,
        data(kind),
        scheduler=scheduler,
        after_update=lambda update: note_update(earlier_steps + update.step),
        save_every=4,
        audit=True,
        config={"min_replicas": job_size().replicas},
    )
    for step in job.steps(until=STEPS):
        hold(earlier_steps + job.step + 1)
        for rows in step:
            step.backward(loss_of(model, rows, penalty))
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


def main(kind):
    torch.set_num_threads(1)
    for trial, penalty in enumerate(PENALTIES if kind == "sweep" else PENALTIES[:1]):
        model = Model(kind)
        job = huggingface(model) if kind == "huggingface" else own_loop(model, kind, penalty, trial * STEPS)
        if job.is_main:
            Path(f"end-{trial}.txt").write_text(json.dumps(weights_of(model)))


if __name__ == "__main__":
    main(sys.argv[1])
