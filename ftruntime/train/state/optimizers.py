"""The optimizers and schedulers of a script: where their state is, and which ones cannot be used."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor, nn, optim

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import local

Options: TypeAlias = dict[str, Any]
NUMBER: Final = (int, float, type(None))


class Optimizers:
    """One optimizer, several, or containers of them, as one. Raises ConfigError.

    given:  those whose ``step`` is called
    all:    those and the optimizers in their attributes, the inner ones first
    """

    def __init__(self, given: Any) -> None:
        self.given: list[Any] = listed(given)
        self.all = list(dict.fromkeys(found for one in self.given for found in _within(one, set())))
        for one in self.given or [None]:
            if not (hasattr(one, "step") and any(_within(one, set()))):
                raise ConfigError(
                    f"the optimizer is a {type(one).__name__}: give a torch.optim.Optimizer, a list of them, "
                    "or an object that holds them and has step()"
                )
            check_step(one)

    @property
    def single(self) -> optim.Optimizer | None:
        """The optimizer, if there is only one."""
        return self.all[0] if self.all == self.given[:1] else None

    @property
    def param_groups(self) -> list[Options]:
        """Of all, each once. A container may have a group without a rate, which only lists parameters."""
        groups = (group for one in self.all for group in one.param_groups if "lr" in group)
        return list({id(group): group for group in groups}.values())

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:
        """By parameter. A key that two optimizers have for one parameter gets a number."""
        merged: dict[Tensor, dict[str, Any]] = {}
        for number, states in enumerate({id(one.state): one.state for one in self.all}.values()):
            for param, state in states.items():
                own = merged.setdefault(param, {})
                own |= {f"{key}_{number}" if key in own else key: value for key, value in state.items()}
        return merged

    def step(self) -> None:
        for one in self.given:
            one.step()

    def make_state(self, params: Sequence[nn.Parameter]) -> None:
        """Optimizers make their tensors in the first step. Take one and undo it, so that the state has its
        final size from the start. What an optimizer has loaded before is kept."""
        for one in self.all:
            check_optimizer(one)
        before = {param: local(param).clone() for param in params}
        loaded = {
            (id(state), key): local(state[key]).clone() for _, _, _, state, key in self._state_tensors()
        }
        numbers = [options(group) for group in self.param_groups]
        attributes = self._attributes()
        for param in params:
            param.grad = torch.zeros_like(param)
        self.step()
        self._check_visible(attributes)
        for one, group, param, state, key in self._state_tensors():
            if (id(state), key) in loaded:
                local(state[key]).copy_(loaded[id(state), key])
            elif param in before and _copies_parameter(one, local(state[key]), before[param], local(param)):
                local(state[key]).copy_(before[param])
            else:
                local(state[key]).fill_(first_value(one, group, key))
        for group, given in zip(self.param_groups, numbers, strict=True):
            set_options(group, given | ({"step": given.get("step", 0)} if "step" in group else {}))
        for param in params:
            local(param).copy_(before[param])
            param.grad = None

    def _state_tensors(self) -> Iterator[tuple[optim.Optimizer, Options, Any, dict[str, Any], str]]:
        for one in reversed(self.all):  # a wrapper may share its state with an inner one, which knows it
            for group in one.param_groups:
                for param in group["params"]:
                    state = one.state.get(param, {})
                    yield from ((one, group, param, state, k) for k in state if isinstance(state[k], Tensor))

    def _attributes(self) -> dict[tuple[Any, str], list[object]]:
        return {
            (one, key): list(_fingerprint(value))
            for one in (*self.all, *self.given)
            for key, value in vars(one).items()
            if key not in ("state", "param_groups", "defaults")
        }

    def _check_visible(self, before: dict[tuple[Any, str], list[object]]) -> None:
        for one in self.all:
            check_kept(one)
        for (one, key), now in self._attributes().items():
            if now != before.get((one, key), []):
                raise ConfigError(
                    f"{type(one).__name__}.step changes self.{key}, which a returning replica would not get: "
                    "keep tensors in self.state[parameter], and numbers in self.param_groups"
                )

    def set_rates(self, rates: float | Sequence[float]) -> None:
        """One rate for all groups, or one for each."""
        groups = self.param_groups
        if not isinstance(rates, Sequence):
            if len(given := {float(group["lr"]) for group in groups}) > 1:
                raise ConfigError(
                    f"lr= returns one rate, but the parameter groups have {sorted(given)}: return a list "
                    f"of {len(groups)}, one for each group"
                )
            rates = [rates] * len(groups)
        if len(rates) != len(groups):
            raise ConfigError(f"lr= returns {len(rates)} rates: return {len(groups)}, one for each group")
        for group, rate in zip(groups, rates, strict=True):
            set_options(group, {"lr": float(rate)})


def listed(given: Any) -> list[Any]:
    """None, one object, or a list, tuple or dict of objects."""
    if isinstance(given, dict):
        return list(given.values())
    return [] if given is None else list(given) if isinstance(given, list | tuple) else [given]


def _within(holder: Any, seen: set[int]) -> Iterator[optim.Optimizer]:
    seen.add(id(holder))
    for value in getattr(holder, "__dict__", {}).values():
        for item in listed(value):
            if isinstance(item, optim.Optimizer) and id(item) not in seen:
                yield from _within(item, seen)
    if isinstance(holder, optim.Optimizer) and hasattr(holder, "param_groups"):
        yield holder


def _fingerprint(value: Any) -> Iterator[object]:
    """Changes when a number or a tensor in ``value`` does. Parameters and flags do not count."""
    if isinstance(value, dict | list | tuple):
        for item in listed(value):
            yield from _fingerprint(item)
    elif isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
        yield id(value), value._version
    elif type(value) in (int, float):
        yield value


def _copies_parameter(optimizer: optim.Optimizer, tensor: Tensor, *params: Tensor) -> bool:
    """Master weights and slow weights begin as a copy of their parameter."""
    if type(optimizer).__module__.startswith("torch.optim."):
        return False
    return any(torch.equal(tensor.to(param), param) for param in params)


def options(group: Options) -> Options:
    """The numbers of a parameter group, and tuples of them. Schedules change more than rates: OneCycleLR has
    momentum go the other way (!)."""
    return {key: value for key, value in group.items() if _plain(value)} | {"lr": float(group["lr"])}


def _plain(value: object) -> bool:
    parts = value if isinstance(value, tuple) else (value,)
    return all(isinstance(part, NUMBER) for part in parts)


def set_options(group: Options, given: Options) -> None:
    """Make them those of ``group``. A rate that is a tensor stays one: compiled steps hold on to it."""
    for key, value in given.items():
        if isinstance(group.get(key), Tensor):
            group[key].fill_(value)
        else:
            group[key] = value


def first_value(optimizer: optim.Optimizer, group: Options, key: str) -> float:
    """What the elements of the tensor ``key`` of an optimizer's state are before its first step."""
    if isinstance(optimizer, optim.NAdam) and key == "mu_product":
        return 1.0
    if isinstance(optimizer, optim.ASGD) and key in ("mu", "eta"):
        return 1.0 if key == "mu" else float(group["lr"])
    if isinstance(optimizer, optim.Rprop) and key == "step_size":
        return float(group["lr"])
    if isinstance(optimizer, optim.Adagrad) and key == "sum":
        return float(group["initial_accumulator_value"])
    return 0.0


def check_optimizer(optimizer: optim.Optimizer) -> None:
    """Raises ConfigError for one whose first step is like no other: its state cannot be there before."""
    for group in optimizer.param_groups:
        if isinstance(optimizer, optim.SGD) and group["momentum"] and group["dampening"]:
            raise ConfigError(
                f"SGD has a dampening of {group['dampening']:g}, which its first step leaves out: set it to 0"
            )


def check_kept(optimizer: optim.Optimizer) -> None:
    """Raises ConfigError for one that keeps anything but tensors, which alone reach a replica that joins."""
    if not all(isinstance(key, Tensor) for key in optimizer.state):
        raise ConfigError(f"{type(optimizer).__name__} has state of no parameter: keep it in param_groups")
    for key, value in (item for state in optimizer.state.values() for item in state.items()):
        if not (value is None or isinstance(value, Tensor)):
            raise ConfigError(
                f"{type(optimizer).__name__} keeps {key} as {type(value).__name__}, which replicas that join "
                "cannot be given: use an optimizer that keeps tensors alone"
            )


def check_step(stepping: Any, remedy: str = "use one that needs no closure") -> None:
    """Raises ConfigError for an optimizer or scheduler whose ``step`` needs an argument."""
    try:
        inspect.signature(type(stepping).step).bind(stepping)
    except TypeError as error:
        raise ConfigError(
            f"{type(stepping).__name__} cannot be used: its step is {error}; {remedy}"
        ) from None
