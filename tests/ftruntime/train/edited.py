"""A script that can be edited between its starts, and a plain loop that makes the same edits.

It uses only what release 0.9 has too. Each step's loss depends on its number alone, so any number of replicas
trains the same model.
"""

import copy
from typing import NamedTuple

import torch
import torch._dynamo  # optimizers import it, and each fork would again
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh

INPUTS = torch.randn(99, 6, 4, generator=torch.Generator().manual_seed(1))
KINDS = {"ema": "average", "shadow": "average", "best": "loss", "worst_loss": "loss", "counts": "count"}


class Counting(torch.optim.Optimizer):
    """Keeps a plain number beside each parameter's tensor, as many optimizers outside torch do."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for param in (one for one in group["params"] if one.grad is not None):
                state = self.state[param]
                state["step"] = state.get("step", 0) + 1
                state.setdefault("sum", torch.zeros_like(param)).add_(param.grad)
                param.sub_(state["sum"], alpha=group["lr"] / state["step"])


class Script(NamedTuple):
    """``groups`` says what the optimizer gets: "all" parameters, the "trained" ones, or a group for "each"
    trained layer. The backbone comes first, so that thawing it moves all else."""

    objects: tuple = ()
    is_thawed: bool = False
    groups: str = "all"
    optimizer: object = torch.optim.AdamW
    schedule: object = None
    is_sharded: bool = False


class Made:
    """What ``script`` makes before its Trainer."""

    def __init__(self, script):
        torch.manual_seed(0)
        self.model = model = nn.ModuleDict({"backbone": nn.Linear(4, 4), "head": nn.Linear(4, 2)})
        model.backbone.requires_grad_(script.is_thawed)
        if script.is_sharded:
            for layer in model.values():
                fully_shard(layer, mesh=replica_mesh())
        layers = [name for name in model if script.is_thawed or name == "head" or script.groups == "all"]
        groups = [{"params": [param for name in layers for param in model[name].parameters()]}]
        if script.groups == "each":
            groups = [{"params": list(model[name].parameters())} for name in layers]
            groups[0] |= {"lr": 0.01} if script.is_thawed else {}
        self.optimizer = script.optimizer(groups, lr=0.05)
        self.scheduler = script.schedule and script.schedule(self.optimizer)
        average = {name: param.detach().clone() for name, param in model.named_parameters()}
        first = {"average": average, "loss": {"loss": 9.0}, "count": {"updates": 0}}
        self.state = {name: copy.deepcopy(first[KINDS[name]]) for name in script.objects}

    def loss(self, number):
        return (self.model.head(self.model.backbone(INPUTS[number]).tanh()) - 1).square().mean()

    def updated(self, loss):
        for name, one in self.state.items():
            if KINDS[name] == "average":
                for key, param in self.model.named_parameters():
                    one[key].lerp_(param.detach(), 0.25)
            else:
                one.update(
                    {"loss": min(one["loss"], loss)} if "loss" in one else {"updates": one["updates"] + 1}
                )

    def result(self):
        def whole(value):
            if isinstance(value, dict):
                return {key: whole(item) for key, item in value.items()}
            return value.full_tensor() if isinstance(value, DTensor) else copy.deepcopy(value)

        return whole({"weights": dict(self.model.state_dict()), **self.state})


def train(script, until, in_step=lambda step, made: None, **options):
    """Return the weights and the objects, and the Trainer."""
    made = Made(script)
    options = {"data": DataLoader(range(999)), "batch": "constant", "save_last": True} | options
    options |= {"scheduler": made.scheduler, "after_update": lambda update: made.updated(update.loss)}
    job = Trainer(made.model, made.optimizer, state=made.state | options.pop("state", {}), **options)
    for step in job.steps(until):
        in_step(step, made)
        for _ in step:
            step.backward(made.loss(step.number))
    return made.result(), job


class PlainLoop:
    """Trains with plain torch, and carries its state over to each edited script by the names."""

    def __init__(self):
        self._made, self.step = None, 0

    def train(self, script, until):
        made, earlier = Made(script._replace(is_sharded=False)), self._made
        if earlier is not None:
            made.model.load_state_dict(earlier.model.state_dict())
            for old, new in zip(earlier.model.parameters(), made.model.parameters(), strict=True):
                if old.requires_grad and new.requires_grad:
                    made.optimizer.state[new] = earlier.optimizer.state[old]
            by_kind = {KINDS[name]: one for name, one in earlier.state.items()}
            made.state = {name: by_kind.get(KINDS[name], one) for name, one in made.state.items()}
        for number in range(max(until, self.step)):
            if number >= self.step:
                (loss := made.loss(number)).backward()
                made.optimizer.step()
                made.optimizer.zero_grad()
                made.updated(loss.item())
            if made.scheduler is not None:
                made.optimizer._opt_called = True  # or torch would warn of a schedule that is replayed
                made.scheduler.step()
        self._made, self.step = made, max(until, self.step)
        return made.result()


def assert_same(found, expected, story=""):
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5, msg=lambda text: f"{text}\n{story}")
