"""What a step of the Trainer costs beside plain FSDP2, and how often a trained sample is read.

    python benchmarks/training/step_cost.py [--released CHECKOUT]

One replica trains the model of examples/gpt_model.py, with its store in another process. Each of its steps
alternates with a plain step on a second copy of the model, in the same processes: both see the same load.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BATCH, BLOCK, SKIPPED = 8, 64, 3


class Samples:
    """Training data that can be used both as a dataset and as a source."""

    reads = 0

    def __len__(self) -> int:
        return 1 << 20

    def __getitem__(self, index: int) -> bytes:
        self.reads += 1
        return bytes((index * 7 + place) % 256 for place in range(BLOCK + 1))

    def tokens(self, stream: int, index: int) -> bytes:
        return self[stream + 8 * index]


def train(args: argparse.Namespace) -> None:
    """Run one rank of the job."""
    import torch
    from torch.distributed.fsdp import fully_shard
    from torch.utils.data import DataLoader, Subset

    from ftruntime.train import Trainer, replica_mesh

    sys.path.append(str(ROOT / "examples"))
    from gpt_model import GPT

    def make() -> tuple[GPT, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = GPT(BLOCK, args.width, depth=4)
        for module in (*model.layers, model):
            fully_shard(module, mesh=mesh)
        return model, torch.optim.AdamW(model.parameters())

    def loss_of(model: GPT, rows: list[bytes]) -> torch.Tensor:
        tokens = torch.tensor([list(row) for row in rows])
        return model(tokens[:, :-1], tokens[:, 1:])

    mesh, samples, times = replica_mesh(), Samples(), []
    (model, optimizer), (plain, plain_optimizer) = make(), make()
    data = {"source": samples, "samples_per_step": BATCH * args.ranks}
    if args.train == "data":
        data = {"data": DataLoader(Subset(samples, range(len(samples))), BATCH, collate_fn=list)}
    for step in Trainer(model, optimizer, **data, warm_up=False).steps(until=args.steps):
        began = time.perf_counter(), time.process_time()
        loss_of(plain, [Samples()[i] for i in range(BATCH)]).backward()
        plain_optimizer.step()
        plain_optimizer.zero_grad()
        times.append((began, (time.perf_counter(), time.process_time())))
        if args.train == "data":
            for rows in step:
                step.backward(loss_of(model, rows))
        else:
            (loss_of(model, step.samples) * BATCH).backward()
    begins, ends = torch.tensor(times[SKIPPED:], dtype=torch.float64).unbind(1)
    theirs, ours = (ends - begins)[:-1], begins[1:] - ends[:-1]
    if mesh.get_rank() == 0:
        quartiles = [statistics.quantiles(ratios) for ratios in (ours / theirs).T.tolist()]
        cells = " | ".join(f"{median:.2f} ({low:.2f} to {high:.2f})" for low, median, high in quartiles)
        print(f"{theirs[:, 1].median() * 1e3:.0f} ms | {cells} | {samples.reads / args.steps / BATCH:.2f}")


def measure(name: str, tree: Path, kind: str, args: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "1", "--ranks", str(args.ranks)]
        command = [
            *launch,
            "--tries",
            "1",
            "--",
            str(Path(__file__).resolve()),
            *sys.argv[1:],
            "--train",
            kind,
        ]
        environment = {**os.environ, "PYTHONPATH": str(tree.resolve()), "OMP_NUM_THREADS": "1"}
        environment.pop("FTHSDP_COMPILED", None)  # a compiled core belongs to one tree
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    print(f"| {name} | {done.stdout.strip()} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--released", type=Path, help="a checkout of an earlier release, to measure as well")
    for name, default in {"ranks": 2, "width": 128, "steps": 24}.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    parser.add_argument("--train", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.train:
        train(args)
        return
    print("| Trainer | CPU of a plain step | ratio of wall time (quartiles) | of CPU time | reads a sample |")
    print("|---" * 5 + "|")
    measure("this version", ROOT, "data", args)
    if args.released:
        measure("released", args.released, "source", args)


if __name__ == "__main__":
    main()
