"""The script without a Trainer whose saves release 744ab23c has recorded for ``--resume``.

It saves after every fourth step. It waits before step N while ``hold-N`` exists, appends the number of each
update to ``updates.txt``, and writes its final weights to ``end-0.txt``.

    overwritten   one file, ``last.pt``, which ``--file`` names
    numbered      a folder for each save with two files of each rank, which ``--folder`` and ``--step`` name
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch

STEPS = 16


def train(model, optimizer, step):
    rows = torch.arange(step, step + 8.0).sin().view(2, 4)
    optimizer.zero_grad()
    (model(rows) - rows.flip(1)).square().mean().backward()
    optimizer.step()


def model_and_optimizer():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def weights_of(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).tolist()


def save(kind, state, rank):
    if kind == "overwritten":
        torch.save(state, "last.pt")
        return
    folder = Path(f"output/checkpoint-{state['step']}")
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("model", "optimizer"):
        torch.save(state[name], folder / f"{name}-{rank}.pt")


def load(arguments, rank):
    if arguments.file:
        return torch.load(arguments.file)
    state = {name: torch.load(arguments.folder / f"{name}-{rank}.pt") for name in ("model", "optimizer")}
    return state | {"step": arguments.step}


def main(arguments):
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo")
    rank, done = int(os.environ["RANK"]), 0
    model, optimizer = model_and_optimizer()
    if arguments.file or arguments.folder:
        state = load(arguments, rank)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["step"]
    for step in range(done + 1, STEPS + 1):
        torch.distributed.barrier()
        while Path(f"hold-{step}").exists():
            Path("held").touch()
            time.sleep(0.05)
        train(model, optimizer, step)
        with Path("updates.txt").open("a") as file:
            file.write(f"{step}\n")
        if step % 4 == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
            save(arguments.kind, state, rank)
    if not rank:
        Path("end-0.txt").write_text(json.dumps(weights_of(model)))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["overwritten", "numbered"])
    parser.add_argument("--file", type=Path)
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--step", type=int)
    main(parser.parse_args())
