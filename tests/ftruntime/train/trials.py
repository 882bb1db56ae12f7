"""Runs trials in one process, leaves them in the ways that the arguments name, and prints what remains."""

import contextlib
import gc
import json
import os
import signal
import sys
import threading
import time
import weakref

import psutil
import torch
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import ConfigError, Trainer

weights = []
held = []
replaced = []


def trial(way):
    def after_update(update):
        if (update.step, way) == (2, "hook") and job.is_main:
            raise ZeroDivisionError
        if (update.step, way) == (3, "interrupted-update"):
            signal.raise_signal(signal.SIGINT)
        if (update.step, way) == (2, "probe-in-hook"):
            with torch.enable_grad():
                trial("probe")

    torch.manual_seed(len(weights))
    model = torch.nn.Linear(8, 1)
    weights.append(weakref.ref(model.weight))
    job = Trainer(
        model,
        torch.optim.AdamW(model.parameters()),
        DataLoader(TensorDataset(torch.ones(64, 8)), 8),
        save_every=0 if way == "unsaved" else 1000,
        save_last=False if way == "not-last" else None,
        accumulation=0 if way == "refused" else 1,
        after_update=after_update,
    )
    steps = job.steps(until={"sigterm": 10**6, "probe-in-hook": 10**6, "probe": 50}.get(way, 4))
    if way == "held":
        held.append(steps)
    for step in steps:
        if way == "warm-up" or (step.number, way) == (2, "error"):
            raise ZeroDivisionError
        if step.number == 2 and way in ("break", "unsaved", "not-last", "held"):
            break
        if (step.number, way) in ((2, "ctrl-c"), (7, "sigterm"), (1, "probe")):
            signal.raise_signal(signal.SIGINT if way == "ctrl-c" else signal.SIGTERM)
        if step.number == 2 and way in ("chained-handler", "restored-handler"):
            replaced.append(signal.signal(signal.SIGTERM, lambda *given: replaced[-1](*given)))
        for (x,) in step:
            step.backward(model(x).square().mean())
    if way == "restored-handler":
        signal.signal(signal.SIGTERM, replaced[-1])
    if way == "break":
        assert job.is_main == (job.me.position == 0) and job.step == 2


def end_late(thread, run=threading.Thread.run):
    """On a busy host, a thread that only awaits another may outlive it."""
    is_waiter = getattr(thread._target, "__name__", "") == "join"
    run(thread)
    time.sleep(0.05 * is_waiter)


threading.Thread.run = end_late
signal.signal(signal.SIGINT, signal.default_int_handler)
gc.freeze()
for way in sys.argv[1:]:
    with contextlib.suppress(ZeroDivisionError, KeyboardInterrupt, ConfigError):
        trial(way)
    gc.collect()
    if way == "warm-up":  # that collection has closed the loop, which has released the parameters' hooks
        gc.collect()
    remains = {
        "models": sum(weight() is not None for weight in weights),
        "threads": threading.active_count(),
        "descriptors": psutil.Process().num_fds(),
        "handles SIGTERM": signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL,
    }
    if os.environ.get("RANK", "0") == "0":
        print(json.dumps(remains), flush=True)
