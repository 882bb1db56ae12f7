"""Optimizers initialise themselves at their first real update, and their whole state travels."""

import collections
import functools
import itertools
import random
import threading
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.testing._internal.two_tensor import TwoTensor

from fthsdp import ConfigError, Trainer
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.resume.chosen import newest

from .scripts import loader, loss_of, network, train
from .test_trainee import norm_of, plan, state_of, sums_of


class Custom(torch.optim.Optimizer):
    """Moves each parameter by what ``rule(optimizer, group, state, gradient)`` returns."""

    def __init__(self, params, rule):
        super().__init__(params, {"lr": 0.01})
        self.rule = rule
        self.count = 0
        self.random = random.Random(0)
        self.by_address = {}
        self.table = torch.arange(4.0)

    @torch.no_grad()
    def step(self, closure=None):
        self.count += 1
        for group in self.param_groups:
            for param in group["params"]:
                if param.grad is not None:
                    self.param = param
                    param.sub_(group["lr"] * self.rule(self, group, self.state[param], param.grad))


def from_ones(optimizer, group, state, grad):
    return grad / state.setdefault("squares", torch.ones_like(grad)).lerp_(grad.square(), 0.1).sqrt()


def from_first_gradient(optimizer, group, state, grad):
    state["step"] = state.get("step", 0) + 1
    return state.setdefault("first", grad.clone()) / state["step"] + grad


def in_group_and_attributes(optimizer, group, state, grad):
    group["calls"] = group.get("calls", 5) + 1
    mean = optimizer.by_address.setdefault(id(optimizer.param), grad.clone()).lerp_(grad, 0.5)
    return mean * optimizer.random.random() * optimizer.count / group["calls"]


def nested_and_late(optimizer, group, state, grad):
    history = state.setdefault("history", collections.deque(maxlen=4))
    history.append(grad.t().clone().t() if grad.ndim == 2 else grad.clone())
    return sum(history) * state.setdefault("table", optimizer.table)[2]


def in_a_subclass(optimizer, group, state, grad):
    pair = state.setdefault("pair", TwoTensor(torch.ones_like(grad), grad.clone()))
    return pair.a.add_(grad) * pair.b.mul_(0.9)


RULES = [from_ones, from_first_gradient, in_group_and_attributes, nested_and_late, in_a_subclass]
MAKERS = {rule.__name__: functools.partial(Custom, rule=rule) for rule in RULES}
MAKERS["dampening"] = functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9, dampening=0.5)


def trainee_of(make):
    model = network()
    return TorchTrainee(model, make(model.parameters()))


def install(source, target):
    for view, content in zip(target.state(), source.state(), strict=True):
        view[:] = content
    target.installed()


@pytest.mark.parametrize("name", MAKERS)
@pytest.mark.parametrize("moves_at", [0, 1, 3])
def test_a_state_moves_to_another_process_and_trains_on_as_in_a_plain_loop(name, moves_at):
    """The first update is skipped, so that the optimizer is still new at step 1."""
    plain = network()
    optimizer = MAKERS[name](plain.parameters())
    trainee = trainee_of(MAKERS[name])
    for number in range(7):
        if number == moves_at:
            trainee, donor = trainee_of(MAKERS[name]), trainee
            install(donor, trainee)
        sums = sums_of(trainee, number)
        trainee.apply(sums, plan(divisor=1, step=number), norm_of(sums) if number else (float("nan"),))
        if number >= moves_at:
            donor.apply(sums, plan(divisor=1, step=number), norm_of(sums) if number else (float("nan"),))
            assert state_of(donor) == state_of(trainee)
        params = list(plain.parameters())[::-1]
        grads = torch.from_numpy(sums[0]).view(torch.float32).split([param.numel() for param in params])
        for param, grad in zip(params, grads, strict=True):
            param.grad = grad.view_as(param).clone()
        if number:
            optimizer.step()
    assert_close(trainee.model.state_dict(), plain.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("name", MAKERS)
def test_a_rollback_to_the_initial_state_makes_the_optimizer_new(name):
    fresh = trainee_of(MAKERS[name])
    used = trainee_of(MAKERS[name])
    sums = sums_of(used)
    used.apply(sums, plan(), norm_of(sums))
    install(fresh, used)
    for trainee in (fresh, used):
        trainee.apply(sums, plan(), norm_of(sums))
    assert state_of(fresh) == state_of(used)


def with_master_weights(until):
    model = network().bfloat16()
    masters = [param.detach().float() for param in model.parameters()]
    optimizer = Custom(masters, from_first_gradient)

    def to_masters(update):
        for param, master in zip(model.parameters(), masters, strict=True):
            master.grad = param.grad.float()

    def to_model(update):
        torch._foreach_copy_([param.detach() for param in model.parameters()], masters)

    job = Trainer(model, optimizer, loader(), save_every=2, before_update=to_masters, after_update=to_model)
    for step in job.steps(until):
        for x, y in step:
            step.backward(loss_of(model, x.bfloat16(), y.bfloat16()))
    return masters, optimizer.state[masters[0]]["step"]


def with_channels_last_and_frozen_integers(until):
    torch.manual_seed(0)
    model = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
    model.codes = nn.Parameter(torch.arange(3, dtype=torch.uint8), requires_grad=False)
    job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), save_every=2)
    for step in job.steps(until):
        for x, _ in step:
            step.backward((model(x.view(2, 2, 2, 2)).flatten(1) * model.codes).square().mean())
    assert model.weight.is_contiguous(memory_format=torch.channels_last)
    return model.state_dict()


@pytest.mark.slow
@pytest.mark.parametrize("script", [with_master_weights, with_channels_last_and_frozen_integers])
def test_a_job_that_begins_with_a_checkpoint_equals_one_that_never_stopped(script, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script(2)
    (half,) = tmp_path.glob("checkpoints-*/*/step-2-*")
    whole = script(4)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(newest(half)))
    assert_close(script(4), whole, rtol=0, atol=0)


def keeps_an_object(optimizer, group, state, grad):
    return grad * state.setdefault("projector", SimpleNamespace(scale=2)).scale


def keeps_views(optimizer, group, state, grad):
    state["tail"] = state.setdefault("whole", torch.zeros(8))[4:]
    return grad


def keeps_an_attribute(optimizer, group, state, grad):
    optimizer.param.last = grad.clone()
    return grad


def with_helper(helper, use):
    def make(params):
        optimizer = Custom(params, lambda optimizer, group, state, grad: (use(optimizer.helper), grad)[1])
        optimizer.helper = helper
        return optimizer

    return make


@dataclass(slots=True)
class Plan:
    params: tuple
    held: object = None
    steps: int = 0

    def count(self):
        self.steps += 1


@pytest.mark.parametrize("held", [None, threading.Lock()], ids=["picklable", "opaque"])
def test_a_plan_with_slots_may_hold_parameters_but_may_not_change(held):
    model = network()
    plan = Plan(tuple(model.parameters()), held)
    train(model, with_helper(plan, id)(model.parameters()), until=2)
    assert not torch.equal(plan.params[0], next(network().parameters()))
    with pytest.raises(ConfigError, match="changes a Plan"):
        train(model, with_helper(plan, Plan.count)(model.parameters()), until=2)


def grows(optimizer, group, state, grad):
    if optimizer.count == 10:
        state["late"] = grad.clone()
    return grad


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (functools.partial(Custom, rule=keeps_an_object), "keeps a SimpleNamespace in projector of"),
        (functools.partial(Custom, rule=keeps_views), "views of one tensor"),
        (functools.partial(Custom, rule=grows), "has made late of .* had not in its first steps"),
        (functools.partial(Custom, rule=keeps_an_attribute), "changes an attribute of a parameter"),
        (with_helper(set(), lambda seen: seen.add(1)), "changes a set"),
        (with_helper(itertools.count(), next), "changes a count"),
        (with_helper(np.random.default_rng(0), np.random.Generator.random), "changes a Generator"),
        (torch.optim.SparseAdam, "SparseAdam cannot take a trial step"),
    ],
)
def test_a_state_that_cannot_travel_is_refused_in_one_line(make, reason):
    model = network()
    with pytest.raises(ConfigError, match=reason):
        train(model, make(model.parameters()), until=10)
