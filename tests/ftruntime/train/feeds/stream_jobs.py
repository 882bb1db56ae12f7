"""Trains three epochs of a stream through a kill, with torchrun's variables, and lists the ids of its rows.

The ranks are forked from a server that has imported the libraries, which costs more than such a job.
"""

import contextlib
import gc
import json
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path

import torch
import torch._dynamo  # an optimizer imports it
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from emulator.virtual.workers.ports import free_port
from fthsdp import ConfigError, Sharded, Trainer

BATCH, ACCUMULATION, EPOCH_STEPS = 2, 3, 4
RANK_ROWS = BATCH * ACCUMULATION * EPOCH_STEPS
SAVED = 6  # in the second epoch
BOOKMARK_EVERY = 8  # in place of 100, so that so short a job resumes from its loader's state


def by_rank(rows):
    return rows[dist.get_rank() :: dist.get_world_size()]


def unequally(rows):
    return rows[16:] if dist.get_rank() else rows[:16]


def behind_a_header(rows):
    return [-1] * 4 * BATCH + by_rank(rows)[4 * BATCH :]


def seeded_by_rank(rows):
    return random.Random(dist.get_rank()).sample(rows, len(rows))


def seeded_by_rank_among_many(rows):
    return [row / 1000 for row in random.Random(dist.get_rank()).sample(range(100_000), 1000)]


class OwnRows(IterableDataset):
    """Shuffles itself in each pass, and gives the ``share`` of its rank."""

    def __init__(self, rows, share):
        self.rows, self.share, self.random = list(range(rows)), share, random.Random(0)

    def __iter__(self):
        self.random.shuffle(self.rows)
        return ({"id": row} for row in self.share(self.rows))


def own_loader(share, rows):
    return DataLoader(OwnRows(rows, share), BATCH)


class Packed:
    def __init__(self, rows):
        self._ids = torch.tensor([row["id"] for row in rows])

    def __getitem__(self, name):
        return self._ids


def packing_loader(share, rows):
    return DataLoader(OwnRows(rows, share), BATCH, collate_fn=Packed)


def _rank(make, has_group, folder, variables):
    os.chdir(folder)
    os.environ.update(variables)
    for stream in (1, 2):
        os.dup2(os.open("output.txt", os.O_WRONLY | os.O_APPEND | os.O_CREAT), stream)
    gc.freeze()
    multiprocessing.set_start_method("fork", force=True)  # of workers, which would import everything again
    Sharded.__init__.__defaults__ = (BOOKMARK_EVERY, None)
    torch.set_num_threads(1)
    rank, rows = os.environ["RANK"], RANK_ROWS * int(os.environ["WORLD_SIZE"])
    if has_group:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    try:
        options = {"accumulation": ACCUMULATION, "save_every": SAVED, "within_replica": True}
        job = Trainer(model, optimizer, make(rows), **options)
    except ConfigError as error:
        Path("refusal.txt").write_text(str(error))
        return
    for step in job.steps(until=3 * EPOCH_STEPS):
        if step.number > SAVED and "FTHSDP_BEGIN_WITH" not in variables:
            while not _saved(folder):
                time.sleep(0.02)
            os.kill(os.getpid(), signal.SIGKILL)
        ids = []
        for batch in step:
            ids.append(batch["id"].tolist()[: step.batch_samples])
            step.backward(model(batch["id"].float()[:, None]).mean())
        if not step.warm_up:
            Path(f"step-{rank}-{step.number}").write_text(json.dumps(ids))
    loader, ids = make(rows), []
    for epoch in range(3):
        if type(getattr(loader, "dataset", None)).__module__.startswith("datasets."):
            loader.dataset.set_epoch(epoch)
        ids += [batch["id"].tolist() for batch in loader]
    Path(f"plain-{rank}").write_text(json.dumps(ids))


def _saved(folder):
    return next((path.parent for path in folder.glob(f"saved/*/step-{SAVED}-*/recorded.json")), None)


def _start(make, ranks, has_group, folder, **more):
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, make.func.__module__])
    more |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, "FTHSDP_CHECKPOINTS": folder / "saved"}
    # As torchrun's, this store outlasts the group that mosaicml-streaming makes and destroys.
    store = dist.TCPStore("127.0.0.1", free_port(), is_master=True, wait_for_workers=False)
    more |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": store.port, "TORCHELASTIC_USE_AGENT_STORE": True}
    with contextlib.ExitStack() as stack:
        processes = []
        for rank in range(ranks):
            variables = {name: str(value) for name, value in dict(more, RANK=rank, LOCAL_RANK=rank).items()}
            processes.append(context.Process(target=_rank, args=(make, has_group, folder, variables)))
            processes[-1].start()
            stack.callback(processes[-1].kill)
        for process in processes:
            process.join(120)
        return {process.exitcode for process in processes}


def train(make, ranks, has_group, folder):
    """Return each rank's batches in the job, and in a plain loop with a process group. ``make(rows)`` is a
    partial function that builds the loader. Raises the job's ConfigError."""
    statuses = _start(make, ranks, has_group, folder)
    if (folder / "refusal.txt").exists():
        raise ConfigError((folder / "refusal.txt").read_text())
    assert -signal.SIGKILL in statuses, output(folder)
    assert _start(make, ranks, has_group, folder, FTHSDP_BEGIN_WITH=_saved(folder)) == {0}, output(folder)

    def read(name):
        return json.loads((folder / name).read_text())

    steps = range(3 * EPOCH_STEPS)
    trained = [[ids for step in steps for ids in read(f"step-{rank}-{step}")] for rank in range(ranks)]
    return trained, [read(f"plain-{rank}") for rank in range(ranks)]


def output(folder):
    return (folder / "output.txt").read_text()


def assert_as_plain_loop(trained, plain):
    """Each epoch has each row once, in the plain loop's batches. Ranks take turns in an unsplit loader."""
    ranks = len(trained)
    batches = [ids for together in zip(*trained, strict=True) for ids in together]
    epochs = torch.tensor(batches).view(3, -1).sort().values
    assert epochs.tolist() == 3 * [list(range(RANK_ROWS * ranks))]
    assert batches == plain[0] if plain[0] == plain[-1] else trained == plain
