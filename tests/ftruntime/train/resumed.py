"""One job's history of stops and changes, under the real launcher: ``python -m tests.ftruntime.train.resumed
FOLDER``.

Each launch leaves NAME.out, NAME.status and NAME.jsonl in FOLDER, for ``test_resume.py`` to judge.
"""

import atexit
import contextlib
import gc
import json
import os
import secrets
import shutil
import sys
from functools import partial
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it
from torch.utils.data import DataLoader

from fthsdp import Trainer
from fthsdp.commands.tell import tell
from ftruntime.launch.command import run_job
from ftruntime.launch.job import Options
from tests.ftruntime.forked_jobs import Forked


def train(name, until, lr=0.01, decay=0.01, width=1, samples=512, blocked=False, uneven=False, **arguments):
    """An unseeded model with a scheduler. Each sample is its own number."""

    def note(**fields):
        with Path(f"{name}.jsonl").open("a") as file:
            file.write(json.dumps(fields) + "\n")

    def updated(update):
        note(step=update.step, lr=update.lr, decay=optimizer.param_groups[0]["weight_decay"])
        if update.is_main:
            note(committed=update.samples)

    torch.manual_seed(arguments.pop("seed", secrets.randbits(32)))
    model = torch.nn.Linear(1, width)
    if base := arguments.pop("base", None):  # as a pretrained model
        model.load_state_dict(
            {key: torch.full_like(value, base) for key, value in model.state_dict().items()}
        )
    optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=decay)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    data = DataLoader(torch.arange(float(samples)).view(-1, 1), 2)
    if uneven:  # as in pipeline stages, the ranks' configurations differ
        arguments["config"] = {"ftar": {"chunk_bytes": 1024 << int(os.environ["RANK"])}}
    job = Trainer(model, optimizer, data, scheduler=scheduler, after_update=updated, audit=True, **arguments)
    for step in job.steps(until):
        for x in step:
            step.backward(model(x / samples).square().mean())
            if not step.warm_up:
                note(samples=x.flatten().tolist(), of_step=step.number + 1)
        if blocked and not step.warm_up:
            os.rename = None  # no checkpoint gets its name
    note(ended=job.step, key=job.key)


def launch(name, folder="run", replicas=1, ranks=1, begin_with=None, unmounted=False, shared="", **settings):
    def main():
        atexit._clear()
        if unmounted and os.environ["FTHSDP_REPLICA"] == "1":
            os.environ["FTHSDP_CHECKPOINTS"] = "mount-point"
        if shared:  # as under torchrun, the launcher knows nothing of this folder
            os.environ["FTHSDP_CHECKPOINTS"] = shared
        if settings.get("blocked"):  # for so long it tries its last save
            os.environ["FTHSDP_HANG_SECONDS"] = "45"
        try:
            train(name, **settings)
        except Exception:
            sys.excepthook(*sys.exc_info())
            sys.exit(1)
        atexit._run_exitfuncs()  # a forked process does not

    os.environ["FTHSDP_TOKEN"] = secrets.token_hex(16)
    options = Options((__file__,), replicas, ranks, Path(folder), begin_with, history=True, rest=0.0, tries=1)
    with Path(f"{name}.out").open("a", buffering=1) as file, contextlib.redirect_stderr(file):
        Path(f"{name}.status").write_text(str(run_job(options, partial(Forked, main))))


def history():
    for until in (2, 4):
        launch("uneven", "uneven", ranks=2, until=until, uneven=True)
    launch("mistyped", replicas=2, until=2, lr=0.5, max_norm=-1)
    launch("first", replicas=2, until=2)
    launch("retimed", replicas=2, until=4, save_every=3, config={"timeouts": {"round": 70}})
    lower = {"lr": 0.001, "decay": 0.1}
    launch("reshaped", ranks=2, until=6, **lower)
    Path("run").rename("moved")
    launch("moved", "moved", replicas=3, until=8, **lower)
    shutil.copytree("moved", "spike")
    both = {"config": {"min_replicas": 2}, "accumulation": 2, **lower}  # other strides than the data's
    launch("wider", "spike", replicas=2, until=9, **both)
    launch("unmounted", "spike", replicas=2, until=12, unmounted=True, **both)
    for order in (["skip", "10", "11"], ["go-back", "9"]):
        tell.main(["spike", *order], standalone_mode=False)
    shutil.copytree("spike/checkpoints", "healed/checkpoints")
    launch("healed", "healed", replicas=2, until=12, **both)
    launch("young", "restored", until=1)
    shutil.copytree("restored/store", "copy-of-store")
    launch("older", "restored", until=2)
    shutil.rmtree("restored/store")
    shutil.copytree("copy-of-store", "restored/store")
    launch("restored", "restored", until=3)
    for name in ("twin", "other-twin"):
        launch(name, name, shared="shared", until=1, seed=0, max_norm=1e-3 * len(name))
    launch("tuned", "tuned", replicas=2, until=1, base=1.0)
    shutil.copytree("tuned/checkpoints", "rebased/checkpoints")
    launch("rebased", "rebased", until=1, base=2.0)
    shutil.copytree("moved/checkpoints", "copy/checkpoints")
    launch("copied", "copy", until=10, **lower)
    launch("other-model", "copy", until=12, width=2, **lower)
    launch("other-data", "copy", until=12, samples=500, **lower)
    launch("branch", "branch", begin_with=Path("copy/checkpoints"), until=12, lr=0.002, decay=0.1)
    launch("short", "short", begin_with=Path("copy/checkpoints"), until=3, **lower)
    shutil.rmtree("copy")
    launch("orphan", "branch", begin_with=Path("copy/checkpoints"), until=14, lr=0.002, decay=0.1)
    launch("rebranch", "branch", begin_with=Path("moved/checkpoints"), until=16)
    quick = {"timeouts": {"store": 0.1}}
    launch("unsaved", "branch", until=16, lr=0.002, decay=0.1, blocked=True, config=quick)
    launch("rolled-back", "branch", until=17, lr=0.003, decay=0.1, save_last=False)
    for file in Path("branch/checkpoints").glob("*/*"):
        if file.is_file():
            file.write_bytes(b"")
    launch("undescribed", "branch", until=18, lr=0.003, decay=0.1)


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    torch.set_num_threads(1)
    gc.freeze()
    history()
