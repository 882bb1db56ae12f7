"""The training script of the jobs that release ba86b44e stored: ``training_ba86b44e.py KIND STEPS FOLDER``.

It uses only what the manual of that release describes, so every later release must run it. A step needs all
replicas, which makes the result independent of timing.

    skips        FSDP on two ranks, with a milestone, skipped samples and a withdrawn checkpoint
    indexes      FSDP in one replica of 17 ranks, the fewest whose checkpoints have an index for each rank
    phases       a second Trainer with another optimizer, other data and a frozen layer
    shards       a ``Job`` on two ranks, whose script owns the gradients and the momentum
    huggingface  transformers' Trainer with evaluations
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader

from fthsdp import Job, Trainer, replica_mesh

WIDTH = 4
FIRST_PHASE_STEPS = 3
CONFIG = {"min_replicas": 2}


def sample(index):
    return torch.tensor([(31 * index + 7 * column * column) % 101 for column in range(WIDTH)]) / 101


def loader(first=0):
    return DataLoader([sample(first + index) for index in range(96)], 2, shuffle=True)


def small_model():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def train(job, model, steps):
    for step in job.steps(until=steps):
        for rows in step:
            step.backward((model(rows) - rows.flip(1)).square().mean())
    return job, model


def skips(steps, folder):
    model = fully_shard(small_model(), mesh=replica_mesh())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    config = CONFIG | {"milestone_every": 4, "checkpoints_kept": 1}
    return train(Trainer(model, optimizer, loader(), save_every=4, audit=True, config=config), model, steps)


def indexes(steps, folder):
    model = fully_shard(small_model(), mesh=replica_mesh())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    return train(Trainer(model, optimizer, loader(), config={"checkpoints_kept": 1}), model, steps)


def phases(steps, folder):
    model = small_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    train(Trainer(model, optimizer, loader(), config=CONFIG), model, FIRST_PHASE_STEPS)
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.05, momentum=0.9)
    return train(Trainer(model, optimizer, loader(first=100), audit=True, config=CONFIG), model, steps)


def shards(steps, folder):
    replica_mesh()
    model = small_model()

    def own_part(flat):
        return flat.view(dist.get_world_size(), -1)[dist.get_rank()]

    master = own_part(parameters_to_vector(model.parameters()).detach()).clone()
    state = {"momentum": torch.zeros_like(master)}

    def refresh():
        parts = [torch.empty_like(master) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, master)
        vector_to_parameters(torch.cat(parts), model.parameters())

    def apply(update):
        master.sub_(0.05 * state["momentum"].mul_(0.9).add_(master.grad))
        refresh()

    options = {"apply": apply, "refresh": refresh, "state": {"optimizer": state}, "config": CONFIG}
    job = Job({"master": master}, None, loader(), **options)
    for step in job.steps(until=steps):
        model.zero_grad()
        for rows in step:
            loss = (model(rows) - rows.flip(1)).square().sum()
            loss.backward()
            step.record(loss.detach(), weight=rows.numel())
        gradient = parameters_to_vector(param.grad for param in model.parameters())
        dist.all_reduce(gradient)
        step.submit({"master": own_part(gradient)})
    return job, model


def huggingface(steps, folder):
    import transformers

    from fthsdp.huggingface import fault_tolerant

    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 4, "n_layer": 1, "n_head": 1}
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    config = transformers.GPT2Config(**sizes, **no_dropout, bos_token_id=0, eos_token_id=0)
    model = transformers.GPT2LMHeadModel(config)
    with torch.no_grad():  # the same weights, however a later transformers draws its own
        for number, param in enumerate(model.parameters()):
            param.copy_(torch.arange(param.numel()).add(number).sin().view_as(param) / 2)
    tokens = [[(5 * row + 3 * column * column) % 16 for column in range(8)] for row in range(96)]
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    arguments = transformers.TrainingArguments(
        str(folder / "output"),
        max_steps=steps,
        per_device_train_batch_size=2,
        optim="sgd",  # Adam would amplify rounding in the keys' bias, whose true gradient is zero
        learning_rate=0.05,
        lr_scheduler_type="constant",
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        save_only_model=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    make = fault_tolerant(transformers.Trainer, config=CONFIG)
    trainer = make(model=model, args=arguments, train_dataset=rows, eval_dataset=rows[:4])
    trainer.train()
    return trainer.job, model


def main(kind, steps, folder):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    job, model = globals()[kind](steps, folder)
    lists = {}
    for name, value in model.state_dict().items():
        whole = value.full_tensor() if isinstance(value, DTensor) else value
        lists[name] = whole.flatten().tolist()
    if job.is_main:
        (folder / f"end-{job.step}.json").write_text(json.dumps(lists))
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()  # gloo's threads can abort an interpreter that exits under them


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
