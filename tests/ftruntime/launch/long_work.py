"""Trains with long or irregular work outside ``job.pause()``: ``python long_work.py KIND...``.

The work takes longer than the job's timeouts. The main rank writes the weights to ``result.json``.
"""

import ast
import ctypes
import inspect
import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer

LONG_S = 16
STEPS = 8
BUSY_CHILD = f"import time\nfor _ in range({10 * LONG_S}): sum(range(2 * 10**6)); time.sleep(0.08)"


def repeat(act):
    end = time.monotonic() + LONG_S
    while time.monotonic() < end:
        act()


def evaluate():
    judge = torch.nn.TransformerEncoderLayer(32, 4, 64)
    with torch.no_grad():
        repeat(lambda: judge(torch.ones(16, 4, 32)))


def compile_here():
    source = inspect.getsource(json.decoder)
    repeat(lambda: ast.unparse(ast.parse(source)))


def write_slowly():
    with open("samples.bin", "wb", buffering=0) as file:
        repeat(lambda: (file.write(bytes(50_000)), time.sleep(0.1)))


def decode():
    repeat(lambda: (sum(range(2 * 10**6)), time.sleep(0.08)))


def wait():
    time.sleep(LONG_S)


def decode_in_bursts():
    for _ in range(4):
        Path(torch.__file__).read_bytes()
        time.sleep(9)


def start_monitors():
    """Start what goes on beside a hang in an ordinary script."""
    import wandb
    from torch.utils.tensorboard import SummaryWriter
    from tqdm import tqdm

    run, board, bar = wandb.init(mode="offline"), SummaryWriter(flush_secs=1), tqdm(total=STEPS)

    def poll():
        while True:
            load = float(subprocess.check_output(["sh", "-c", "cat /proc/loadavg"]).split()[0])
            run.log({"load": load})
            board.add_scalar("load", load)
            bar.refresh()
            time.sleep(1)

    threading.Thread(target=poll, daemon=True).start()


def evaluate_at_main_replica():
    if os.environ["FTHSDP_REPLICA"] == "0":
        for _ in range(3):
            write_slowly()


# The steps at which the loop's body does the work.
IN_BODY = {
    "evaluation": ({2}, evaluate),
    "compilation": ({3}, compile_here),
    "compiler_process": ({4}, lambda: subprocess.run([sys.executable, "-c", BUSY_CHILD], check=True)),
    "slow_writes": ({5}, write_slowly),
    "slow_first_step": ({0}, wait),
    "evaluation_at_one_rank": ({4}, lambda: os.environ["RANK"] == "0" and evaluate()),
    "remote_evaluations": ({2, 4, 6}, wait),
    "call_that_holds_the_gil": ({4}, lambda: ctypes.PyDLL(None).sleep(LONG_S)),
    "evaluation_at_one_replica": ({3}, evaluate_at_main_replica),
    "hang_beside_monitors": ({4}, lambda: os.environ["FTHSDP_LIFE"] == "0" and time.sleep(1e4)),
}
# With the number of workers.
IN_LOADER = {
    "busy_loader_worker": (1, decode),
    "loader_worker_in_bursts": (1, decode_in_bursts),
    "waiting_loader": (0, wait),
    "hang_beside_monitors": (2, None),
}
ROUNDS_S = {"hang_beside_monitors": 21, "loader_worker_in_bursts": 21}  # W&B samples the system every 15 s


class Samples(Dataset):
    def __init__(self, work):
        self.work = work

    def __len__(self):
        return 64

    def __getitem__(self, index):
        if index == 12 and self.work:
            self.work()
        return torch.full((4,), index / 64)


def new_model():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def main(kinds):
    works = {step: work for kind, (steps, work) in IN_BODY.items() if kind in kinds for step in steps}
    workers, load = IN_LOADER.get(kinds[0], (0, None))
    model, optimizer = new_model()
    loader = DataLoader(Samples(load), 2 // int(os.environ["WORLD_SIZE"]), num_workers=workers)
    if "hang_beside_monitors" in kinds and os.environ["FTHSDP_LIFE"] == "0":
        start_monitors()

    def log(update):
        if "slow_hook" in kinds and update.step == 6:
            wait()

    timeouts = {"chunk": 4, "round": ROUNDS_S.get(kinds[0], 10)}
    job = Trainer(
        model, optimizer, loader, after_update=log, config={"timeouts": timeouts}, within_replica=True
    )
    for step in job.steps(until=STEPS):
        if step.number in works and not step.warm_up:
            works[step.number]()
        for x in step:
            step.backward(model(x).square().mean())
    if job.is_main:
        result = {"weights": model.weight[0].tolist(), "restarts": int(os.environ["FTHSDP_LIFE"])}
        Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1:])
