"""A Trainer on ``Sharded`` data that writes to the file ``seen`` the phases of its start, the loaders that it
builds, and whether its orphan is reaped. With ``reshuffled``, a restart reads other data."""

import importlib
import os
import sys
import time
from pathlib import Path

import psutil
import torch

from emulator.dry_run._start_phase import FILES
from fthsdp import Sharded, Trainer, local_device

REPLICA, LIFE = os.environ["FTHSDP_REPLICA"], os.environ["FTHSDP_LIFE"]
RUN = Path(os.environ["FTHSDP_JOURNALS"]).parent
PATIENCE_S = 60


def note(what):
    if os.environ["RANK"] != "0":
        return
    with open("seen", "a") as file:
        print(f"{REPLICA}.{LIFE} {what}", file=file)


def wait_until(is_so, what):
    latest = time.monotonic() + PATIENCE_S * (os.environ["RANK"] == "0" and "again" not in RUN.name)
    while not (has_come := is_so()) and time.monotonic() < latest:
        time.sleep(0.02)
    note(what if has_come else f"never {what}")


def wait_for_phase(name):
    wait_until(lambda: (RUN / f"{FILES}{REPLICA}-0").read_text() == name, name)


def make(shard, shards):
    note("loader")
    if job is None:
        wait_for_phase("DATA")
    shift = int(LIFE) * shard * ("reshuffled" in sys.argv)
    return [torch.full((2, 4), shard + shift + n / 99) for n in range(50)]


wait_for_phase("SCRIPT")
sys.path.append(os.getcwd())
Path(f"slow_{REPLICA}{LIFE}.py").write_text("import __main__\n__main__.wait_for_phase('IMPORTS')")
importlib.invalidate_caches()
importlib.import_module(f"slow_{REPLICA}{LIFE}")

torch.manual_seed(0)
model = torch.nn.Linear(4, 1).to(local_device())
job = None
job = Trainer(model, torch.optim.AdamW(model.parameters()), Sharded(make, 2), batch="constant")
# Only now, since a node adopts orphans itself for as long as it forks ranks.
orphan = int(os.popen("sleep 0.1 >/dev/null & echo $!").read())
wait_until(lambda: not psutil.pid_exists(orphan), "reaped")
for at, step in enumerate(job.steps(until=4)):
    if not at:
        wait_for_phase("WARM_UP")
    for x in step:
        step.backward(model(x).square().mean())
