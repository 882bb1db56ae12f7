"""One process of a job of ``step_time.py``, which starts it in a network namespace with ``settings.json``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

SETTINGS = json.loads(Path("settings.json").read_text())
# The steps before the first timed one do not sleep. They hold what each tool does only at its start.
FAST = 5
SLOW = FAST + SETTINGS["steps"]
END = SLOW + SETTINGS["steps"]


class Busy(torch.autograd.Function):
    """Sleeps for ``seconds`` in the forward pass, and twice as long in the backward pass."""

    @staticmethod
    def forward(context: Any, x: Tensor, seconds: float) -> Tensor:
        context.seconds = seconds
        time.sleep(seconds)
        return x.clone()

    @staticmethod
    def backward(context: Any, *grads: Tensor) -> tuple[Tensor, None]:
        time.sleep(2 * context.seconds)
        return grads[0], None


class Model(nn.Module):
    """A stack of linear layers that also keeps the benchmark's clock."""

    def __init__(self) -> None:
        super().__init__()
        width = SETTINGS["width"]
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(SETTINGS["layers"]))
        self._layer_s = 0.0
        self._begun_s: dict[int, float] = {}

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        for layer in self.layers:
            x = Busy.apply(layer(x), self._layer_s)
        return {"loss": x.square().mean()}

    def begin_step(self, number: int) -> None:
        """Note the time. The job's first process also slows the link down, and writes the result."""
        self._begun_s.setdefault(number, time.monotonic())
        self._layer_s = SETTINGS["step_s"] / 3 / len(self.layers) if FAST <= number < END else 0.0
        if {os.environ.get("RANK", "0"), os.environ.get("FTHSDP_REPLICA", "0"), *sys.argv[2:]} != {"0"}:
            return
        if number == SLOW:
            limit = f"tc qdisc add dev lo root tbf rate {SETTINGS['mbit']}mbit burst 1mb latency 400ms"
            subprocess.run(limit.split(), check=True)
        if number == END:
            subprocess.run("tc qdisc del dev lo root".split(), check=True)
            seconds = [b - a for a, b in pairwise(self._begun_s[at] for at in range(FAST, END + 1))]
            Path("seconds.json").write_text(json.dumps([seconds[: SLOW - FAST], seconds[SLOW - FAST :]]))


def with_ddp(model: Model, optimizer: Any, data: Any) -> None:
    dist.init_process_group("gloo")
    plain_loop(model, nn.parallel.DistributedDataParallel(model), optimizer, data)
    dist.destroy_process_group()


def plain_loop(model: Model, wrapped: nn.Module, optimizer: Any, data: Any) -> None:
    for number in range(END + 1):
        model.begin_step(number)
        optimizer.zero_grad()
        wrapped(data[number : number + 1])["loss"].backward()
        optimizer.step()


def with_torchft(model: Model, optimizer: Any, data: Any) -> None:
    """Train as one of two replicas, and check that both have taken part in the timed steps."""
    import torchft

    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(),
        min_replica_size=1,
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        replica_id=sys.argv[2],
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
    )
    plain_loop(
        model, torchft.DistributedDataParallel(manager, model), torchft.Optimizer(manager, optimizer), data
    )
    assert manager.batches_committed() > 2 * END, "torchft has not committed every step"
    manager.shutdown(wait=False)


def with_fthsdp(model: Model, optimizer: Any, data: Any) -> None:
    from fthsdp import Trainer

    job = Trainer(
        model, optimizer, torch.utils.data.DataLoader(data), save_last=False, after_update=check_whole
    )
    for step in job.steps(until=END + 1):
        model.begin_step(step.number)
        for x in step:
            step.backward(model(x)["loss"])


def check_whole(update: Any) -> None:
    is_whole = update.replicas == int(os.environ.get("FTHSDP_REPLICAS", "1"))
    assert is_whole or update.step <= FAST, "a replica has missed a timed step"


def with_hugging_face(model: Model, optimizer: Any, data: Any) -> None:
    """Train with the stock Trainer, or with its adapter."""
    import transformers

    class Clock(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **unused: Any) -> None:
            model.begin_step(state.global_step)

    kind = transformers.Trainer
    if sys.argv[1] == "adapter":
        from fthsdp.huggingface import fault_tolerant

        kind = fault_tolerant(kind, save_last=False)
    arguments = transformers.TrainingArguments(
        "output",
        max_steps=END + 1,
        per_device_train_batch_size=1,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    assert arguments.world_size == int(os.environ["WORLD_SIZE"])
    rows = [{"x": row} for row in data]
    kind(model, arguments, train_dataset=rows, optimizers=(optimizer, None), callbacks=[Clock()]).train()


def main() -> None:
    torch.manual_seed(0)
    model = Model()
    loops = {"ddp": with_ddp, "torchft": with_torchft, "fthsdp": with_fthsdp}
    loop = loops.get(sys.argv[1], with_hugging_face)
    loop(model, torch.optim.SGD(model.parameters(), 0.01), torch.randn(4 * END, SETTINGS["width"]))


if __name__ == "__main__":
    main()
