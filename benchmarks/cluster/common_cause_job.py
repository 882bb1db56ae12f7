"""The training script of ``common_causes.py``: ``common_cause_job.py CAUSE [REPLICA LIGHTHOUSE]``.

With a lighthouse it trains with torchft. The cause begins at step ``ONSET``, when the file ``struck`` appears
in the working directory, and lasts until the file ``over`` does. Commits are appended to ``steps``.
"""

import errno
import os
import resource
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch

SAVE_EVERY, ONSET, LAST = 10, 16, 30
CAUSE = sys.argv[1]
BAD_SAMPLE = 8 * ONSET + 3
WAS_STRUCK = Path("struck").exists()


def lasts() -> bool:
    return Path("struck").exists() and not Path("over").exists()


def committed(step: int) -> None:
    with open("steps", "a") as file:
        print(step, time.time(), file=file)


class Rows(torch.utils.data.Dataset[torch.Tensor]):
    def __len__(self) -> int:
        return 4000

    def __getitem__(self, index: int) -> torch.Tensor:
        if CAUSE.startswith("read-errors") and lasts():
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if CAUSE.startswith("sample") and index == BAD_SAMPLE:
            open("struck", "a").close()
            if CAUSE == "sample-crashes":
                os.kill(os.getpid(), signal.SIGSEGV)
            threading.Event().wait()
        while CAUSE == "data-stalls" and lasts():
            time.sleep(0.1)
        return torch.full([4], index / 4000)


def body(step: int) -> None:
    """Act out those causes that lie in the training loop."""
    if step >= ONSET:
        open("struck", "a").close()
    time.sleep(2.0 if lasts() else 0.1)
    if CAUSE == "logs-unread" and lasts():
        print("a warning " * 10_000, file=sys.stderr)
    if step >= ONSET and CAUSE == "kernel-bug":
        raise RuntimeError("CUDA error: unspecified launch failure")
    if step < ONSET or WAS_STRUCK:
        return
    if CAUSE == "exception" or (CAUSE == "one-rank-raises" and os.environ["RANK"] == "1"):
        raise ConnectionError("the experiment tracker does not answer")
    if CAUSE == "exit":
        sys.exit(3)
    if CAUSE == "all-killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if CAUSE == "save-hangs" and os.environ["FTHSDP_REPLICA"] == "0":
        vars(os)["fsync"] = lambda descriptor: threading.Event().wait()


def with_fthsdp() -> None:
    from torch.distributed.fsdp import fully_shard

    from fthsdp import Trainer, replica_mesh

    model = torch.nn.Linear(4, 4)
    fully_shard(model, mesh=replica_mesh())
    optimizer = torch.optim.AdamW(model.parameters())
    job = Trainer(
        model,
        optimizer,
        torch.utils.data.DataLoader(Rows(), 2),
        batch="constant",
        save_every=SAVE_EVERY,
        after_update=lambda update: committed(update.step) if update.is_main else None,
    )
    try:
        for step in job.steps(until=LAST):
            body(0 if step.warm_up else step.number)
            if CAUSE == "refusal" and step.number == ONSET and not WAS_STRUCK:
                optimizer.step()
            for rows in step:
                step.backward(model(rows).square().mean())
    finally:
        torch.distributed.destroy_process_group()


def with_torchft(replica: int, lighthouse: str) -> None:
    """Train one rank of a replica, which saves and resumes its own checkpoints."""
    from tests.conformance.rank_torchft import manager_of

    weights = torch.zeros(4)
    state: dict[str, Any] = {"load": lambda saved: weights.copy_(saved["w"]), "save": lambda: {"w": weights}}
    job = {
        "patience": 60,
        "die_joining": False,
        "min_replicas": 1,
        "lighthouse": lighthouse,
        "replica": replica,
    }
    manager = manager_of(job, state)
    checkpoint = Path(f"checkpoint-{replica}.pt")
    if checkpoint.exists():
        saved, counters = torch.load(checkpoint)
        weights.copy_(saved)
        manager.load_state_dict(counters)
    while manager.current_step() < LAST:
        manager.start_quorum()
        body(manager.current_step())
        gradient = Rows()[2 * manager.current_step() + replica]
        manager.allreduce(gradient).wait()
        if manager.should_commit():
            weights -= gradient
            if manager.participating_rank() == 0:
                committed(manager.current_step())
            if manager.current_step() % SAVE_EVERY == 0:
                torch.save((weights, manager.state_dict()), checkpoint)
    os._exit(0)  # the manager's threads would keep the process


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    torch.manual_seed(0)
    if sys.argv[2:]:
        with_torchft(int(sys.argv[2]), sys.argv[3])
    else:
        with_fthsdp()
