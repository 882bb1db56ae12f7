"""The training script of ``rank_costs.py``. Each rank counts what it uses, and writes that to FOLDER/counts.

Its first life starts, takes a step, saves, and dies. The second restores the checkpoint, and takes a step.
With ``--as-large``, a replica of a few ranks takes the code paths of a very large one. With
``--no-shards-sent``, FSDP's all-gather and reduce-scatter move nothing, as on a mock GPU.
"""

import json
import os
import pickle
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.driver.handlers.store_requests import StoreRequests
from ftruntime.stores import client
from ftruntime.train.checkpoints import dcp_storage
from ftruntime.train.model import replica_collectives
from ftruntime.wire.descriptors import internet_sockets

SAVED_STEP = 3
FOLDER = Path(sys.argv[1])
RUN = str(FOLDER / "run")
counts = Counter[str]()
has_saved = threading.Event()


def after(owner: Any, name: str, count: Callable[..., object]) -> None:
    """Call ``count`` with the result and the arguments of each call of ``owner.name``."""
    original = getattr(owner, name)

    def counting(*arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        count(result, *arguments, *keywords.values())
        return result

    setattr(owner, name, counting)


def add(name: str, amount: int = 1) -> None:
    counts[name] += amount


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and str(arguments[0]).startswith(RUN):
        add("files opened")
        if str(arguments[0]).endswith(".metadata") and os.path.exists(arguments[0]):
            add("index bytes", os.stat(arguments[0]).st_size)


def count_objects(result: None, values: list[object], *_: object) -> None:
    add("object bytes", sum(len(pickle.dumps(value)) for value in values))


def begin_counting() -> None:
    sys.addaudithook(audit)
    after(client, "Frame", lambda *_: add("store requests"))  # all that is sent to the store
    after(StoreRequests, "_endpoints_changed", lambda _, __, found: add("addresses received", len(found)))
    after(dist, "all_gather_object", count_objects)
    after(dist, "broadcast_object_list", count_objects)
    after(replica_collectives, "_merged", lambda *_: add("tree agreements"))
    after(
        dcp_storage.TorchShelf, "write", lambda _, __, name, *___: name.startswith("step") and has_saved.set()
    )
    for ring in ("all_reduce", "all_gather_object"):
        after(dist, ring, count_ring)


def count_ring(*_: object) -> None:
    """Count a collective that goes round gloo's ring, unless it is torch's or this script's own."""
    add("ring collectives", sys._getframe(2).f_globals["__name__"].startswith("ftruntime"))


def note(phase: str) -> None:
    """Write the counts since the last call, and what the process holds now."""
    sockets = [os.get_inheritable(found.descriptor) for found in internet_sockets()]  # only gloo's are
    memory = dict(line.split()[:2] for line in Path("/proc/self/smaps_rollup").read_text().splitlines())
    held = {
        "sockets": sockets.count(False),
        "gloo's sockets": sockets.count(True),
        "threads": len(os.listdir("/proc/self/task")),
        "private MiB": int(memory["Private_Dirty:"]) >> 10,
    }
    line = json.dumps({"phase": phase, "rank": dist.get_rank(), **counts, **held})
    counts.clear()
    with (FOLDER / "counts").open("a") as file:
        file.write(f"{line}\n")


def die_once_saved() -> None:
    has_saved.wait()  # the seal appears earlier, before the ranks' last agreement
    dist.all_reduce(torch.zeros(1))
    note("save")
    dist.all_reduce(torch.zeros(1))
    if dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(1000)


class NotSent:
    """Stands for one of FSDP's collectives. For 256 ranks, gloo's rings fill two cores for 100 s a step."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.ones(*size, dtype=dtype, device=device)

    def __call__(self, *_: object, **__: object) -> None:
        """Leave the output as it is."""


def main() -> None:
    if "--as-large" in sys.argv:
        vars(replica_collectives)["FEW_RANKS"] = 1
        vars(dcp_storage).update(ONE_INDEX_RANKS=1, JOINED_ENTRIES=0)
    begin_counting()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 256), torch.nn.Linear(256, 2))
    sharded: Any = fully_shard(model, mesh=replica_mesh())
    if "--no-shards-sent" in sys.argv:
        sharded.set_custom_all_gather(NotSent())
        sharded.set_custom_reduce_scatter(NotSent())
    data = DataLoader(torch.randn(8192, 4), 1)  # type: ignore[arg-type, var-annotated]
    patient = {"chunk": 100.0, "round": 400.0, "seal": 100.0, "close": 500.0, "lease": 500.0}
    optimizer = torch.optim.AdamW(model.parameters())
    config = {"timeouts": patient, "stragglers": "ignore"}
    job = Trainer(model, optimizer, data=data, save_every=SAVED_STEP, save_last=False, config=config)
    for step in job.steps(until=SAVED_STEP + 1):
        if job.me.life == 0 and not step.warm_up and step.number in (1, 2):
            note("start" if step.number == 1 else "step")
        if job.me.life == 0 and step.number == SAVED_STEP:
            die_once_saved()
        for inputs in step:
            step.backward(model(inputs).square().mean())
    note("restart")
    os._exit(0)  # hundreds of interpreters need not clean up


if __name__ == "__main__":
    main()
