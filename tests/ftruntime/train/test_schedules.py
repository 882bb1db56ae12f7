"""Tests that learning-rate schedules continue identically in a replica that rejoined, and that others are
refused."""

import functools
import json
import math
from collections import Counter, OrderedDict

import pytest
import torch
from torch.optim import lr_scheduler as schedules

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.state.optimizers import options
from ftruntime.train.state.plain_values import pack, unpack

from .test_trainee import make, norm_of, plan, state_of, sums_of


class Halving:
    """A factor that remembers."""

    def __init__(self):
        self.asked = Counter()

    def __call__(self, step):
        self.asked[step] += 1
        return 0.5 ** len(self.asked)


MADE = [
    functools.partial(schedules.StepLR, step_size=3),
    functools.partial(schedules.MultiStepLR, milestones=[3, 4, 4]),
    functools.partial(schedules.PolynomialLR, total_iters=4),
    functools.partial(schedules.CosineAnnealingLR, T_max=3),
    functools.partial(schedules.CosineAnnealingWarmRestarts, T_0=2, T_mult=2),
    functools.partial(schedules.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=2),
    functools.partial(schedules.OneCycleLR, max_lr=0.1, total_steps=9),  # has momentum go the other way
    functools.partial(schedules.LambdaLR, lr_lambda=lambda step: 0.5**step),
    lambda of: schedules.LambdaLR(of, Halving()),
    functools.partial(schedules.MultiplicativeLR, lr_lambda=lambda step: 0.5),
    lambda of: schedules.ChainedScheduler([schedules.LinearLR(of), schedules.MultiStepLR(of, [4])]),
    lambda of: schedules.SequentialLR(of, [schedules.LinearLR(of), schedules.MultiStepLR(of, [1])], (3,)),
]


@pytest.mark.parametrize("scheduled", MADE)
def test_an_installed_scheduler_state_continues_bit_for_bit(scheduled):
    """MultiStepLR never went down again: its steps had become words."""
    one, other = make(scheduled=scheduled), make(scheduled=scheduled)
    sums = sums_of(one)
    for _ in range(2):
        one.apply(sums, plan(step=1), norm_of(sums))
    for view, source in zip(other.state(), one.state(), strict=True):
        view[:] = source
    other.installed()
    for _ in range(4):
        for trainee in (one, other):
            trainee.apply(sums, plan(step=1), norm_of(sums))
        assert state_of(one) == state_of(other)


@pytest.mark.parametrize("scheduled", [MADE[0], MADE[1], MADE[6]])
def test_a_scheduler_restored_from_json_continues_bit_for_bit(scheduled):
    """As checkpoints were before plain values were packed."""
    one, other = make(scheduled=scheduled), make(scheduled=scheduled)
    sums = sums_of(one)
    one.apply(sums, plan(step=1), norm_of(sums))
    for view, source in zip(other.state(), one.state(), strict=True):
        view[:] = source
    groups = [options(group) for group in one.optimizer.param_groups]
    content = json.dumps([groups, [one.schedulers[0].state_dict()]]).encode()
    other.state()[-1][: 4 + len(content)] = len(content).to_bytes(4, "little") + content
    other.installed()
    for _ in range(4):
        for trainee in (one, other):
            trainee.apply(sums, plan(step=1), norm_of(sums))
    assert state_of(one) == state_of(other)


@pytest.mark.parametrize(
    "value",
    [
        {1: "one", "1": 1, None: (), (1, 2): [3, (4,)]},
        [Counter({3: 1}), OrderedDict(b=True, a=0.1), b"\0"],
        [math.inf, -0.0, 1 << 64, -(1 << 200), (1 << 63) - 1],
    ],
)
def test_plain_values_are_restored_with_their_types(value):
    assert repr(unpack(pack(value, "it"))) == repr(value)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"scheduled": schedules.ReduceLROnPlateau}, "ReduceLROnPlateau cannot be used: .* 'metrics'"),
        ({"optimizer": torch.optim.LBFGS, "scheduled": None}, "LBFGS cannot be used: .* 'closure'"),
        ({"scheduled": lambda of: schedules.StepLR(of, 3, range(3))}, r"^StepLR.gamma is a range"),
    ],
)
def test_a_scheduler_that_cannot_be_restored_exactly_is_refused_by_name(settings, reason):
    with pytest.raises(ConfigError, match=reason):
        make(**settings)


def test_a_learning_rate_that_is_a_tensor_stays_a_tensor():
    trainee = make(functools.partial(torch.optim.AdamW, foreach=False), scheduled=None)
    rate = trainee.optimizer.param_groups[0]["lr"] = torch.tensor(0.5)
    trainee.installed()
    assert trainee.optimizer.param_groups[0]["lr"] is rate and float(rate) == pytest.approx(0.1)
