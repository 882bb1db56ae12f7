"""The models, optimizers and samples of the recipes. The Trainer's script and the plain loop share them."""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import lr_scheduler

from .recipe import Recipe

VOCABULARY: Final = 32
LENGTH: Final = 8
WIDTH: Final = 8
IGNORED_BELOW: Final = 8  # such targets have no loss, so that microbatches have unequal weights
EXPERT_BELOW: Final = 4  # a microbatch that begins with such a token uses the expert
RATE: Final = 0.01
MOST_STEPS: Final = 100
HEAD_STEPS: Final = 4  # in which a job with named losses trains only its head
BUFFER_RULES: Final = {
    **dict.fromkeys(("*.counts", "*.rows"), "sum"),
    "*.level": "mean",
    "*.bias": "constant",
    "*.last": "local",
}


def tokens(recipe: Recipe) -> Tensor:
    """Return the corpus. A sample is ``LENGTH`` tokens, and its targets are the next ones."""
    generator = torch.Generator().manual_seed(1)
    return torch.randint(VOCABULARY, (recipe.samples * LENGTH + 1,), generator=generator)


def samples(recipe: Recipe) -> tuple[Tensor, Tensor]:
    corpus = tokens(recipe)
    return corpus[:-1].view(-1, LENGTH), corpus[1:].view(-1, LENGTH)


def summed_loss(logits: Tensor, targets: Tensor) -> Tensor:
    losses = functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten(), reduction="none")
    return (losses * (targets.flatten() >= IGNORED_BELOW)).sum()


def weight_of(targets: Tensor) -> int:
    """Return what a microbatch's loss is a mean over."""
    return max(1, int((targets >= IGNORED_BELOW).sum()))


def losses(recipe: Recipe, step: int, logits: Tensor, targets: Tensor) -> dict[str, tuple[Tensor, int]]:
    """Return the mean losses of a microbatch with their weights, by their names or else by ""."""
    if overflows(recipe, step):
        logits = _Overflow.apply(logits)
    weight = weight_of(targets)
    main = summed_loss(logits, targets) / weight, weight
    if not recipe.has("losses"):
        return {"": main}
    of_head = logits.float().square().mean(), len(targets)
    return {"head": main} if step < HEAD_STEPS else {"all": main, "head": of_head}


def metrics(logits: Tensor, targets: Tensor) -> dict[str, Tensor]:
    return {"power": logits.detach().float().square().mean(), "target": targets.float().sqrt().mean()}


def overflows(recipe: Recipe, step: int) -> bool:
    """Return whether the gradient of ``step`` is infinite. Each recovery of a few steps has such a step."""
    return recipe.has("overflow") and step % 4 == 2


def base_rate(recipe: Recipe, submission: int) -> float:
    return RATE / 10 if recipe.has("new_rate") and submission else RATE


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
        return _AttachLoss.apply(hidden, balance)


class _Clamped(nn.Module):
    def forward(self, hidden: Tensor) -> Tensor:
        hidden = hidden.clone()
        if hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient.clamp(-0.005, 0.005))
        return hidden


class _Overflow(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, logits: Tensor) -> Tensor:
        return logits.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient + torch.inf


class Router(nn.Module):
    """Has a buffer for each of ``BUFFER_RULES``. As the router of experts does, it counts its activations,
    and adds a bias that a hook derives from the counts."""

    counts: Tensor
    rows: Tensor
    level: Tensor
    bias: Tensor
    last: Tensor

    def __init__(self, unlisted: bool) -> None:
        """An ``unlisted`` level is in no ``state_dict``, so ``--begin-with`` resets it."""
        super().__init__()
        for name in ("counts", "level", "bias", "last"):
            is_listed = name != "last" and not (unlisted and name == "level")
            self.register_buffer(name, torch.zeros(2 * WIDTH), persistent=is_listed)
        self.register_buffer("rows", torch.zeros((), dtype=torch.int64))

    def forward(self, hidden: Tensor) -> Tensor:
        if self.training:
            self.last.copy_(hidden.detach().sigmoid().sum((0, 1)))
            self.counts += self.last
            self.rows = self.rows + len(hidden)  # an integer, and a new tensor each time
            self.level += self.last.square()
        return hidden + self.bias

    def balance(self) -> None:
        """Move the bias against the counts. They fade, so that an error in one step stands out."""
        self.bias -= 0.1 * (self.counts - self.counts.mean()) / (1 + self.counts.mean())
        self.counts *= 0.5
        self.level *= 0.5


class _Unused(nn.Module):
    """Has a layer that no loss reaches, and an expert that only a few microbatches use."""

    def __init__(self) -> None:
        super().__init__()
        self.idle = nn.Linear(WIDTH, 2, bias=False)
        self.expert = nn.Linear(2 * WIDTH, 2 * WIDTH, bias=False)
        self._is_chosen = False

    def route(self, embedding: nn.Module, inputs: tuple[Tensor]) -> None:
        self._is_chosen = bool(inputs[0][0, 0] < EXPERT_BELOW)

    def forward(self, hidden: Tensor) -> Any:
        return hidden + self.expert(hidden) if self._is_chosen else hidden


def weight_type(recipe: Recipe) -> torch.dtype:
    return torch.bfloat16 if recipe.cluster == "gpu" and recipe.has("bfloat16") else torch.float32


def build_model(recipe: Recipe, seed: int = 0) -> nn.Sequential:
    """Return a small language model. All its functions are smooth, so that rounding errors stay small."""
    torch.manual_seed(seed)
    special: dict[str, Any] = {
        "balanced": _Balanced,
        "clamped": _Clamped,
        "buffers": lambda: Router(recipe.has("unlisted")),
        "unused": _Unused,
        "batch_norm": lambda: nn.BatchNorm1d(LENGTH),
    }
    layers = OrderedDict[str, Any](
        embed=nn.Embedding(VOCABULARY, WIDTH),
        up=nn.Linear(WIDTH, 2 * WIDTH),
        act=nn.Sequential(nn.Tanh(), nn.Dropout(0.2)) if recipe.has("dropout") else nn.Tanh(),
        special=nn.Sequential(*(special[word]() for word in recipe.words("model") if word in special)),
        down=nn.Linear(2 * WIDTH, WIDTH),
        head=nn.Linear(WIDTH, VOCABULARY, bias=False),
    )
    for unused in (layer for layer in layers["special"] if isinstance(layer, _Unused)):
        layers["embed"].register_forward_pre_hook(unused.route)
    if recipe.has("tied"):
        layers["head"].weight = layers["embed"].weight
    if recipe.has("frozen"):
        layers["embed"].requires_grad_(False)
    return nn.Sequential(layers)


# -- optimizers ----------------------------------------------------------------------------------


class UnusualRms(torch.optim.Optimizer):
    """RMSprop whose state begins as in some published optimizers: at one, at the first gradient, or at
    zero with a step count that is a Python number. It also counts in its groups and in an attribute."""

    def __init__(self, params: Iterable[Tensor], lr: float, kind: str) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": 0.0, "updates": 0})
        self._kind = kind
        self.updates = 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Update each parameter that has a gradient."""
        self.updates += 1
        for group in self.param_groups:
            group["updates"] += 1
            rate = group["lr"] / (1 + self.updates % 2 + group["updates"] % 3)
            for param in (param for param in group["params"] if param.grad is not None):
                state = self.state[param]
                squares = param.grad.square()
                if not state:
                    first = {"from_one": torch.ones_like(param), "from_gradient": squares.clone()}
                    state["squares"] = first.get(self._kind, torch.zeros_like(param))
                if self._kind == "counting":
                    state["step"] = state.get("step", 0) + 1
                mean = state["squares"].lerp_(squares, 0.1) / (1 - 0.9 ** state.get("step", 1000))
                param.sub_(rate * param.grad / (mean + 1e-6).sqrt())


class Lookahead(torch.optim.Optimizer):
    """SGD over the last two gradients, with slow weights. It keeps a list of tensors, replaces its tensors in
    each step, and makes some only in its third."""

    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": 0.0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Update each parameter that has a gradient."""
        for group in self.param_groups:
            for param in (param for param in group["params"] if param.grad is not None):
                state = self.state[param]
                state["step"] = state.get("step", 0) + 1
                older = state["latest"][0] if "latest" in state else torch.zeros_like(param)
                state["latest"] = [param.grad.clone(), older]
                param.sub_(group["lr"] * (10 * param.grad + 5 * older))
                if state["step"] % 3 == 0:
                    state["slow"] = state.get("slow", param).lerp(param, 0.5)
                    param.copy_(state["slow"])


def scaler(recipe: Recipe, device: str) -> torch.amp.GradScaler | None:
    return torch.amp.GradScaler(device, init_scale=64.0, growth_interval=2) if recipe.has("scaler") else None


def _rate_factor(step: int) -> float:
    return min(1.0, (step + 1) / 4) * 0.97**step


def _schedulers(schedule: str, optimizer: torch.optim.Optimizer) -> list[lr_scheduler.LRScheduler]:
    if schedule == "chained":  # these derive each rate from the one before, so an error stays
        milestones = range(5, MOST_STEPS, 6)
        return [
            lr_scheduler.ExponentialLR(optimizer, 0.99),
            lr_scheduler.MultiStepLR(optimizer, milestones, 0.9),
        ]
    if schedule == "one_cycle":  # it also changes the momentum
        return [lr_scheduler.OneCycleLR(optimizer, 2 * RATE, MOST_STEPS, div_factor=4.0)]
    return [lr_scheduler.LambdaLR(optimizer, _rate_factor)] if schedule == "scheduler" else []


class Optimization:
    """The optimizers of a model, and their schedule, which begins at ``rate``. With ``masters`` they train
    copies of its parameters."""

    def __init__(self, recipe: Recipe, model: nn.Module, rate: float) -> None:
        self._rate = rate
        self.has_function = recipe.schedule == "function"
        rate = RATE if self.has_function else rate  # an edit then changes only ``lr=``
        self.params: list[Tensor] = [param for param in model.parameters() if param.requires_grad]
        self.masters = [param.detach().clone() for param in self.params if recipe.optimizer == "masters"]
        trained = self.masters or self.params
        self.optimizers: list[torch.optim.Optimizer]
        if recipe.optimizer == "sgd":
            self.optimizers = [torch.optim.SGD(trained, rate, momentum=0.9, weight_decay=0.01)]
        elif recipe.optimizer == "two":
            self.optimizers = [torch.optim.Adagrad(trained[:2], rate), torch.optim.NAdam(trained[2:], rate)]
        elif recipe.optimizer == "grouped":
            groups = [{"params": trained[:2], "weight_decay": 0.1}, {"params": trained[2:], "lr": rate / 2}]
            self.optimizers = [torch.optim.AdamW(groups, rate, eps=1e-6, amsgrad=True)]
        elif recipe.optimizer in ("adamw", "masters", "fused"):
            self.optimizers = [
                torch.optim.AdamW(trained, rate, eps=1e-6, fused=recipe.optimizer == "fused" or None)
            ]
        elif recipe.optimizer == "lookahead":
            self.optimizers = [Lookahead(trained, rate)]
        else:
            self.optimizers = [UnusualRms(trained, rate, recipe.optimizer)]
        self.groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        self.schedulers = [each for one in self.optimizers for each in _schedulers(recipe.schedule, one)]

    def rates(self, step: int) -> float | list[float]:
        """Return the learning rate of ``step``, or that of each group if there are several."""
        rates = [self._rate * _rate_factor(step) / (1 + number) for number in range(len(self.groups))]
        return rates if rates[1:] else rates[0]

    def follow_function(self, step: int) -> None:
        """Set the rates of ``step``, as a Trainer does with ``lr=``."""
        for number, group in enumerate(self.groups if self.has_function else ()):
            group["lr"] = self._rate * _rate_factor(step) / (1 + number)

    def change_rate(self, rate: float) -> None:
        """Go on as a script does that was edited to begin at ``rate``."""
        ratio, self._rate = rate / self._rate, rate
        for group in self.groups:
            group.update({key: group[key] * ratio for key in ("lr", "initial_lr") if key in group})
        for scheduler in self.schedulers:
            scheduler.base_lrs = [each * ratio for each in scheduler.base_lrs]
            scheduler._last_lr = [each * ratio for each in scheduler._last_lr]

    def thaw(self, param: Tensor) -> None:
        """Go on as a script does that was edited to train its first parameter too."""
        self.params.insert(0, param.requires_grad_())
        self.groups[0]["params"].insert(0, param)

    def before_step(self) -> None:
        for param, master in zip(self.params, self.masters, strict=False):
            master.grad = param.grad

    @torch.no_grad()
    def after_step(self) -> None:
        for param, master in zip(self.params, self.masters, strict=False):
            param.copy_(master)
