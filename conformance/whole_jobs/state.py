"""What a script keeps beside its model, and the hooks that change it. The plain loop runs the same hooks."""

import math
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from . import parts
from .recipe import Recipe

FIELDS: Final = ("step", "loss", "grad_norm", "lr", "weight", "samples", "replicas", "skipped")  # of Update
METRICS: Final = ("power", "target", "all", "head")  # those that the plain loop can compute


class Progress:
    """An object with a ``state_dict``, which makes new containers and tensors each time."""

    def __init__(self) -> None:
        self._updates = 0
        self._weights = torch.zeros(3)

    def count(self, update: Any) -> None:
        self._updates += 1
        self._weights = self._weights.roll(1) + update.weight

    def state_dict(self) -> dict[str, Any]:
        return {"updates": self._updates, "weights": self._weights.clone()}

    def load_state_dict(self, values: dict[str, Any]) -> None:
        self._updates, self._weights = values["updates"], values["weights"].clone()


class Values:
    """A dict with every kind of value, and with keys that come and go. The script changes some values through
    its own references, so these must be restored in place."""

    def __init__(self, device: torch.device) -> None:
        self._steps: list[int] = []
        self._by_parity = Counter[int]()
        self._array = np.zeros(3)
        self._tensor = torch.zeros(4, device=device)
        self._strided = torch.zeros(3, 2, device=device).t()
        self._constant = [0.0]
        self.content: dict[Any, Any] = {
            "in place": {"steps": self._steps, "by parity": self._by_parity, "array": self._array, 0: 0},
            "tensors": (self._tensor, self._strided),
            "replaced list": self._constant,
            "replaced tensor": torch.zeros(2, dtype=torch.int64, device=device),
            "ordered": OrderedDict(a=0, b=0),
            "large": 2**70,
            "nothing": None,
            "until step 3": True,
            "update": {},
        }

    def count(self, update: Any) -> None:
        content = self.content
        self._steps.append(update.step)
        del self._steps[: update.step % 3 // 2]
        content["in place"][update.step] = content["in place"].pop(update.step - 1) + 1
        if update.step == 3:
            del content["until step 3"]
        self._by_parity[update.step % 2] += 1
        self._array[update.step % 3] += update.weight
        self._tensor.mul_(0.5).add_(update.samples)
        self._strided[update.step % 2, update.step % 3] += update.step
        content["replaced list"] = [self._constant[0] + update.step, content["replaced list"][0]]
        content["replaced tensor"] = content["replaced tensor"].flip(0) + update.step
        oldest, total = content["ordered"].popitem(last=False)
        content["ordered"][oldest] = total + update.step
        content["large"] += update.step
        content["nothing"] = None if update.step % 3 else f"step {update.step}"
        content[update.step % 2] = bytes([update.step % 256])
        content["update"] = {name: getattr(update, name) for name in FIELDS}
        for name in (name for name in METRICS if name in update.metrics):
            content["update"][name] = {"mean": update.metrics[name], "sum": update.sums[name]}


class Apart:
    """Makes an object of its own of each kind of value. In a dict that has them all, a change of one kind
    would make the runtime record the others too. Each rests in one step of three, and not in the same."""

    def __init__(self, device: torch.device) -> None:
        self._tensor = torch.zeros(3, device=device)
        self._strided = torch.zeros(2, 3, device=device).t()
        self._array = np.zeros((2, 2), np.float32)
        self._list = [0]
        self._values: dict[str, tuple[Any, Callable[[Any, int], Any]]] = {
            "tensor": (self._tensor, lambda old, step: self._tensor.add_(step)),
            "unversioned": (torch.zeros(3, device=device), _add_unnoticed),
            "strided": (self._strided, lambda old, step: self._strided.add_(step).tril_()),
            "new tensor": (torch.zeros(2, dtype=torch.bfloat16, device=device), lambda old, step: 1 - old),
            "mask": (torch.tensor([True, False, False], device=device), lambda old, step: old.roll(1)),
            "array": (self._array, lambda old, step: np.add(self._array, step, out=self._array)),
            "new array": (np.arange(3), lambda old, step: old[::-1] + step),
            "list": (self._list, lambda old, step: self._list.__iadd__([step] * (step % 8 == 0))),
            "tuple": ((0, 0.5), lambda old, step: old[1:] + (old[0] + step,)),  # noqa: RUF005  fails for a list
            "int": (0, lambda old, step: old + step),
            "float": (math.inf, lambda old, step: min(old, 1 / step)),
            "bool": (False, lambda old, step: not old),
            "text": (None, lambda old, step: f"{old}{step}"[-6:]),
        }
        self.objects: dict[str, Any] = {name: {"only": first} for name, (first, _) in self._values.items()}
        self.objects |= {"counter": Counter(), "queue": OrderedDict()}

    def count(self, update: Any) -> None:
        for number, (name, (_, change)) in enumerate(self._values.items()):
            if (update.step + number) % 3:
                self.objects[name]["only"] = change(self.objects[name]["only"], update.step)
        self.objects["counter"][update.step % 3] += 1
        queue = self.objects["queue"]
        queue[-update.step] = sum(key * place for place, key in enumerate(queue))
        if len(queue) > 2:
            queue.popitem(last=False)


def _add_unnoticed(tensor: torch.Tensor, step: int) -> torch.Tensor:
    tensor.data.add_(step)  # this leaves its version as it is
    return tensor


class ScriptState:
    """Holds the ``objects`` for ``state=``, by the habits of ``recipe``.

    state:    every kind of object and value, among them all that the hook is told about each update
    apart:    each kind of value as an object of its own
    average:  averaged weights, also for the habits that swap them in
    before:   a hook that changes the gradients and the optimizer's options
    """

    def __init__(self, recipe: Recipe, model: nn.Module, optimization: parts.Optimization) -> None:
        self._recipe = recipe
        self._optimization = optimization
        self._routers = [module for module in model.modules() if isinstance(module, parts.Router)]
        device = optimization.params[0].device
        averaged = optimization.params if recipe.has("average", "swap", "brief_swap") else []
        self.average = {str(index): param.detach().clone() for index, param in enumerate(averaged)}
        self.objects: dict[str, Any] = {"average": self.average} if averaged else {}
        self._counting: list[Progress | Values | Apart] = []
        if optimization.masters:
            self.objects["masters"] = {str(index): each for index, each in enumerate(optimization.masters)}
        if recipe.has("state"):
            values, progress = Values(device), Progress()
            self._counting += [values, progress]
            teacher = nn.BatchNorm1d(2, device=device).requires_grad_(False)
            self.objects |= {"values": values.content, "progress": progress, "teacher": teacher}
        if recipe.has("apart"):
            self._counting.append(apart := Apart(device))
            self.objects |= apart.objects
        if recipe.has("new_object"):
            self.add_object()
        if recipe.has("before"):
            self.objects["before"] = {"calls": 0, "norms": 0.0}
        if recipe.schedule == "plateau":
            first = optimization.optimizers[0]
            self.objects["plateau"] = torch.optim.lr_scheduler.ReduceLROnPlateau(
                first, factor=0.9, patience=3
            )

    def add_object(self) -> None:
        """Add an object whose name comes before all others."""
        self._counting.append(progress := Progress())
        self.objects["added"] = progress

    @property
    def has_before_hook(self) -> bool:
        return self._recipe.has("before") or bool(self._optimization.masters)

    @property
    def has_after_hook(self) -> bool:
        return bool(self.objects)

    @torch.no_grad()
    def before_update(self, update: Any) -> None:
        if (counts := self.objects.get("before")) is not None:
            counts["calls"] += 1
            counts["norms"] = counts["norms"] / 2 + (0.0 if update.skipped else update.grad_norm)
            if (gradient := self._optimization.params[-1].grad) is not None:
                gradient.mul_(1 + update.step % 2)
            self._optimization.groups[0]["weight_decay"] += 0.01
        self._optimization.before_step()

    @torch.no_grad()
    def after_update(self, update: Any) -> None:
        self._optimization.after_step()
        for average, param in zip(self.average.values(), self._optimization.params, strict=False):
            average.lerp_(param, 0.1)
        for each in self._counting:
            each.count(update)
        for router in self._routers:
            router.balance()
        if (teacher := self.objects.get("teacher")) is not None:
            teacher.weight.mul_(0.5).add_(update.weight)
            teacher.running_mean.add_(update.samples)
        if (plateau := self.objects.get("plateau")) is not None:
            plateau.step(1.0)  # it never improves, so the rate falls by the count of updates alone
