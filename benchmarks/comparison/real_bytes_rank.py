"""The training script of ``real_bytes.py``: ``real_bytes_rank.py LOOP MEGABYTES [LIGHTHOUSE]``.

Each loop trains the same model, and appends its events to ``events.jsonl`` in the working directory.
"""

import itertools
import json
import mmap
import os
import re
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # or the first optimizer step would import it
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

WIDTH = 1000
BLOCK_MEGABYTES = 60  # five layers with AdamW's two moments
BATCH = 2  # one sample would spare the Trainer the scaling of its gradients
STEPS = 9
TOUCHED_STATES = 4  # more than any start allocates, with the page cache
HOME = "127.0.0.1"
REPLICA = int(os.environ.get("FTHSDP_REPLICA") or os.environ.get("REPLICA") or 0)


def counter(file: str, name: str) -> int:
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self", file).read_text())[0])


def report(what: str, **more: float) -> None:
    event = {"what": what, "replica": REPLICA, "pid": os.getpid(), "wall": time.monotonic()}
    used = {"cpu": time.process_time(), "read": counter("io", "rchar"), "written": counter("io", "wchar")}
    with open("events.jsonl", "a") as file:
        file.write(json.dumps(event | used | more) + "\n")


def touch_free_memory(megabytes: int) -> None:
    """Allocate memory and free it. A virtual machine may give its free pages to its host, and then takes
    seconds for each gigabyte that it needs again."""
    with mmap.mmap(-1, megabytes * 10**6, flags=mmap.MAP_PRIVATE) as block:
        block.madvise(mmap.MADV_HUGEPAGE)
        torch.frombuffer(block, dtype=torch.uint8)[:: mmap.PAGESIZE] = 1


def build(megabytes: int, mesh: Any = None) -> tuple[nn.Module, torch.optim.Optimizer, DataLoader[Any]]:
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(megabytes // BLOCK_MEGABYTES):
        model.append(nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(5)), nn.LayerNorm(WIDTH)))
    for module in () if mesh is None else (*model, model):
        fully_shard(module, mesh=mesh)
    data: Any = torch.randn(256, WIDTH)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    if "TOUCHES" in os.environ:
        touch_free_memory(TOUCHED_STATES * megabytes)
    report("built")
    return model, optimizer, DataLoader(data, BATCH)


def loss(model: nn.Module, inputs: torch.Tensor) -> Any:
    return nn.functional.mse_loss(model(inputs), inputs)


def plain(megabytes: int, mesh: Any = None) -> None:
    model, optimizer, loader = build(megabytes, mesh)
    saved = os.environ.get("SAVED", "saved")
    if resumes := Path("saved").exists():
        weights, moments = get_state_dict(model, optimizer)
        # By default, s3fs would download parts of the file several times.
        reader = (
            FsspecReader(saved, default_cache_type="all") if "://" in saved else dcp.FileSystemReader(saved)
        )
        dcp.load({"model": weights, "optimizer": moments}, storage_reader=reader)
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
    for inputs in itertools.islice(loader, 1 if resumes else STEPS):
        loss(model, inputs).backward()
        optimizer.step()
        optimizer.zero_grad()
        report("update")
    if mesh is None and not resumes:
        weights, moments = get_state_dict(model, optimizer)
        dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=saved)
        Path("saved").touch()


def hsdp(megabytes: int) -> None:
    dist.init_process_group("gloo", Path("rendezvous").absolute().as_uri(), rank=REPLICA, world_size=2)
    plain(megabytes, dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard")))
    dist.barrier()


def trainer(megabytes: int, is_sharded: bool = False, saves: bool = True, **options: Any) -> None:
    from fthsdp import Trainer, Update, replica_mesh

    is_launched = "FTHSDP_REPLICA" in os.environ
    awaits_save = saves and "://" not in os.environ.get("FTHSDP_CHECKPOINTS", "")
    resumes = not is_launched and "FTHSDP_BEGIN_WITH" in os.environ
    model, optimizer, loader = build(megabytes, replica_mesh() if is_sharded else None)
    options |= {"save_every": 10**6, "save_last": not resumes} if saves else {}
    job = Trainer(model, optimizer, loader, **options)
    trained: int | None = None
    for step in job.steps(until=10**6 if is_launched else STEPS + 1 + 2 * resumes):
        # A hook would also see the updates that a recovery replays, and would wait for whole snapshots.
        last: Update | None = job.last_update
        if last is not None and trained is not None and step.number > trained:
            report("update", members=last.replicas)
            while awaits_save and not any(Path().glob("**/initial")):  # that save belongs to no usual step
                time.sleep(0.05)
        trained = None if step.warm_up else step.number
        for inputs in step:
            step.backward(loss(model, inputs))


def memory(megabytes: int) -> None:
    """Report the peak of memory beside a state that has no gradients, over a restore, a pause and a save."""
    from fthsdp import Trainer

    model = nn.Linear(8, 1)
    rest = {str(number): torch.ones(10**6) for number in range(megabytes // 4)}
    data: Any = torch.ones(64, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    before = counter("status", "RssAnon")
    job = Trainer(model, optimizer, DataLoader(data), state={"rest": rest}, save_every=10**6)
    for step in job.steps(until=3 if "FTHSDP_BEGIN_WITH" in os.environ else 1):
        if step.number == 2:
            with job.pause():
                pass
        for inputs in step:
            step.backward(model(inputs).sum())
    report("peak", bytes=(counter("status", "VmHWM") - counter("status", "RssFile") - before) << 10)


def torchft(megabytes: int) -> None:
    import torchft as ft

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    model, optimizer, loader = build(megabytes)
    store = dist.TCPStore(HOME, 0, is_master=True, wait_for_workers=False)
    manager = ft.Manager(
        pg=ft.ProcessGroupGloo(timeout=timedelta(seconds=60)),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1,
        rank=0,
        world_size=1,
        store_addr=HOME,
        store_port=store.port,
        lighthouse_addr=sys.argv[3],
        replica_id=f"replica_{REPLICA}",
        hostname=HOME,
        init_sync=False,
    )
    wrapped = ft.DistributedDataParallel(manager, model)
    for inputs in itertools.cycle(loader):
        manager.start_quorum()
        optimizer.zero_grad()
        loss(wrapped, inputs).backward()
        contributes = manager.is_participating()
        if manager.should_commit():
            optimizer.step()
            if contributes:
                report("update", members=manager.num_participants())


if __name__ == "__main__":
    if "://" in os.environ.get("SAVED", "") + os.environ.get("FTHSDP_CHECKPOINTS", ""):
        import s3fs  # noqa: F401  (no time includes imports)
    loops: dict[str, Any] = {loop.__name__: loop for loop in (plain, hsdp, trainer, memory, torchft)}
    loops["sharded"] = partial(trainer, is_sharded=True)
    loops["bare"] = partial(trainer, saves=False, warm_up=False)
    loops["unsaved"] = partial(trainer, saves=False)
    loops["named"] = partial(trainer, job="named")
    loops[sys.argv[1]](int(sys.argv[2]))
    os._exit(0)  # Python takes a second to unload torch
