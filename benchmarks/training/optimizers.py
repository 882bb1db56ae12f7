"""Compares many optimizers under the Trainer with a plain loop, through a kill and a resume.

    pip install --no-deps timm torchao bitsandbytes schedulefree prodigyopt
    python benchmarks/training/optimizers.py [--only PATTERN]

Each optimizer that the Trainer accepts gets a small network of its own, and all of them train in one job of
two replicas. One replica is killed and fetches the state from the other. The job then ends, and is continued
from its checkpoint. The table gives each optimizer's distance from the plain loop, relative to the distance
that the plain loop has moved.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.train.state.trainee import TorchTrainee

BATCH = 4
WIDTH = 64  # 8-bit optimizers quantise tensors from 4,096 elements on
KILLED_AT = 3
RESUMED_AT = 8
STEPS = 13
Maker = Callable[[nn.Module], Any]


def timm_optimizers() -> dict[str, Maker]:
    """Load ``timm.optim`` without the rest of timm, which needs torchvision."""
    spec = importlib.util.find_spec("timm")
    if spec is None:
        return {}
    package = sys.modules["timm"] = ModuleType("timm")
    package.__path__ = list(spec.submodule_search_locations or ())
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


def train(makers: dict[str, Maker], until: int) -> None:
    """Train as one replica of the job. Each replica writes its last parameters."""
    names = json.loads(Path("names.json").read_text())
    networks, optimizers = zip(*(build(makers[name]) for name in names), strict=True)
    replica = os.environ["FTHSDP_REPLICA"]
    job = Trainer(nn.ModuleList(networks), optimizers, loader(), batch="constant", save_every=RESUMED_AT)
    for step in job.steps(until):
        if replica == "1" and step.number == KILLED_AT and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), 9)
        if replica == "1" and step.warm_up and Path("killed").exists():
            Path("back").touch()
        if step.number == KILLED_AT + 1 and step.first_attempt and replica == "0":
            with job.pause():
                deadline = time.monotonic() + 300
                while not Path("back").exists() and time.monotonic() < deadline:
                    time.sleep(0.1)
        for x in step:
            step.backward(torch.stack([loss_of(network, x) for network in networks]).sum())
    torch.save([flat(network) for network in networks], f"end-{until}-{replica}.pt")


def screen(makers: dict[str, Maker]) -> tuple[dict[str, tuple[torch.Tensor, float]], dict[str, str]]:
    """Return the plain loop's result for each optimizer that both loops accept, and why the others fail."""
    plain = {}
    failed = {}
    for name, make in makers.items():
        try:
            result = plain_loop(make)
        except Exception as error:
            failed[name] = f"fails in the plain loop: {type(error).__name__}"
            continue
        try:
            TorchTrainee(*build(make))
            plain[name] = result
        except ConfigError as error:
            failed[name] = f"refused: {error}"
    return plain, failed


def run_job(names: list[str]) -> list[list[torch.Tensor]]:
    """Return the last parameters of each network, for each replica."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "names.json").write_text(json.dumps(names))
        for until in (RESUMED_AT, STEPS):
            launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "2", "--"]
            script = [str(Path(__file__).resolve()), "--train", str(until)]
            subprocess.run([*launch, *script], cwd=folder, check=True, stdout=sys.stderr)
        assert Path(folder, "back").exists(), "a replica was killed and has returned"
        return [torch.load(Path(folder, f"end-{STEPS}-{replica}.pt")) for replica in (0, 1)]


def main() -> None:
    """Print the table, or train as a replica."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default="", help="a regular expression for the names of optimizers")
    parser.add_argument("--train", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.compiler.set_stance("force_eager")  # torchao and Kron would compile for minutes
    makers = timm_optimizers() | dict(other_optimizers())
    if args.train:
        train(makers, args.train)
        return
    plain, results = screen({name: make for name, make in makers.items() if re.search(args.only, name)})
    print(f"{len(plain)} optimizers are accepted; the others: {results}", file=sys.stderr)
    for (name, (expected, moved)), *ends in zip(plain.items(), *run_job(list(plain)), strict=True):
        error = max(float((end - expected).norm()) for end in ends) / moved
        results[name] = "equal to the bit" if error == 0 else f"differs by {error:.1e}"
    print("| result | count | optimizers |\n|---|---|---|")
    for result in sorted(set(results.values())):
        names = [name for name in results if results[name] == result]
        print(f"| {result} | {len(names)} | {', '.join(names)} |")


if __name__ == "__main__":
    main()
