"""Trains a small transformer for ``goodput.py``: under fthsdp, under torchft, or with plain DDP.

Gradients, all-reduces and checkpoints are real, and a sleep stands for the GPU's time.
"""

import itertools
import json
import os
import socket
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import wandb
from torch import nn

SETTINGS = json.loads(Path("settings.json").read_text())
TIMEOUT = timedelta(seconds=SETTINGS["timeout_s"])
REPLICA = int(os.environ.get("FTHSDP_REPLICA") or os.environ.get("REPLICA_GROUP_ID") or 0)
PLACE = REPLICA + int(os.environ["RANK"])  # one of the two is always 0
TOKENS, WIDTH, LENGTH, ROWS = 256, 64, 16, 2


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2)
        self.output = nn.Linear(WIDTH, TOKENS)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        logits = self.output(self.layers(self.embedding(text[:, :-1]), mask, is_causal=True))
        time.sleep(SETTINGS["step_s"])
        if Path(f"hang-{os.getpid()}").exists():
            time.sleep(1e6)
        return nn.functional.cross_entropy(logits.mT, text[:, 1:])


def record(name: str, *fields: object) -> None:
    with open(f"{name}.jsonl", "a") as file:
        file.write(json.dumps(fields) + "\n")


def committed(step: int, replicas: int, is_whole: bool = False) -> None:
    record("commits", time.monotonic(), step, replicas / SETTINGS["replicas"], is_whole)
    if wandb.run is not None:
        wandb.log({"step": step, "replicas": replicas})


def batch_of(texts: torch.Tensor, step: int) -> torch.Tensor:
    first = (step * SETTINGS["hosts"] + PLACE) * ROWS % len(texts)
    return texts[first : first + ROWS]


def with_fthsdp(model: nn.Module, optimizer: torch.optim.Optimizer, texts: Any) -> None:
    from fthsdp import Trainer

    job = Trainer(
        model,
        optimizer,
        torch.utils.data.DataLoader(texts, ROWS),
        save_every=SETTINGS["save_every"],
        after_update=lambda update: committed(update.step, update.replicas, True) if update.is_main else None,
        config={"catch_up": {"mode": "zeros"}},  # the default on GPUs
    )
    for step in job.steps(until=10**6):
        for text in step:
            step.backward(model(text))


def with_torchft(model: nn.Module, optimizer: torch.optim.Optimizer, texts: torch.Tensor) -> None:
    import torchft

    def state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def restore(saved: dict[str, Any]) -> None:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])

    manager = torchft.Manager(
        torchft.ProcessGroupGloo(TIMEOUT),
        restore,
        state,
        min_replica_size=1,
        replica_id=str(REPLICA),
        timeout=TIMEOUT,
        quorum_retries=SETTINGS["quorum_retries"],
    )
    if Path("checkpoint").exists():
        saved = torch.load("checkpoint")
        restore(saved)
        manager.load_state_dict(saved["manager"])
    parallel = torchft.DistributedDataParallel(manager, model)
    while True:
        manager.start_quorum()
        optimizer.zero_grad()
        parallel(batch_of(texts, manager.current_step())).backward()
        if not manager.should_commit():
            continue
        optimizer.step()
        if manager.participating_rank() == 0:
            committed(manager.current_step(), manager.num_participants())
            if manager.current_step() % SETTINGS["save_every"] == 0:
                torch.save(state() | {"manager": manager.state_dict()}, f"partial-{REPLICA}")
                os.replace(f"partial-{REPLICA}", "checkpoint")


def with_ddp(model: nn.Module, optimizer: torch.optim.Optimizer, texts: torch.Tensor) -> None:
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.checkpoint.state_dict_loader import load
    from torch.distributed.checkpoint.state_dict_saver import async_save

    def state() -> dict[str, Any]:
        weights, moments = get_state_dict(model, optimizer)
        return {"model_state_dict": weights, "optim_state_dict": moments}

    torch.distributed.init_process_group("gloo", timeout=TIMEOUT)
    saving_group = torch.distributed.new_group(timeout=TIMEOUT)
    newest = max((int(file.parent.name) for file in Path().glob("checkpoints/*/.metadata")), default=0)
    if newest:
        saved = state()
        load(saved, checkpoint_id=f"checkpoints/{newest}")
        set_state_dict(model, optimizer, **saved)
    parallel = nn.parallel.DistributedDataParallel(model)
    save: Any = None
    for step in itertools.count(newest + 1):
        optimizer.zero_grad()
        parallel(batch_of(texts, step)).backward()
        optimizer.step()
        if PLACE == 0:
            committed(step, 1)
        if step % SETTINGS["save_every"] == 0:
            if save is not None:
                save.result()
            save = async_save(state(), checkpoint_id=f"checkpoints/{step}", process_group=saving_group)


def main() -> None:
    record("ranks", PLACE, os.getpid(), socket.gethostname())
    if os.environ["RANK"] == "0":  # its service goes on beside a hang
        wandb.init(mode="offline")
    torch.manual_seed(0)
    model = Transformer()
    loop = {"fthsdp": with_fthsdp, "torchft": with_torchft, "torchrun": with_ddp}[SETTINGS["system"]]
    loop(model, torch.optim.AdamW(model.parameters()), torch.randint(TOKENS, (4096, LENGTH + 1)))


if __name__ == "__main__":
    main()
