"""Each pair of FSDP, TP, PP, CP and EP in 2 replicas of 2 x 2 ranks over gloo, with a kill -9 of each rank.

    python -m benchmarks.training.layouts [fsdp,tp ...] [--constant]

The killed run's checkpoint is compared with plain torch in one process, and its ranks' states with those of
an undisturbed run. The survivor waits for the killed replica, so all bits must be equal. With --constant it
trains the other's samples meanwhile, which may add gradients in another order.
"""

import argparse
import itertools
import random
import sys
import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleInterleaved1F1B
from torch.distributed.tensor import DTensor

from ftruntime.train import Trainer, job_size, replica_mesh
from tests.ftruntime.forked_jobs import REPLICAS, TIMEOUTS, Kills, run_job
from tests.ftruntime.resume.chosen import newest
from tests.ftruntime.train.layout_model import LENGTH, VOCABULARY, Model, loss_of, parallelize

PAIRS = [",".join(pair) for pair in itertools.combinations(("pp", "fsdp", "cp", "ep", "tp"), 2)]
SAMPLES, MAX_NORM, TOLERANCE = 8, 0.6, 1e-5


class Source:
    def __init__(self, batch_size: int = 0) -> None:
        self.batch_size = batch_size

    def tokens(self, stream: int, index: int) -> bytes:
        return bytes(random.Random(f"{stream}/{index}").choices(range(VOCABULARY), k=LENGTH + 1))


def tensors(samples: Iterable[bytes]) -> tuple[Tensor, Tensor]:
    tokens = torch.tensor([list(sample) for sample in samples])
    return tokens[:, :-1], tokens[:, 1:]


def optimizer_of(parts: list[Model]) -> torch.optim.SGD:
    """Make the optimizer. It is not Adam, which would hide a gradient that is wrong by a factor."""
    return torch.optim.SGD([p for part in parts for p in part.parameters() if p.requires_grad], 0.1, 0.5)


def reference(steps: int) -> dict[str, Tensor]:
    """The parameters that one process trains on the samples of both replicas."""
    model, clipped = Model(), set()
    optimizer = optimizer_of([model])
    for step in range(steps):
        x, y = tensors(
            Source().tokens(r, step * SAMPLES + i) for r in range(REPLICAS) for i in range(SAMPLES)
        )
        optimizer.zero_grad()
        (loss_of(model(x), y) / y.numel()).backward()
        clipped.add(bool(torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM))
        optimizer.step()
    assert clipped == {True, False}, "clipped steps test the norm, the others the scale of gradients"
    return model.state_dict()


def pipeline(mesh: DeviceMesh) -> tuple[list[Model], Schedule1F1B | ScheduleInterleaved1F1B]:
    """This rank's parts and their schedule. With FSDP each rank has two parts."""
    count = 4 if "fsdp" in mesh.mesh_dim_names else 2
    parts = {i: parallelize(Model(i, count), mesh) for i in range(mesh.get_local_rank("pp"), count, 2)}
    device, group = torch.device("cpu"), mesh.get_group("pp")
    stages = [PipelineStage(part, i, count, device, group=group) for i, part in parts.items()]
    kind, given = (ScheduleInterleaved1F1B, stages) if count == 4 else (Schedule1F1B, stages[0])
    return list(parts.values()), kind(given, 2, loss_fn=loss_of, scale_grads=False)


def rank_main(names: list[str], folder: Path, steps: int, kills: int, constant: bool) -> None:
    mesh, killer = replica_mesh(**dict.fromkeys(names, 2)), Kills(folder, kills)
    parts, schedule = pipeline(mesh) if "pp" in names else ([parallelize(Model(), mesh)], None)
    for param in (param for part in parts for param in part.parameters() if not isinstance(param, DTensor)):
        # As without a seed: the first rank's values must replace these.
        param.detach().add_(sum(mesh.get_local_rank(name) for name in names if name != "pp"))
    config = {"timeouts": TIMEOUTS, "streams": REPLICAS, "compare_every": 1}
    config |= {"microbatch": SAMPLES} if constant else {"min_replicas": REPLICAS}
    source = Source(SAMPLES * REPLICAS // job_size(mesh=mesh).data_ranks)
    trainer = Trainer(
        parts, optimizer_of(parts), source, batch="constant" if constant else "elastic", max_norm=MAX_NORM,
        save_every=steps, mesh=mesh, config=config,
    )  # fmt: skip
    for step in trainer.steps(until=steps):
        for samples in step:
            x, y = tensors(samples)
            if "cp" in names:
                x, y = (whole.chunk(2, dim=1)[mesh.get_local_rank("cp")] for whole in (x, y))
            if schedule is None:
                step.backward(loss_of(parts[0](x), y) / y.numel(), weight=y.numel())
            else:
                losses = []
                schedule.step(*([x] if trainer.layout.stage == 0 else []), target=y, losses=losses)
                step.record(sum(losses), weight=y.numel() if losses else 0)
        killer.after_backward(step)
    state = b"".join(map(bytes, trainer.trainee.state()))
    (folder / f"state-{trainer.me.replica}-{trainer.me.position}").write_bytes(state)


def states(folder: Path, replica: int) -> list[bytes]:
    return [file.read_bytes() for file in sorted(folder.glob(f"state-{replica}-*"))]


def difference(folder: Path, steps: int) -> float:
    """Return the largest difference between the reference and a job's last checkpoint, as plain torch reads
    it."""
    saved, expected = Model().state_dict(), reference(steps)
    dcp.load({"model": saved}, checkpoint_id=newest(folder / "checkpoints"), no_dist=True)
    return float(torch.stack([(saved[name] - expected[name]).abs().max() for name in expected]).max())


def resume(earlier: Path, layout: str, steps: int) -> bool:
    """Goes on from the checkpoint of the job ``earlier`` in another layout."""
    names, folder = layout.split(","), earlier / "resumed"
    main = partial(rank_main, names, folder, steps, 0, False)
    run_job(main, 2 ** len(names), folder, begin_with=earlier / "checkpoints")
    error = difference(folder, steps)
    print(f"  resumed as {layout}; largest difference from one process: {error:.1e}", flush=True)
    return error < TOLERANCE


def compare(layout: str, folder: Path, kills: int, constant: bool, then: str) -> bool:
    """Prints one line, and returns whether all is as it must be."""
    names, steps = layout.split(","), 10 * kills + 4 if constant else kills + 3
    calm, killed = folder / f"{layout}-calm", folder / f"{layout}-killed"
    for run, count in ((calm, 0), (killed, kills)):
        restarts = run_job(partial(rank_main, names, run, steps, count, constant), 2 ** len(names), run)
    error = difference(killed, steps)
    agree, same = states(killed, 0) == states(killed, 1) != [], states(killed, 1) == states(calm, 0)
    print(
        f"{layout:8} {steps} steps, {restarts} kills; replicas equal: {agree}; bits of the undisturbed run: "
        f"{same}; largest difference from one process: {error:.1e}",
        flush=True,
    )
    resumed = not then or resume(killed, then, steps + 2)
    return resumed and restarts == kills and agree and (same or constant) and error < TOLERANCE


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("layouts", nargs="*", default=PAIRS, help="dimensions of two ranks each")
    parser.add_argument("--kills", type=int, default=4)
    parser.add_argument("--constant", action="store_true")
    parser.add_argument("--then", default="", metavar="LAYOUT", help="go on from the checkpoint in this one")
    parser.add_argument("--folder", type=Path, help="keep the runs here")
    given = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        folder = given.folder or Path(temporary)
        passed = [
            compare(layout, folder, given.kills, given.constant, given.then) for layout in given.layouts
        ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
