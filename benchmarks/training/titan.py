"""torchtitan's debug models in 2 replicas on CPUs, with kills, against torchtitan alone on as many ranks.

    python -m benchmarks.training.titan                              each model with each kind of parallelism
    python -m benchmarks.training.titan llama3 --kills 20 --steps 100 --layers 1 --undisturbed

What is compared is the loss and gradient norm that torchtitan logs, and the exported model. Other flags are
passed on to torchtitan 0.3. ``.ci/titan`` installs each release into a folder, which goes into PYTHONPATH.
"""

from benchmarks.training.titan_shims import RELEASE  # isort: skip

import argparse
import json
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule

from benchmarks.frameworks.exports import exported_weights
from fthsdp.titan import FaultTolerantTrainer
from tests.ftruntime.forked_jobs import REPLICAS, TIMEOUTS, Kills, run_job

if RELEASE == "0.3":
    from benchmarks.training.titan_cpu import case_config
else:
    from benchmarks.training.titan_recipes import case_config

DEGREES = {
    "fsdp": "data_parallel_shard_degree",
    "tp": "tensor_parallel_degree",
    "pp": "pipeline_parallel_degree",
    "cp": "context_parallel_degree",
    "ep": "expert_parallel_degree",
}
CASES = [f"{model},{kind}" for model in ("llama3", "deepseek_v3") for kind in ("fsdp", "tp", "pp", "cp")]
CASES += ["deepseek_v3,fsdp,ep"]
TOLERANCE = 1e-3


class Curve:
    """Records the loss curve in place of TensorBoard."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "curve.jsonl"

    def log(self, metrics: dict[str, Any], step: int) -> None:
        if (
            "grad_norm" in metrics
            and torch.distributed.get_rank() == torch.distributed.group.WORLD.size() - 1
        ):
            with self._path.open("a") as file:
                file.write(
                    json.dumps([step, metrics["loss_metrics/global_avg_loss"], metrics["grad_norm"]]) + "\n"
                )

    def read(self) -> torch.Tensor:
        """Return the step, loss and norm of each logged step. If replicas disagree, there are more rows than
        steps."""
        return torch.tensor(sorted(map(json.loads, set(self._path.read_text().splitlines()))))


def log_to(trainer: Any, log: Callable[[dict[str, Any], int], None]) -> None:
    """Make ``log`` the only tracker of ``trainer``."""
    metrics, tracker = trainer.metrics_processor, SimpleNamespace(log=log, close=lambda: None)
    if hasattr(metrics, "loggers"):
        metrics.loggers = [tracker]
    else:
        metrics.logger = tracker


def stock_export(folder: Path, step: int) -> Path:
    return folder / ("checkpoint" if RELEASE in ("0.3", "0.4") else "checkpoint/exports") / f"step-{step}"


def stock_main(config: Any, folder: Path, replicas: int = REPLICAS) -> None:
    """Train with torchtitan's own HSDP."""
    torch.set_num_threads(1)  # after the fork, or autograd's threads race to make torch's thread pool again
    config.parallelism.data_parallel_replicate_degree = replicas
    config.dump_folder = str(folder)
    trainer = config.build()
    for part in getattr(trainer, "engine", trainer).model_parts:
        for module in part.modules():
            if isinstance(module, FSDPModule):
                module.set_force_sum_reduction_for_comms(True)  # gloo has no other reduction
    log_to(trainer, Curve(folder).log)
    trainer.train()


def rank_main(config: Any, folder: Path, kills: int, wait: bool) -> None:
    torch.set_num_threads(1)  # after the fork, or autograd's threads race to make torch's thread pool again
    killer = Kills(folder, kills)
    config.dump_folder = str(folder)

    class Killed(FaultTolerantTrainer):
        def train_step(self, given: Any) -> None:
            super().train_step(given)
            killer.after_backward(getattr(self, "attempt", given))

    settings = {"timeouts": TIMEOUTS, "compare_every": 1, "min_replicas": REPLICAS if wait else 1}
    trainer = Killed(config, config=settings)
    log_to(trainer, Curve(folder).log)
    trainer.train()


def compare(case: str, folder: Path, given: argparse.Namespace, flags: list[str]) -> bool:
    """Prints one line, and returns whether the curves agree."""
    model, *kinds = case.split(",")
    ranks = 2 ** len(set(kinds) - {"ep"})
    config = case_config(
        model, {DEGREES[kind]: 2 for kind in kinds}, given.layers, given.steps, folder, flags
    )
    base, killed = folder / "base", folder / "killed"
    if given.undisturbed:
        run_job(partial(rank_main, config, base, 0, given.wait), ranks, base)
    else:
        run_job(partial(stock_main, config, base), REPLICAS * ranks, base, replicas=1)
    restarts = run_job(partial(rank_main, config, killed, given.kills, given.wait), ranks, killed)
    expected, found = Curve(base).read(), Curve(killed).read()
    assert len(found) == len(expected) == given.steps, "each step has one loss, at both replicas"
    _, loss, norm = (found / expected - 1).abs().amax(0).tolist()
    final = f"final/step-{given.steps}"
    before = exported_weights(base / final if given.undisturbed else stock_export(base, given.steps))
    after = exported_weights(killed / final)
    weight = float((after - before).abs().max())
    print(
        f"{case:20} {given.steps} steps, {restarts} kills; loss {found[0, 1]:.4f} to {found[-1, 1]:.4f}; "
        f"largest relative difference: loss {loss:.1e}, gradient norm {norm:.1e}; "
        f"an exported weight differs by {weight:.1e} at most",
        flush=True,
    )
    return restarts == given.kills and max(loss, norm, weight) < TOLERANCE


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", default=CASES, help="a model and its dimensions of two ranks")
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--kills", type=int, default=1)
    parser.add_argument("--layers", type=int, default=2, help="of the debug models' six")
    parser.add_argument("--wait", action="store_true", help="the survivor does not train alone")
    parser.add_argument("--undisturbed", action="store_true", help="compare with fthsdp without kills")
    parser.add_argument("--folder", type=Path, help="keep the runs here")
    given, flags = parser.parse_known_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        passed = [
            compare(case, (given.folder or Path(temporary)) / case, given, flags) for case in given.cases
        ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
