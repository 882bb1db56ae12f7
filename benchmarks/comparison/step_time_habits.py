"""One process of a job of ``step_time.py`` that has the habits of an ordinary script.

    step_time_habits.py pretraining|fine-tuning|multimodal stock|fthsdp REPLICAS

On a CPU a microbatch has one row, and sleeps stand for the GPU's time. On mock GPUs it has all of its rows.
"""

import json
import os
import random
import subprocess
import sys
import time
from contextlib import nullcontext
from itertools import cycle
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from fthsdp import Trainer, job_size, replica_mesh

SETTINGS = json.loads(Path("settings.json").read_text())
HABITS, IS_STOCK, REPLICAS = sys.argv[1], sys.argv[2] == "stock", int(sys.argv[3])
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
PROCESS = int(os.environ.get("RANK", "0")) + int(os.environ.get("FTHSDP_REPLICA", "0"))  # of the two on CPUs
ACCUMULATION = {"pretraining": 2, "fine-tuning": 4, "multimodal": 1}[HABITS]
LENGTHS = (0.5, 0.75, 1.125, 1.625)  # of the microbatches of a fine-tuning, which each rank shuffles
FIRST = 3  # the steps before it hold what each tool does only at its start, and do not sleep
END = FIRST + SETTINGS["steps"]
DATA = torch.ones(4096, 8)
OPTIONS: dict[str, Any] = {"save_last": False, "config": {"min_replicas": REPLICAS}}


class Clock:
    """Gives each microbatch its length. At the job's first process it also measures the timed steps."""

    number = -1
    layer_s = 0.0

    def begin_step(self, number: int) -> None:
        """Draw the same lengths as the job that this one is compared with."""
        self._lengths = cycle(random.Random(f"{PROCESS} {number}").sample(LENGTHS, len(LENGTHS)))
        is_new, self.number = number != self.number, number
        if DEVICE == "cpu" and is_new and not PROCESS and number in (FIRST, END):
            self._measure()
        self.begin_microbatch(1.0)

    def _measure(self) -> None:
        if self.number == FIRST:
            limit = f"tc qdisc add dev lo root tbf rate {SETTINGS['mbit']}mbit burst 1mb latency 400ms"
            subprocess.run(limit.split(), check=True)
        now = time.monotonic(), psutil.net_io_counters(pernic=True)["lo"].bytes_sent
        if self.number == FIRST:
            self._began = now
        else:
            means = [(end - start) / SETTINGS["steps"] for start, end in zip(self._began, now, strict=True)]
            Path("seconds.json").write_text(json.dumps(means))

    def draw_length(self) -> float:
        return next(self._lengths)

    def begin_microbatch(self, length: float) -> None:
        passes = 4 if HABITS == "fine-tuning" else 3  # in forward passes; checkpointing repeats one
        microbatch_s = length * SETTINGS["step_s"] / ACCUMULATION if FIRST <= self.number < END else 0.0
        self.layer_s = microbatch_s / passes / SETTINGS["layers"]


clock = Clock()


@torch.library.custom_op("step_time::busy", mutates_args=())
def busy(x: Tensor, passes: int) -> Tensor:
    time.sleep(passes * clock.layer_s)
    return x.clone()


busy.register_fake(lambda x, passes: torch.empty_like(x))
busy.register_autograd(lambda context, gradient: (busy(gradient, 2), None))


class Block(nn.Module):
    """A transformer's layer without its attention."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Any:
        hidden = nn.functional.gelu(self.up(self.norm(x)))
        return x + self.down(busy(hidden, 1) if DEVICE == "cpu" else hidden)


class Model(nn.Module):
    """Runs a small encoder first, which it defines last."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(Block(SETTINGS["width"]) for _ in range(SETTINGS["layers"]))
        self.encoder = nn.Linear(DATA.shape[1], SETTINGS["width"])

    def forward(self, x: Tensor, labels: Tensor | None = None, **more: Any) -> dict[str, Tensor]:
        """Return the loss. Like a language model, it takes the step's number of labels from Hugging Face."""
        length = 1.0
        if HABITS == "fine-tuning":
            clock.begin_microbatch(length := clock.draw_length())
            x = x.bfloat16()
        x = self.encoder(x.repeat(max(1, 64 * int(length * SETTINGS["rows"] / 64)), 1))
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=False) if HABITS == "fine-tuning" else layer(x)
        loss = x.float().square().mean()
        return {"loss": loss if labels is None else loss * (labels >= 0).sum() / more["num_items_in_batch"]}


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    if DEVICE == "cpu":  # where Adam would take a larger share of the step than on a GPU
        return torch.optim.SGD(model.parameters(), 1e-3)
    return torch.optim.AdamW(model.parameters(), fused=True)


def train(model: Any, optimizer: Any, loss_of: Any, after_update: Any, state: dict[str, Any]) -> None:
    """Run the plain loop, or the converted one. Both clip their gradients, and read each step's last loss."""
    if not IS_STOCK:
        options = OPTIONS | {"accumulation": ACCUMULATION, "after_update": after_update, "state": state}
        options["within_replica"] = True  # only the plain loop reads the world size
        for step in Trainer(model, optimizer, DataLoader[Any](list(DATA)), max_norm=1.0, **options).steps(
            END + 1
        ):
            clock.begin_step(step.number)
            for x in step:
                step.backward(loss := loss_of(x))
            loss.item()
        return
    for number in range(END + 1):
        clock.begin_step(number)
        for index in range(1, ACCUMULATION + 1):
            with model.no_sync() if index < ACCUMULATION else nullcontext():
                loss = loss_of(DATA[:1].to(DEVICE, non_blocking=True))
                (loss / ACCUMULATION).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        after_update(None)
        loss.item()


def pretrain(model: Any) -> None:
    """Train a compiled model under autocast. On a CPU, Inductor would compile for longer than all steps."""
    optimizer = optimizer_of(model)
    model = torch.compile(model, backend="aot_eager" if DEVICE == "cpu" else "inductor")
    if IS_STOCK:
        model = nn.parallel.DistributedDataParallel(model)

    def loss_of(x: Tensor) -> Any:
        with torch.autocast(DEVICE, torch.bfloat16):
            return model(x)["loss"]

    train(model, optimizer, loss_of, lambda update: None, {})


def train_multimodal(model: Any) -> None:
    """Train under FSDP2, with an EMA and a scheduler. Two replicas are compared with torch's HSDP."""
    mesh = replica_mesh()
    if IS_STOCK and REPLICAS > 1:
        shape = (REPLICAS, dist.get_world_size() // REPLICAS)
        mesh = init_device_mesh(DEVICE, shape, mesh_dim_names=("replicate", "shard"))
    for module in (*model.layers, model.encoder, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer = optimizer_of(model)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
    ema = {name: param.detach().clone() for name, param in model.named_parameters()}

    @torch.no_grad()
    def after_update(update: object) -> None:
        scheduler.step()
        for name, param in model.named_parameters():
            ema[name].lerp_(param, 0.01)

    train(model, optimizer, lambda x: model(x)["loss"], after_update, {"ema": ema, "scheduler": scheduler})


def fine_tune(model: Any) -> None:
    """Train bfloat16 weights with Hugging Face's Trainer, or with its adapter."""
    import transformers

    from fthsdp.huggingface import fault_tolerant

    class Steps(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **unused: Any) -> None:
            clock.begin_step(state.global_step)

    arguments = transformers.TrainingArguments(
        "output",
        max_steps=END + 1,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=ACCUMULATION,
        use_cpu=DEVICE == "cpu",
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    assert arguments.world_size * (1 if IS_STOCK else REPLICAS) == job_size().data_ranks
    clock.begin_step(0)
    rows = [
        {"x": x, "labels": torch.arange(8).where(torch.arange(8) <= 1 + at % 7, -100)}
        for at, x in enumerate(DATA[:1024])
    ]
    kind = transformers.Trainer if IS_STOCK else fault_tolerant(transformers.Trainer, **OPTIONS)
    optimizers = (optimizer_of(model), None)
    kind(model, arguments, train_dataset=rows, optimizers=optimizers, callbacks=[Steps()]).train()


def main() -> None:
    replica_mesh()
    torch.manual_seed(0)
    with torch.device(DEVICE):
        model = Model().to(torch.bfloat16 if HABITS == "fine-tuning" else torch.float32)
    {"pretraining": pretrain, "fine-tuning": fine_tune, "multimodal": train_multimodal}[HABITS](model)
    if IS_STOCK:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
