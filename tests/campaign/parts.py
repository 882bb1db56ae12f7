"""The models, optimizers and samples of drawn jobs. The Trainer's script and the plain loop share them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from .recipe import EPOCH_SAMPLES, Recipe

VOCABULARY: Final = 32
LENGTH: Final = 8
WIDTH: Final = 8
SAMPLES: Final = 4096
IGNORED_BELOW: Final = 8  # such targets have no loss, so that microbatches have unequal weights
RATE: Final = 0.01


def tokens(recipe: Recipe) -> Tensor:
    """Return the corpus. A sample is ``LENGTH`` tokens, and its targets are the next ones."""
    count = EPOCH_SAMPLES if recipe.data == "epochs" else SAMPLES
    return torch.randint(VOCABULARY, (count * LENGTH + 1,), generator=torch.Generator().manual_seed(1))


def samples(recipe: Recipe) -> tuple[Tensor, Tensor]:
    corpus = tokens(recipe)
    return corpus[:-1].view(-1, LENGTH), corpus[1:].view(-1, LENGTH)


def summed_loss(logits: Tensor, targets: Tensor) -> Tensor:
    losses = functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten(), reduction="none")
    return (losses * (targets.flatten() >= IGNORED_BELOW)).sum()


def weight_of(recipe: Recipe, targets: Tensor) -> int:
    """Return what a microbatch's loss is a mean over. With a ``source``, the Trainer counts samples."""
    return len(targets) if recipe.data == "source" else max(1, int((targets >= IGNORED_BELOW).sum()))


def rate_factor(recipe: Recipe, step: int) -> float:
    return 1.0 if recipe.schedule == "constant" else min(1.0, (step + 1) / 4) * 0.95**step


def phase(recipe: Recipe, step: int) -> str | None:
    """Return the name of the loss that a step trains, if the job has named ones."""
    return ("head" if step < 4 else "all") if recipe.habit == "phases" else None


def base_rate(recipe: Recipe, submission: int) -> float:
    return RATE / 10 if recipe.habit == "new_rate" and submission else RATE


# -- models --------------------------------------------------------------------------------------


class _AttachLoss(torch.autograd.Function):
    """Gives a second loss a gradient of one, as mixture-of-experts layers do with their balancing loss."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, loss: Tensor) -> Tensor:
        return hidden.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        return gradient, torch.ones(())


class _Balanced(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(2 * WIDTH, 4)

    def forward(self, hidden: Tensor) -> Any:
        balance = self.router(hidden).softmax(-1).mean((0, 1)).square().sum()
        return _AttachLoss.apply(hidden, balance)  # type: ignore[no-untyped-call]


class _Clamped(nn.Module):
    def forward(self, hidden: Tensor) -> Tensor:
        hidden = hidden.clone()
        if hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient.clamp(-0.005, 0.005))
        return hidden


class _Counting(nn.Module):
    """Counts the positive activations in a buffer, as routers count the tokens of their experts."""

    counts: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("counts", torch.zeros(2 * WIDTH))

    def forward(self, hidden: Tensor) -> Tensor:
        self.counts += (hidden > 0).sum((0, 1))
        return hidden


class _Unused(nn.Module):
    """Has a layer that no loss reaches."""

    def __init__(self) -> None:
        super().__init__()
        self.idle = nn.Linear(WIDTH, 2)

    def forward(self, hidden: Tensor) -> Tensor:
        return hidden


def build_model(recipe: Recipe, seed: int = 0) -> nn.Sequential:
    """Return a small language model. All its functions are smooth, so that rounding errors stay small."""
    torch.manual_seed(seed)
    special: dict[str, Any] = {
        "balanced": _Balanced,
        "clamped": _Clamped,
        "counting": _Counting,
        "unused": _Unused,
        "batch_norm": lambda: nn.BatchNorm1d(LENGTH),
    }
    layers = OrderedDict[str, Any](
        embed=nn.Embedding(VOCABULARY, WIDTH),
        up=nn.Linear(WIDTH, 2 * WIDTH),
        act=nn.Sequential(nn.Tanh(), nn.Dropout(0.2)) if recipe.has("dropout") else nn.Tanh(),
        special=special.get(recipe.model, nn.Identity)(),
        down=nn.Linear(2 * WIDTH, WIDTH),
        head=nn.Linear(WIDTH, VOCABULARY, bias=False),
    )
    if recipe.model == "tied":
        layers["head"].weight = layers["embed"].weight
    if recipe.model == "frozen":
        layers["embed"].requires_grad_(False)
    return nn.Sequential(layers)


# -- optimizers ----------------------------------------------------------------------------------


class UnusualRms(torch.optim.Optimizer):
    """RMSprop whose state begins as in some published optimizers: at one, at the first gradient, or at
    zero with a step count that is a Python number."""

    def __init__(self, params: Iterable[Tensor], lr: float, kind: str) -> None:
        super().__init__(params, {"lr": lr})
        self._kind = kind

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Update each parameter that has a gradient."""
        for group in self.param_groups:
            for param in (param for param in group["params"] if param.grad is not None):
                state = self.state[param]
                squares = param.grad.square()
                if not state:
                    first = {"from_one": torch.ones_like(param), "from_gradient": squares.clone()}
                    state["squares"] = first.get(self._kind, torch.zeros_like(param))
                if self._kind == "counting":
                    state["step"] = state.get("step", 0) + 1
                mean = state["squares"].lerp_(squares, 0.1) / (1 - 0.9 ** state.get("step", 1000))
                param.sub_(group["lr"] * param.grad / (mean + 1e-6).sqrt())


class Optimization:
    """The optimizers of a model. With ``masters`` they train copies of its parameters."""

    def __init__(self, recipe: Recipe, model: nn.Module, rate: float) -> None:
        self.params: list[Tensor] = [param for param in model.parameters() if param.requires_grad]
        self.masters = [param.detach().clone() for param in self.params if recipe.optimizer == "masters"]
        trained = self.masters or self.params
        self.optimizers: list[torch.optim.Optimizer]
        if recipe.optimizer == "sgd":
            self.optimizers = [torch.optim.SGD(trained, rate, momentum=0.9, weight_decay=0.01)]
        elif recipe.optimizer == "two":
            self.optimizers = [torch.optim.Adagrad(trained[:2], rate), torch.optim.NAdam(trained[2:], rate)]
        elif recipe.optimizer in ("adamw", "masters"):
            self.optimizers = [torch.optim.AdamW(trained, rate, eps=1e-6)]
        else:
            self.optimizers = [UnusualRms(trained, rate, recipe.optimizer)]

    def before_step(self) -> None:
        for param, master in zip(self.params, self.masters, strict=False):
            master.grad = param.grad

    @torch.no_grad()
    def after_step(self) -> None:
        for param, master in zip(self.params, self.masters, strict=False):
            param.copy_(master)
