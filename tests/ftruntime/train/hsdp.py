"""Trains the same batches with fthsdp and with torch's own HSDP, and compares the parameters."""

import json
import multiprocessing
import os
import secrets
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.processes import ROOT, Processes, free_port

SAMPLES = 3  # no power of two: dividing by all of them rounds
IMPORTS = ["torch.distributed.fsdp", "ftruntime.train", "faker", "numpy"]  # once, for all processes


class Job(NamedTuple):
    """The settings of both jobs. ``samples`` is a rank's in a step, and ``store`` is the HOST:PORT of
    fthsdp's store."""

    replicas: int
    ranks: int
    steps: int
    samples: int
    folder: str
    store: str
    token: str
    bfloat16: bool


class Verdict(NamedTuple):
    """The result of the comparison: after ``steps`` steps, ``differing`` of ``numbers`` parameters differ, by
    at most ``furthest``."""

    steps: int
    numbers: int
    differing: int
    furthest: float


def _model(job: Job) -> Any:
    import torch

    sys.path.insert(0, str(ROOT / "examples"))
    from train_lm import Llama

    torch.set_num_threads(1)
    torch.manual_seed(0)
    return Llama(32, 4, 1).to(torch.bfloat16 if job.bfloat16 else torch.float32)


def _shard(model: Any, mesh: Any) -> None:
    import torch
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float32))


def _optimizer(model: Any) -> Any:
    import torch

    return torch.optim.AdamW(model.parameters(), lr=3e-3)


def _save(model: Any, job: Job, name: str) -> None:
    import torch

    torch.save([p.detach().to_local().clone() for p in model.parameters()], f"{job.folder}/{name}")


def ours(job: Job, replica: int, position: int, port: int) -> None:
    """One rank under the runtime. It writes down which samples it got."""
    os.environ |= {
        "FTHSDP_REPLICA": str(replica),
        "FTHSDP_REPLICAS": str(job.replicas),
        "FTHSDP_STORE": job.store,
        "FTHSDP_TOKEN": job.token,
        "FTHSDP_INTERFACE": "127.0.0.1",
        "RANK": str(position),
        "WORLD_SIZE": str(job.ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
    }
    model = _model(job)
    from train_lm import Documents, loss_of

    from ftruntime.protocol.config import Timeouts
    from ftruntime.train import Trainer, replica_mesh

    _shard(model, replica_mesh())
    patient = Timeouts(chunk=20.0, round=60.0, close=80.0, lease=70.0, start_grace=200.0)
    trainer = Trainer(
        model,
        _optimizer(model),
        Documents(batch_size=job.samples),
        config={"timeouts": patient, "divisor": "contributors"},
    )
    trained = []
    for step in trainer.steps(until=job.steps):
        if not step.warm_up:
            trained.append((step.number, [document.decode() for document in step.samples]))
        for documents in step.batches(of=job.samples):
            loss_sum = loss_of(model, documents) * len(documents)
            loss_sum.backward()
            step.record(loss_sum)
    Path(f"{job.folder}/samples.{replica}.{position}").write_text(json.dumps(trained))
    _save(model, job, f"ours.{replica}.{position}")


def torchs(job: Job, replica: int, position: int, port: int) -> None:
    """Run the same rank with torch's HSDP, in a mesh of all replicas and on the same samples."""
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh

    model = _model(job)
    from train_lm import loss_of

    rank, world = replica * job.ranks + position, job.replicas * job.ranks
    dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=world)
    mesh = init_device_mesh("cpu", (job.replicas, job.ranks), mesh_dim_names=("replicate", "shard"))
    _shard(model, mesh)
    for module in (*model.blocks, model):
        module.set_gradient_divide_factor(float(world * job.samples))
        module.set_force_sum_reduction_for_comms(True)  # gloo knows no mean
    optimizer = _optimizer(model)
    for _, documents in json.loads(Path(f"{job.folder}/samples.{replica}.{position}").read_text()):
        (loss_of(model, [document.encode() for document in documents]) * len(documents)).backward()
        optimizer.step()
        optimizer.zero_grad()
    _save(model, job, f"torchs.{replica}.{position}")
    dist.destroy_process_group()


def _all_ranks(rank: Callable[..., None], job: Job, ports: list[int]) -> None:
    """Run ``rank`` in a process for each, and wait. Raises SystemExit if one fails."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(IMPORTS)
    places = [(replica, position) for replica in range(job.replicas) for position in range(job.ranks)]
    processes = [context.Process(target=rank, args=(job, r, p, ports[r]), daemon=True) for r, p in places]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise SystemExit(f"{rank.__name__}: a rank failed")


def compare(replicas: int, ranks: int = 2, steps: int = 5, bfloat16: bool = False) -> Verdict:
    """Train both, and compare the parameters of every rank."""
    with tempfile.TemporaryDirectory() as folder:
        token, port = secrets.token_hex(16), free_port()
        job = Job(replicas, ranks, steps, SAMPLES, folder, f"127.0.0.1:{port}", token, bfloat16)
        with Processes(Path(folder), FTHSDP_TOKEN=token) as store:
            store.start(sys.executable, "-m", "ftruntime.stores.serve", "--folder", "store", "--port", port)
            store.until_printed(str(port))
            _all_ranks(ours, job, [free_port() for _ in range(replicas)])
        _all_ranks(torchs, job, [free_port()] * replicas)
        return _verdict(job)


def _verdict(job: Job) -> Verdict:
    import torch

    numbers, differing, furthest, steps = 0, 0, 0.0, job.steps
    for replica in range(job.replicas):
        for position in range(job.ranks):
            place = f"{replica}.{position}"
            trained = json.loads(Path(f"{job.folder}/samples.{place}").read_text())
            steps = min(steps, len({number for number, _ in trained}))
            pairs = (torch.load(f"{job.folder}/{who}.{place}") for who in ("ours", "torchs"))
            for one, other in zip(*pairs, strict=True):
                numbers += one.numel()
                differing += int((one != other).sum())
                furthest = max(furthest, float((one - other).abs().max()) if one.numel() else 0.0)
    return Verdict(steps, numbers, differing, furthest)
