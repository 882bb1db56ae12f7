"""Restarts under the real launcher: ``python -m tests.ftruntime.train.restarted FOLDER HISTORY RANKS
[PLACE]``.

Each rank notes the bytes that it moves and the hashes of its states in ``notes.jsonl``. All samples are
equal, so one or two replicas of one or two ranks must compute the bits of a plain loop.
"""

import atexit
import gc
import json
import os
import secrets
import shutil
import sys
import time
import zlib
from functools import partial
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from fthsdp.commands.tell import tell
from ftruntime.checkpoints import catalogue
from ftruntime.driver.handlers.state_transfers import StateTransfers
from ftruntime.launch.command import run_job
from ftruntime.launch.job import Options
from ftruntime.train.checkpoints import tensor_files
from ftruntime.train.checkpoints.reader import CheckpointReader
from tests.ftruntime.forked_jobs import TIMEOUTS, Forked
from tests.processes import Processes

WIDTH = 512


def build(seed, ranks=1, frozen=0):
    torch.manual_seed(seed)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(4)))
    model[:frozen].requires_grad_(False)
    if ranks > 1:
        fully_shard(model, mesh=replica_mesh())
    optimizer = torch.optim.AdamW(model[frozen:].parameters(), 1e-4)
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)


def loss_of(model, optimizer, x, uses_moments):
    moment = optimizer.state.get(model[-1].bias, {}).get("exp_avg", 0.0) if uses_moments else 0.0
    return (model(x) + 1e4 * moment).square().mean()


def digest(model):
    whole = (getattr(param, "full_tensor", param.detach)().detach() for param in model.parameters())
    return zlib.crc32(b"".join(tensor.numpy().tobytes() for tensor in whole))


def note(**fields):
    with open("notes.jsonl", "a") as file:
        file.write(json.dumps(fields) + "\n")


def plain_loop(frozen=0, uses_moments=False):
    model, optimizer, scheduler = build(0, frozen=frozen)
    for step in range(13):
        note(launch="plain", step=step, weights=digest(model))
        loss_of(model, optimizer, torch.ones(1, WIDTH), uses_moments).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


def count_bytes():
    """Count what this process reads from data files, and what it writes or uploads into them."""
    reads, writes = [], []
    read_into, write_stream = catalogue.read_into, catalogue.write_stream

    def reading(*args):
        reads.append(size := read_into(*args))
        return size

    def writing(path, produce):
        return write_stream(path, lambda write: produce(lambda part: writes.append(len(part)) or write(part)))

    catalogue.read_into = tensor_files.read_into = reading
    tensor_files.write_stream = writing
    return lambda size: {"read": sum(reads) / size, "written": sum(writes) / size}


def train(launch, until, frozen=0, uses_moments=False, killed_at=None, donor_dies=False, **config):
    """The last replica is killed once, at step ``killed_at``. Unless some layers are ``frozen``, its restart
    makes other weights, as a script without a seed does."""
    replica, replicas, ranks = (
        int(os.environ[n]) for n in ("FTHSDP_REPLICA", "FTHSDP_REPLICAS", "WORLD_SIZE")
    )
    killed = Path(f"{launch}.killed")
    is_restart = killed.exists()
    if donor_dies and not is_restart:
        send = StateTransfers.send_range
        sent = []

        def send_or_die(self, effect):
            sent.extend([effect] * killed.exists())
            return os.kill(os.getpid(), 9) if len(sent) > 1 else send(self, effect)

        StateTransfers.send_range = send_or_die
    moved = count_bytes()
    model, optimizer, scheduler = build(int(is_restart and not frozen), ranks, frozen)
    config |= {"min_replicas": replicas, "timeouts": TIMEOUTS}
    data = DataLoader(torch.ones(256, WIDTH))
    job = Trainer(model, optimizer, data, scheduler=scheduler, save_every=2, config=config, audit=True)
    size = sum(map(len, job.trainee.state()))
    own_note = partial(note, launch=launch, is_restart=is_restart, replica=replica)
    own_note(step=job.step, weights=digest(model))
    is_first = True
    for step in job.steps(until):
        if not step.warm_up:
            shared = {"shared": job.trainee.stored_bytes() / size}  # a finished job links its files only now
            own_note(step=step.number, weights=digest(model), **moved(size) | shared if is_first else {})
            is_first = False
            if (step.number, replica, job.me.position, is_restart) == (killed_at, replicas - 1, 0, False):
                while not job._process.head.checkpoints:
                    time.sleep(0.05)
                killed.touch()
                os.kill(os.getpid(), 9)
        for x in step:
            step.backward(loss_of(model, optimizer, x, uses_moments))
    own_note(step=job.step, weights=digest(model))


def launch(name, until, ranks=1, replicas=1, place="", **settings):
    def main():
        atexit._clear()
        train(name, until, **settings)

    os.environ["FTHSDP_TOKEN"] = secrets.token_hex(16)
    options = Options((__file__,), replicas, ranks, Path("run"), history=True, rest=0.0, checkpoints=place)
    assert run_job(options, partial(Forked, main)) == 0, name


def newest(pattern):
    return max(Path("run/checkpoints").glob(f"*/{pattern}"), key=lambda path: path.stat().st_mtime)


def damage_a_moment(checkpoint):
    stored = CheckpointReader(checkpoint).index(0).storage_data
    entry = next(entry for index, entry in stored.items() if index.fqn.endswith("3.weight.exp_avg"))
    file = checkpoint / entry.relative_path
    content = bytearray(file.read_bytes())
    content[entry.offset + entry.length // 2] ^= 1
    file.unlink()  # it may be a link
    file.write_bytes(content)


def lose_the_pod():
    for path in set(Path("run").iterdir()) - {Path("run/checkpoints")}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def sole(start):
    plain_loop()
    start("first", 4, killed_at=3)
    lose_the_pod()
    start("pod", 8, killed_at=7)
    tell.main(["run", "go-back", "0"], standalone_mode=False)
    start("back", 6)
    damage_a_moment(newest("step-6-*"))
    start("damaged checkpoint", 8, on_unreadable="skip")
    damage_a_moment(newest("initial"))
    start("damaged initial state", 10)


def replicas(start, **habits):
    plain_loop(**habits)
    start("first", 4, replicas=2, killed_at=3 if habits.get("frozen") else None, **habits)
    lose_the_pod()
    start("pod", 8, replicas=2, killed_at=7, **habits)
    start("donor dies", 12, replicas=2, killed_at=11, donor_dies=True, **habits)


def pods(start):
    plain_loop()
    start = partial(start, replicas=2 // start.keywords["ranks"], checkpoints_kept=1)
    for number in range(3):
        shutil.rmtree("run", ignore_errors=True)
        start(f"pod {number}", 1 + number)
    tell.main(["run", "go-back", "0"], standalone_mode=False)
    start("back", 4)


HISTORIES = {
    "sole": sole,
    "replicas": replicas,
    "moments in the loss": partial(replicas, uses_moments=True),
    "frozen": partial(replicas, frozen=3),
    "pods": pods,
}


class Played:
    """Plays a history, and asserts that each state in it is the plain loop's."""

    def __init__(self, folder, history, ranks, place=""):
        with Processes(folder, PYTHONPATH=str(Path(__file__).parents[3])) as job:
            job.patience_s = 500
            job.start(sys.executable, "-m", __name__, folder, history, ranks, place)
            assert job.statuses() == [0], job.output
            self.output = job.output
        self.notes = list(map(json.loads, (folder / "notes.jsonl").read_text().splitlines()))
        expected = {one["step"]: one["weights"] for one in self.notes if one["launch"] == "plain"}
        assert [one for one in self.notes if one["weights"] != expected[one["step"]]] == []

    def of(self, launch, key, **fields):
        """Return the values of ``key`` in the notes that have ``fields``, rounded to a tenth."""
        wanted = {"launch": launch, **fields}.items()
        return {round(one[key], 1) for one in self.notes if key in one and wanted <= one.items()}


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    torch.set_num_threads(1)
    gc.freeze()
    HISTORIES[sys.argv[2]](partial(launch, ranks=int(sys.argv[3]), place="".join(sys.argv[4:])))
