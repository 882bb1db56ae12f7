"""Measures a rank's save and restore beside torch's ``dcp.async_save`` and ``dcp.load``.

    python -m benchmarks.training.checkpoints [--gbytes 0.5 5] [--repeats 2] [--disk-only] [--write]

It needs s3fs, SeaweedFS (tests/ftruntime/checkpoints/s3.py), memory of four times the largest size, and as
much disk space. ``--write`` puts the table into checkpoints.md.
"""

import argparse
import contextlib
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import psutil
import s3fs
import torch
import torch.distributed.checkpoint as dcp
from xxhash import xxh3_64_digest

from benchmarks.pages import machine, write_measured
from ftruntime.checkpoints.object_path import is_url, location
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.checkpoints.restore import copy_of
from ftruntime.train.checkpoints.state_dicts import Names, nested
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.checkpoints.s3 import BUCKET, S3Server

LAYERS = 8  # of 12 parameters each
HEADER = (
    "| storage | GB | work | CPU s/GB | torch's | ratio | wall time ratio | read / state | torch's |\n"
    "|---|---|---|---|---|---|---|---|---|"
)


class Cost(NamedTuple):
    cpu_s: float
    wall_s: float
    read_bytes: float


def cost_of(work: Callable[[], object], state_bytes: int) -> Cost:
    """Run ``work``. Its reads are those from files, and the bodies of S3's answers to GetObject."""
    # A virtual machine gives idle pages back to its host, and whoever uses one next pays several times the
    # usual price. So each side finds as many pages that have just been used.
    np.ones(state_bytes, np.uint8)
    downloaded = [0]
    call = s3fs.S3FileSystem._call_s3

    async def counted(self: Any, method: str, *arguments: Any, **keywords: Any) -> Any:
        answer = await call(self, method, *arguments, **keywords)
        downloaded[0] += answer["ContentLength"] if method == "get_object" else 0
        return answer

    def now() -> Cost:
        read = psutil.Process().io_counters().read_chars + downloaded[0]
        return Cost(time.process_time(), time.perf_counter(), read)

    with mock.patch.object(s3fs.S3FileSystem, "_call_s3", counted):
        before = now()
        work()
        return Cost(*np.subtract(now(), before))


def trainee_of(gbytes: float) -> TorchTrainee:
    """Return a transformer with AdamW whose state has about that size, and random content."""
    width = 8 * round((gbytes * 1e9 / (LAYERS * 12 * 12)) ** 0.5 / 8)
    layers = (torch.nn.TransformerEncoderLayer(width, 8, 4 * width) for _ in range(LAYERS))
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters())
    trainee = TorchTrainee(model, optimizer)
    for values in optimizer.state.values():
        values["exp_avg"].uniform_()
        values["exp_avg_sq"].uniform_()
    return trainee


def one_round(trainee: TorchTrainee, state: Any, place: Path, torch_first: bool) -> dict[str, list[Cost]]:
    """Return our cost and torch's for each kind of work. Both saves include their copy of the state."""
    shelf = TorchShelf(place / "ours", trainee, 0, 1, "0-0")
    names = Names(trainee)
    theirs = str(place / "torch")

    def snapshot() -> Any:
        """Copy the state into memory that is already mapped, which the driver reserves in the warm-up."""
        return np.concatenate([trainee.place.fetch(view) for view in trainee.state()], out=state)

    def save_with_torch() -> None:
        future: Any = dcp.async_save(nested(names.parts(state), 0), checkpoint_id=theirs, no_dist=True)
        future.result()

    def restore() -> None:
        restored.append(shelf.read("step-1-a", len(state)))

    def restore_with_torch() -> None:
        restored.append(np.zeros(len(state), np.uint8))
        dcp.load(nested(names.parts(restored[0]), 0), checkpoint_id=theirs, no_dist=True)

    restored: list[Any] = []
    sides = [(lambda: shelf.write("step-1-a", snapshot()), restore), (save_with_torch, restore_with_torch)]
    measured = {}
    for side in reversed(sides) if torch_first else sides:
        measured[side] = [cost_of(work, len(state)) for work in side]
        tensors = slice(-names.values_bytes)  # the plain values at the end are not among torch's tensors
        is_equal = xxh3_64_digest(restored.pop()[tensors]) == xxh3_64_digest(state[tensors])
        assert is_equal, "the restored state differs"
        # Two checkpoints of the largest size do not fit into the page cache, and a side would pay for
        # evicting the other's.
        if is_url(place):
            s3fs.S3FileSystem().rm(str(place), recursive=True)
        else:
            shutil.rmtree(place)
    return {work: [measured[side][at] for side in sides] for at, work in enumerate(("save", "restore"))}


def rows(storage: str, place: Path, trainee: TorchTrainee, repeats: int) -> Iterator[str]:
    state = copy_of(trainee)
    gbytes = len(state) / 1e9
    rounds = [one_round(trainee, state, place / f"{len(state)}-{at}", at % 2 == 1) for at in range(repeats)]
    for work in rounds[0]:
        sides = zip(*(one[work] for one in rounds), strict=True)
        ours, theirs = (Cost(*map(statistics.median, zip(*side, strict=True))) for side in sides)
        figures = (
            *(ours.cpu_s / gbytes, theirs.cpu_s / gbytes, ours.cpu_s / theirs.cpu_s),
            *(ours.wall_s / theirs.wall_s, ours.read_bytes / len(state), theirs.read_bytes / len(state)),
        )
        yield f"| {storage} | {gbytes:.1f} | {work} | {' | '.join(f'{figure:.2f}' for figure in figures)} |"


@contextlib.contextmanager
def bucket() -> Iterator[Path]:
    """Serve a bucket on loopback, and point this process at it and at nothing else."""
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(S3Server(Path(folder), 2048)) as server:
        others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        direct = dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"), server.direct)
        with mock.patch.dict(os.environ, others | server.variables | direct, clear=True):
            server.make_bucket()
            yield location(f"s3://{BUCKET}/benchmark")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gbytes", type=float, nargs="+", default=[0.5, 5.0])
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--disk-only", action="store_true")
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    lines = [HEADER]
    print(HEADER)
    with tempfile.TemporaryDirectory() as disk, contextlib.ExitStack() as stack:
        places = {"disk": Path(disk)}
        if not options.disk_only:
            places["SeaweedFS"] = stack.enter_context(bucket())
        for storage, place in places.items():  # so that no import is measured
            list(rows(storage, place, trainee_of(0.001), 1))
        for gbytes in options.gbytes:
            trainee = trainee_of(gbytes)
            for storage, place in places.items():
                for line in rows(storage, place, trainee, options.repeats):
                    print(line, flush=True)
                    lines.append(line)
    if options.write:
        write_measured(Path(__file__).with_suffix(".md"), "\n".join([f"{machine()}.\n", *lines]))


if __name__ == "__main__":
    main()
