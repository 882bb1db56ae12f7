"""Compares many optimizers under the Trainer with a plain loop, through a kill and a resume.

    pip install --no-deps timm torchao bitsandbytes schedulefree prodigyopt muon-optimizer opt_einsum
    python -m benchmarks.training.optimizers [--only PATTERN] [--together N] [--results FILE]

Each optimizer trains a small network in a job of two replicas. One replica is killed, fetches the state from
the other while that one evaluates in a pause, and trains on alone. The job then ends, and is continued from
its checkpoint. The table gives the distance from the plain loop, relative to the distance that the plain loop
has moved. The ranks are forked from this process, so that the libraries are imported once.
"""

import argparse
import importlib
import importlib.util
import json
import multiprocessing
import os
import re
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.forked_jobs import Forked

BATCH = 4
WIDTH = 64  # 8-bit optimizers quantise tensors from 4,096 elements on
KILLED_AT = 3
RESUMED_AT = 8
STEPS = 13
PATIENCE_S = 120
FORK = multiprocessing.get_context("fork")
Maker = Callable[[nn.Module], Any]


def timm_optimizers() -> dict[str, Maker]:
    """Load ``timm.optim`` without the rest of timm, which needs torchvision."""
    spec = importlib.util.find_spec("timm")
    if spec is None:
        return {}
    sys.modules["timm"] = importlib.util.module_from_spec(spec)  # transformers asks for its spec
    models = sys.modules["timm.models"] = ModuleType("timm.models")
    vars(models)["group_parameters"] = None  # only layer-wise decay uses it
    optim = importlib.import_module("timm.optim")
    names = [*optim.list_optimizers(exclude_filters=["fused*", "bnb*"]), "lookahead_adamw"]
    return {f"timm {name}": partial(optim.create_optimizer_v2, opt=name, lr=0.01) for name in names}


def other_optimizers() -> Iterator[tuple[str, Maker]]:
    """Yield the optimizers of the other packages that are installed."""
    classes = {
        "torch.optim": ["Adafactor", "NAdam", "Rprop"],
        "torchao.optim": ["AdamW8bit", "AdamW4bit"],
        "bitsandbytes.optim": ["AdamW8bit"],
        "schedulefree": ["AdamWScheduleFree", "SGDScheduleFree"],
        "prodigyopt": ["Prodigy"],
        "transformers.optimization": ["Adafactor"],
    }
    for module, names in classes.items():
        if importlib.util.find_spec(module.split(".")[0]):
            for name in names:
                yield f"{module} {name}", partial(_of_class, module, name)
    if importlib.util.find_spec("muon"):
        yield "muon SingleDeviceMuonWithAuxAdam", _muon_with_adam


def _of_class(module: str, name: str, network: nn.Module) -> Any:
    optimizer = getattr(importlib.import_module(module), name)(network.parameters())
    getattr(optimizer, "train", lambda: None)()
    return optimizer


def _muon_with_adam(network: nn.Module) -> Any:
    groups = [
        {"params": [p for p in network.parameters() if (p.ndim == 2) == muon], "use_muon": muon}
        for muon in (True, False)
    ]
    return importlib.import_module("muon").SingleDeviceMuonWithAuxAdam(groups)


def build(make: Maker) -> tuple[nn.Module, Any]:
    """Return a network and its optimizer, which draws the same random numbers in both loops."""
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 4))
    optimizer = make(network)
    seed = lambda *unused: torch.default_generator.manual_seed(0) and None  # noqa: E731
    if hasattr(optimizer, "_optimizer_step_pre_hooks"):
        optimizer.register_step_pre_hook(seed)
    return network, optimizer


def loader() -> DataLoader[Any]:
    samples: Any = torch.randn(2 * BATCH * STEPS, WIDTH, generator=torch.Generator().manual_seed(1))
    return DataLoader(samples, BATCH)


def loss_of(network: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(network(x), x[:, :4])


def flat(network: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(network.parameters()).detach()


def plain_loop(make: Maker) -> tuple[torch.Tensor, float]:
    """Return the last parameters, and how far they are from the first."""
    network, optimizer = build(make)
    start = flat(network)
    for index, x in enumerate(loader()):
        (loss_of(network, x) / 2).backward()  # type: ignore[no-untyped-call]
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
    return flat(network), float((flat(network) - start).norm())


def train(makers: Sequence[Maker], until: int) -> None:
    """Train one network for each optimizer, as one replica, and write the last parameters."""
    networks, optimizers = zip(*map(build, makers), strict=True)
    replica = os.environ["FTHSDP_REPLICA"]
    returned = Path("killed").exists()
    job = Trainer(nn.ModuleList(networks), optimizers, loader(), batch="constant")
    for step in job.steps(until):
        if replica == "1" and step.number >= KILLED_AT and not returned:
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if replica == "1" and returned and not step.warm_up:
            Path("back").touch()
        if replica == "0" and step.number == KILLED_AT + 1 and step.first_attempt:
            with job.pause():
                evaluate(optimizers)
        for x in step:
            step.backward(torch.stack([loss_of(network, x) for network in networks]).sum())
    torch.save([flat(network) for network in networks], f"end-{until}-{replica}.pt")


def evaluate(optimizers: Sequence[Any]) -> None:
    """Keep schedule-free optimizers in their evaluation mode until the killed replica trains again."""
    schedule_free = [optimizer for optimizer in optimizers if hasattr(optimizer, "eval")]
    for optimizer in schedule_free:
        optimizer.eval()
    deadline = time.monotonic() + PATIENCE_S
    while not Path("back").exists():
        assert time.monotonic() < deadline, "the killed replica returns"
        time.sleep(0.05)
    for optimizer in schedule_free:
        optimizer.train()


def launch(makers: Sequence[Maker], until: int, folder: str) -> None:
    os.chdir(folder)
    options = Options((__file__,), replicas=2, rest=0.0, tries=2)
    LaunchedJob(options, partial(Forked, partial(train, makers, until))).run()


def screen(make: Maker) -> tuple[torch.Tensor, float] | str:
    """Return the result of the plain loop, or why one of the loops does not accept the optimizer."""
    try:
        result = plain_loop(make)
    except Exception as error:
        return f"fails in the plain loop ({type(error).__name__})"
    try:
        TorchTrainee(*build(make))
    except ConfigError as error:
        return f"refused: {error}"
    return result


def compare(makers: dict[str, Maker]) -> dict[str, str]:
    """Train with all ``makers`` in one job, and return the verdict on each."""
    screened = {name: screen(make) for name, make in makers.items()}
    results = {name: found for name, found in screened.items() if isinstance(found, str)}
    plain = {name: found for name, found in screened.items() if not isinstance(found, str)}
    with tempfile.TemporaryDirectory() as folder:
        for until in (RESUMED_AT, STEPS) if plain else ():
            launcher = FORK.Process(target=launch, args=([makers[name] for name in plain], until, folder))
            launcher.start()
            launcher.join()
            files = list(Path(folder).glob(f"end-{until}-*.pt"))
            if len(files) < 2 or not Path(folder, "back").exists():
                return results | dict.fromkeys(plain, "the job has failed")
        for at, (name, (expected, moved)) in enumerate(plain.items()):
            error = max(float((torch.load(file)[at] - expected).norm()) for file in files) / moved
            results[name] = "equal to the bit" if error == 0 else f"differs by {error:.1e}"
    return results


def main() -> None:
    """Compare the optimizers that have no result yet, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default="", help="a regular expression for the names of optimizers")
    parser.add_argument("--together", type=int, default=1, help="optimizers in one job (default: 1)")
    parser.add_argument("--results", type=Path, help="a JSON file in which results are kept between runs")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)  # a fork must find no pool of threads
    torch.compiler.set_stance("force_eager")  # torchao and Kron would compile for minutes
    makers = timm_optimizers() | dict(other_optimizers())
    results = json.loads(args.results.read_text()) if args.results and args.results.exists() else {}
    names = [name for name in makers if re.search(args.only, name) and name not in results]
    for start in range(0, len(names), args.together):
        results |= compare({name: makers[name] for name in names[start : start + args.together]})
        if args.results:
            args.results.write_text(json.dumps(results))
    print("| result | count | optimizers |\n|---|---|---|")
    for result in sorted(set(results.values())):
        names = [name for name in results if results[name] == result]
        print(f"| {result} | {len(names)} | {', '.join(names)} |")


if __name__ == "__main__":
    main()
