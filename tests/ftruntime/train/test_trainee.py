"""A torch model as the driver sees it: buckets, bytes of the state, updates, and what is refused."""

import functools
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from ftruntime.driver.checksums import range_check
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.membership.environment import environment
from ftruntime.train.model import bucket_groups as groups_file
from ftruntime.train.state.trainee import TorchTrainee

ENVIRONMENT = {
    "FTHSDP_REPLICA": "1",
    "FTHSDP_REPLICAS": "3",
    "FTHSDP_STORE": "127.0.0.1:29600",
    "FTHSDP_TOKEN": "a token of the tests, long enough",
}


HALVED = functools.partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)


def make(optimizer=torch.optim.AdamW, scheduled=HALVED, **options):
    torch.manual_seed(3)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.GELU(), torch.nn.Linear(16, 4))
    chosen = optimizer(model.parameters(), lr=0.1)
    scheduler = scheduled(chosen) if scheduled else None
    return TorchTrainee(model, chosen, scheduler, **options)


def sums_of(trainee, seed=0):
    draw = np.random.default_rng(seed)
    return [
        draw.standard_normal(group.elements).astype(np.float32).view(np.uint8) for group in trainee.groups
    ]


def plan(divisor=4, lr_factor=1.0, step=0):
    return SimpleNamespace(
        divisor=divisor,
        lr_factor=lr_factor,
        base=SimpleNamespace(step=step),
        contributors=[SimpleNamespace(replica=0)],
    )


def norm_of(sums):
    return (sum(float(np.square(block.view(np.float32).astype(np.float64)).sum()) for block in sums),)


def state_of(trainee):
    return b"".join(bytes(view) for view in trainee.state())


def reference(optimizer, sums, steps, divisor, factor=1.0):
    """The same updates by torch alone."""
    torch.manual_seed(3)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.GELU(), torch.nn.Linear(16, 4))
    chosen = optimizer(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(chosen, 0.5)
    flat = torch.from_numpy(np.concatenate([block.view(np.float32) for block in sums]))
    for _ in range(steps):
        start = 0
        for param in reversed(list(model.parameters())):
            param.grad = (flat[start : start + param.numel()] * (factor / divisor)).view(param.shape).clone()
            start += param.numel()
        chosen.step()
        scheduler.step()
    return model


OPTIMIZERS = [
    torch.optim.AdamW,
    torch.optim.SGD,
    torch.optim.NAdam,
    torch.optim.Rprop,
    torch.optim.ASGD,
    functools.partial(torch.optim.Adagrad, initial_accumulator_value=0.5),
]


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_an_update_equals_the_optimizers_step_on_the_mean_gradient(optimizer):
    trainee = make(optimizer)
    sums = sums_of(trainee)
    for _ in range(3):
        trainee.apply(sums, plan(), norm_of(sums))
    expected = reference(optimizer, sums, 3, 4)
    for got, wanted in zip(trainee.model.parameters(), expected.parameters(), strict=True):
        assert torch.equal(got, wanted)


def test_the_profiler_shows_the_phases_of_the_training_thread():
    trainee = make()
    sums = sums_of(trainee)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        trainee.apply(sums, plan(), norm_of(sums))
        trainee.installed()
    names = {event.key for event in profile.key_averages()}
    assert {"fthsdp.apply", "fthsdp.install"} <= names


def test_initializing_the_optimizers_state_changes_no_parameter():
    assert state_of(make()) == state_of(make())
    torch.manual_seed(3)
    fresh = torch.nn.Linear(8, 16)
    assert torch.equal(next(iter(make().model.parameters())), fresh.weight)


def test_training_continues_bit_for_bit_from_an_installed_state():
    one, other = make(), make()
    sums = sums_of(one)
    for _ in range(2):
        one.apply(sums, plan(), norm_of(sums))
    assert state_of(one) != state_of(other)
    for view, source in zip(other.state(), one.state(), strict=True):
        view[:] = source
    other.installed()
    assert other.optimizer.param_groups[0]["lr"] == one.optimizer.param_groups[0]["lr"] == 0.025
    for trainee in (one, other):
        trainee.apply(sums, plan(), norm_of(sums))
    assert state_of(one) == state_of(other)


def test_a_norm_that_is_not_finite_skips_the_update_and_not_the_schedule():
    trainee = make()
    before = [p.detach().clone() for p in trainee.model.parameters()]
    trainee.apply(sums_of(trainee), plan(), (float("nan"),))
    assert all(torch.equal(a, b) for a, b in zip(before, trainee.model.parameters(), strict=True))
    assert trainee.optimizer.param_groups[0]["lr"] == 0.05


def test_gradients_are_clipped_by_the_global_norm():
    trainee = make(torch.optim.SGD, max_norm=0.5)
    sums = sums_of(trainee)
    (square,) = norm_of(sums)
    trainee.apply(sums, plan(), (square,))
    expected = reference(torch.optim.SGD, sums, 1, 4, 0.5 / (square**0.5 / 4 + 1e-6))
    for got, wanted in zip(trainee.model.parameters(), expected.parameters(), strict=True):
        torch.testing.assert_close(got, wanted)


def test_the_plans_learning_rate_factor_scales_one_step_only():
    trainee, still = make(torch.optim.SGD), make(torch.optim.SGD)
    sums = sums_of(trainee)
    trainee.apply(sums, plan(lr_factor=0.0), norm_of(sums))
    pairs = zip(trainee.model.parameters(), still.model.parameters(), strict=True)
    assert all(torch.equal(a, b) for a, b in pairs)
    assert trainee.optimizer.param_groups[0]["lr"] == 0.05  # by the schedule alone


def test_a_plain_model_is_cut_into_buckets(monkeypatch):
    monkeypatch.setattr(groups_file, "PLAIN_BYTES", 100)
    groups = make().groups
    assert [group.elements for group in groups] == [68, 144]
    assert [piece.start for piece in groups[0].pieces] == [0, 4]


def test_an_unsupported_model_or_optimizer_is_refused_with_the_reason():
    optimizer = torch.optim.SGD
    for model, reason in [
        (torch.nn.Linear(2, 2, dtype=torch.float16), "parameter weight is torch.float16"),
        (torch.nn.Linear(2, 2, device="meta"), "parameter weight is on meta"),
    ]:
        with pytest.raises(ConfigError, match=reason):
            TorchTrainee(model, optimizer(model.parameters(), lr=0.1))


def test_the_environment_of_torchrun_is_understood():
    found = environment({**ENVIRONMENT, "RANK": "1", "WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "4"})
    assert (found.replica, found.replicas, found.position, found.ranks, found.life) == (1, 3, 1, 2, 4)
    assert str(found.store) == "127.0.0.1:29600"
    assert environment({**ENVIRONMENT, "FTHSDP_LIFE": "7", "TORCHELASTIC_RESTART_COUNT": "4"}).life == 11


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"FTHSDP_REPLICA": ""}, "FTHSDP_REPLICA is not set; for example"),
        ({"FTHSDP_REPLICA": "3"}, "it must be 0 to FTHSDP_REPLICAS - 1, 2"),
        ({"FTHSDP_REPLICAS": "three"}, "'three': it must be a number"),
        ({"FTHSDP_STORE": "somewhere"}, "give it as HOST:PORT"),
        ({"FTHSDP_PLACE": "east..7"}, "'east..7', which has an empty part"),
    ],
)
def test_an_invalid_environment_gives_a_one_line_error(change, reason):
    with pytest.raises(ConfigError, match=reason):
        environment({**ENVIRONMENT, **change})


def test_a_state_comparison_names_a_differing_rate_or_scheduler():
    one, other = make(), make()
    other.apply(sums_of(other), plan(), (float("nan"),))
    pairs = zip(one.compared(), other.compared(), strict=True)
    differ = [name for (name, a), (_, b) in pairs if range_check(np.asarray(a)) != range_check(np.asarray(b))]
    assert differ == ["lr of parameter group 0", "ExponentialLR", "the optimizer's numbers"]


def test_every_part_of_the_state_has_a_recognizable_name():
    trainee = make()
    names = trainee.names()
    assert len(names) == len(trainee.state()) == len(set(names))
    assert names[:2] == ["0.weight", "0.bias"] and "exp_avg of 2.weight" in names
    sums = b"".join(range_check(np.asarray(view)) for view in trainee.state())
    trainee.model[2].weight.data.view(torch.int32)[1, 3] ^= 1 << 9
    after = b"".join(range_check(np.asarray(view)) for view in trainee.state())
    differ = [name for i, name in enumerate(names) if sums[8 * i : 8 * i + 8] != after[8 * i : 8 * i + 8]]
    assert differ == ["2.weight"]


def test_a_replica_that_only_fetches_the_state_knows_its_last_update():
    donor, joiner = make(), make()
    initial = state_of(joiner)
    sums = sums_of(donor)
    donor.apply(sums, plan(), norm_of(sums))
    for state, expected in ((state_of(donor), donor.last_update._replace(is_main=False)), (initial, None)):
        joiner.place.load(joiner.state(), np.frombuffer(state, np.uint8))
        joiner.installed()
        assert repr(joiner.last_update) == repr(expected)  # the loss is NaN
