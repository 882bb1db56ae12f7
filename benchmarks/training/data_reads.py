"""Reads per trained sample in real jobs of two replicas, one of which is killed once.

    python benchmarks/training/data_reads.py [--kinds map,iterable,source] [--batch constant] [--no-kill]

The model has one parameter for each sample, and an update lowers those of its samples by exactly 1. So the
last state says how often each sample was trained. Every read, in any process, appends a byte to one file.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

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
        samples_per_step=samples,
        config={"lr_scaling": "none", "batch": batch},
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
    launch = [
        sys.executable,
        "-m",
        "ftruntime.launch",
        "--replicas",
        "2",
        "--ranks",
        str(ranks),
        "--rest",
        "0.1",
    ]
    arguments = json.dumps([kind, str(folder), steps, ranks, batch, kill])
    job = subprocess.run(
        [*launch, "--folder", folder / "run", "--", __file__, arguments], capture_output=True, text=True
    )
    if job.returncode:
        raise RuntimeError(f"the job ended with status {job.returncode}:\n{job.stdout}{job.stderr}")
    return json.loads((folder / "result.json").read_text()) | {"reads": (folder / "reads").stat().st_size}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kinds", default="map,iterable,source")
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--batch", choices=["elastic", "constant"], default="elastic")
    parser.add_argument("--no-kill", action="store_true")
    args = parser.parse_args()
    for kind in args.kinds.split(","):
        if kind not in ("map", "iterable", "source"):
            parser.error(f"--kinds has {kind!r}: choose from map, iterable, source")
        with tempfile.TemporaryDirectory() as folder:
            counts = measure(kind, Path(folder), args.steps, args.ranks, args.batch, not args.no_kill)
        print(
            f"{kind}: {counts['reads'] / counts['samples']:.3f} reads per trained sample; {counts}",
            flush=True,
        )


if __name__ == "__main__":
    train(*json.loads(sys.argv[1])) if "FTHSDP_REPLICA" in os.environ else main()
