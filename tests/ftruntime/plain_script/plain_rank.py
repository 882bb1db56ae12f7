"""A DDP script that knows nothing of fthsdp. Its argument says what happens in it."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

what = sys.argv[1]
start = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
dist.init_process_group("gloo")
rank, is_last = dist.get_rank(), dist.get_rank() == dist.get_world_size() - 1
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
step = 0
if Path("state.pt").exists() and what != "starts over" and not (rank and what == "loads at rank 0"):
    step, state = torch.load("state.pt")
    optimizer.load_state_dict(state)


def train(until):
    global step
    while step < until:
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        step += 1


def save():
    if rank == 0:
        torch.save((step, optimizer.state_dict()), "state.new")
        os.replace("state.new", "state.pt")
    dist.barrier()


def for_seconds(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        yield


def stuck():
    time.sleep(1000)


train(step + 10)
if what == "fails often" and start < 7:
    save()
    raise RuntimeError("bad luck")
if what == "starts over" or (what == "loads at rank 0" and not start):
    train(10 if start else 15)
    save()
    os.kill(os.getpid(), signal.SIGKILL)
if what == "fails for ever":
    if not start:
        save()
    train(20)
    raise RuntimeError("bad sample")
if what in ("hangs", "is preempted"):
    save()
if what == "hangs" and is_last and not Path("hung").exists():
    Path("hung").touch()
    stuck()
if what == "works slowly":
    for _ in for_seconds(14):  # longer than twelve times the test's FTHSDP_HANG_SECONDS
        model.module(torch.randn(2048, 64)).square().mean()
        time.sleep(0.002)
    with open("large", "wb") as file:
        for _ in for_seconds(3):
            file.write(bytes(100_000))
            time.sleep(0.05)
if what == "is preempted" and not start:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    Path("waits").touch()
    stuck()
train(step + 1)
Path(f"ended-{rank}").write_text(f"{step} {start} {dist.is_torchelastic_launched()}")
dist.barrier()
