"""A job of two replicas that counts how often each sample is read and trained.

The model has one parameter for each sample, and an update lowers those of its samples by exactly 1. So the
last state says how often each sample was trained. Every read, in any process, appends a byte to one file.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.processes import Processes

BATCH, ACCUMULATION, DAMAGED = 2, 2, 77


def data_of(kind: str, size: int, folder: Path) -> dict[str, Any]:
    """The data arguments of the Trainer. A sample is its own number."""
    from torch.utils.data import DataLoader, IterableDataset

    from ftruntime.train.feeds import Sharded

    log = os.open(folder / "reads", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def read(number: int) -> int:
        os.write(log, b".")
        return number

    class Indexed:
        def __len__(self) -> int:
            return size

        def __getitem__(self, index: int) -> int:
            if read(index) == DAMAGED:
                raise OSError("truncated file")
            return index

    class Stream(IterableDataset):
        def __init__(self, shard: int, shards: int) -> None:
            self.next, self.stride = shard, shards

        def __iter__(self) -> Iterator[int]:
            while True:
                self.next += self.stride
                yield read(self.next - self.stride)

        def state_dict(self) -> dict[str, int]:
            return {"next": self.next}

        def load_state_dict(self, state: dict[str, int]) -> None:
            self.next = state["next"]

    class Source:
        batch_size = BATCH * ACCUMULATION

        def tokens(self, stream: int, index: int) -> bytes:
            return b"%d" % read(index * 16 + stream)

    if kind == "map":
        return {
            "data": DataLoader(Indexed(), BATCH, shuffle=True, num_workers=1),
            "epochs": 1,
            "max_damaged": 1,
        }
    if kind == "source":
        return {"data": Source()}
    from torchdata.stateful_dataloader import StatefulDataLoader

    return {"data": Sharded(lambda *shard: StatefulDataLoader(Stream(*shard), BATCH, num_workers=1), BATCH)}


def train(kind: str, path: str, steps: int, ranks: int, batch: str, kill: bool) -> None:
    """Run one rank of the job."""
    import torch

    from ftruntime.train import Trainer, replica_mesh

    replica_mesh()
    folder, samples, updates = Path(path), BATCH * ACCUMULATION * ranks, []
    size = 2 * samples * steps - 3
    model = torch.nn.Embedding.from_pretrained(torch.zeros(2 * size, 1), freeze=False)
    job = Trainer(
        model,
        torch.optim.Adam(model.parameters(), lr=1.0, betas=(0.0, 0.0), eps=1e-20),
        **data_of(kind, size, folder),
        accumulation=None if kind == "source" else ACCUMULATION,
        batch=batch,
        config={"lr_scaling": "none"},
        after_update=updates.append,
    )
    for step in job.steps(until=None if kind == "map" else steps):
        for numbers in step:
            step.backward(model(torch.tensor([int(number) for number in numbers])).mean())
        if kill and (job.me.replica, job.me.life) == (1, 0) and step.number >= steps // 3:
            os.kill(os.getpid(), signal.SIGKILL)
        if updates and updates[-1].replicas == 1:
            time.sleep(1)  # leave steps for the replica that returns
    times = (-model.weight.detach().round()).flatten().long()
    result = {
        "size": size,
        "once": int((times == 1).sum()),
        "repeated": int((times > 1).sum()),
        "samples": sum(update.samples for update in updates),
        "damaged": sum(update.damaged for update in updates),
        "steps_alone": sum(update.replicas == 1 for update in updates),
    }
    if job.me.replica == job.me.position == 0:
        (folder / "result.json").write_text(json.dumps(result))


def measure(
    kind: str, folder: Path, steps: int, ranks: int = 1, batch: str = "elastic", kill: bool = True
) -> dict[str, int]:
    """Run one job in ``folder``, and return its counts."""
    arguments = json.dumps([kind, str(folder), steps, ranks, batch, kill])
    with Processes(folder) as job:
        options = ["--replicas", 2, "--ranks", ranks, "--rest", 0.1]
        job.fthsdp("launch", *options, "--", "-m", __name__, arguments)
        assert job.statuses() == [0], job.output
    return json.loads((folder / "result.json").read_text()) | {"reads": (folder / "reads").stat().st_size}


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # its datasets are local classes
    train(*json.loads(sys.argv[1]))
