"""The Trainer's loop trains what a plain loop trains, and its state is all that training changes."""

import copy
import math
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

from fthsdp import Trainer
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.planner import Members
from ftruntime.protocol.shrink import ShrunkLayout
from tests.ftruntime.resume.chosen import newest

from .scripts import Both, Centred, loader, loss_of, network, train, two_optimizers


def rates(step):
    return [0.02 / (1 + step), 0.01]


@pytest.mark.parametrize("held", [list, Both])
def test_parameters_buffers_and_reports_are_those_of_a_plain_loop(held):
    model, updates = network(nn.Tanh(), nn.BatchNorm1d(8), Centred()), []
    plain = copy.deepcopy(model)
    _, seen = train(
        model,
        held(two_optimizers(model)),
        accumulation=2,
        lr=rates,
        max_norm=0.5,
        after_update=updates.append,
    )
    optimizers = two_optimizers(plain)
    for number, (batches, update) in enumerate(zip(seen, updates, strict=True)):
        loss = sum(loss_of(plain, *batch) for batch in batches) / 2
        loss.backward()
        norm = nn.utils.clip_grad_norm_(plain.parameters(), 0.5)
        for optimizer, rate in zip(optimizers, rates(number), strict=True):
            optimizer.param_groups[0]["lr"] = rate
            optimizer.step()
            optimizer.zero_grad()
        assert update[:4] == pytest.approx((number + 1, loss.item(), norm.item(), rates(number)[0]), rel=1e-5)
        assert update[4:] == (8, 8, 0, 1, False, True)
    assert_close(model.state_dict(), plain.state_dict())
    assert model[3].seen == 24, "the warm-up leaves no trace"


@pytest.mark.parametrize("own_backward", [False, True])
def test_microbatches_count_by_their_weight(own_backward):
    model, plain, rows = network(), network(), []
    job = Trainer(
        model, torch.optim.SGD(model.parameters(), lr=1), data=loader(), accumulation=3, warm_up=False
    )
    for step in job.steps(until=1):
        for (x, y), used in zip(step, (1, 0, 4), strict=True):
            errors = (model(x[:used]) - y[:used]).square()
            if own_backward:
                errors.sum().backward()
                step.record(errors.sum(), weight=used)
            else:
                step.backward(errors.mean(), weight=torch.tensor(used))
            rows.append((x[:used], y[:used]))
    loss = loss_of(plain, *map(torch.cat, zip(*rows, strict=True)))
    loss.backward()
    assert_close(list(model.parameters()), [p - p.grad for p in plain.parameters()])
    assert (job.last_update.loss, job.last_update.weight) == pytest.approx((loss.item(), 5))


@pytest.mark.parametrize(("factor", "weight"), [(math.nan, 4), (1.0, 0)])
def test_a_skipped_update_changes_neither_parameters_nor_buffers(factor, weight):
    model = network(nn.BatchNorm1d(8))
    before = copy.deepcopy(model.state_dict())
    job = Trainer(model, torch.optim.AdamW(model.parameters()), data=loader())
    for step in job.steps(until=1):
        for x, y in step:
            step.backward(loss_of(model, x * factor, y), weight=weight)
    assert job.last_update.skipped
    assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_epochs_end_the_loop_and_a_short_batch_counts_as_short():
    model, updates = network(), []
    train(
        model,
        two_optimizers(model),
        None,
        data=loader(10),
        epochs=3,
        accumulation=3,
        after_update=updates.append,
    )
    assert sum(update.samples for update in updates) == sum(update.weight for update in updates) == 30


def in_turn(model, step):
    for x, y in step:
        step.backward(loss_of(model, x, y))


def taken_ahead(model, step):
    for x, y in list(step):
        step.backward(loss_of(model, x, y))


def by_record(model, step):
    for x, y in step:
        total = loss_of(model, x, y) * step.batch_samples
        total.backward()
        step.record(total)


@pytest.mark.parametrize("body", [in_turn, taken_ahead, by_record])
def test_short_batches_and_fillers_train_what_a_plain_loop_trains(body):
    model, plain = network(Centred()), network(Centred())
    job = Trainer(model, torch.optim.SGD(model.parameters(), lr=1), data=loader(7), epochs=1, accumulation=3)
    for step in job.steps():
        assert len(step) == 3
        body(model, step)
    sum(loss_of(plain, x, y) * len(x) / 7 for x, y in loader(7)).backward()
    torch.optim.SGD(plain.parameters(), lr=1).step()
    assert_close(model.state_dict(), plain.state_dict())
    assert model[1].seen == 7


@pytest.mark.slow
def test_random_numbers_depend_on_the_samples_alone():
    def drawn(**settings):
        model, found = network(), {}

        def draw(step):
            found[step.number] = torch.rand(()).item(), np.random.rand(), random.random()

        train(model, two_optimizers(model), line=draw, **settings)
        return [number for numbers in found.values() for number in numbers]

    first = drawn()
    assert first == drawn(warm_up=False) and len(set(first)) == 9


class Master(torch.optim.Optimizer):
    """Keeps a copy of each parameter, and replaces it in every step."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            state = self.state[param]
            state["master"] = state.get("master", param.data) - 0.1 * param.grad
            param.data.copy_(state["master"])


def with_everything(until, optimizers):
    """Returns all that training has changed."""
    model = network(nn.BatchNorm1d(8), Centred())
    ema, optimizer = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5)), optimizers(model)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer[0], "max", patience=0)
    zero = torch.zeros(())
    own = {"losses": [0.5] * 9000, "counts": np.zeros(2), "last": zero, "before": zero}

    def updated(update):
        ema.update_parameters(model)
        plateau.step(update.loss)
        own["losses"].append(update.loss)
        own["counts"][update.step % 2] += update.samples
        own["before"], own["last"] = own["last"], own["before"] + update.loss

    state = {"ema": ema, "plateau": plateau, "own": own}
    train(model, optimizer, until, state=state, after_update=updated, save_every=3)
    own["losses"] = torch.tensor(own["losses"])
    return model.state_dict(), ema.state_dict(), own, optimizer[0].param_groups[0]["lr"]


@pytest.mark.parametrize("optimizers", [two_optimizers, lambda model: [Master(model.parameters())]])
@pytest.mark.slow
def test_a_checkpoint_contains_the_whole_training_state(optimizers, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    whole = with_everything(6, optimizers)
    (half,) = tmp_path.glob("checkpoints-*/*/step-3-*")
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(newest(half)))
    assert_close(with_everything(6, optimizers), whole, rtol=0, atol=0)


@pytest.mark.slow
def test_master_weights_are_initialized_from_their_parameters():
    model, plain = network(), network()
    train(model, Master(model.parameters()))
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.1))
    assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.slow
def test_an_optimizer_keeps_its_existing_state():
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        train(model, optimizer)
    assert {int(state["step"]) for state in optimizer.state.values()} == {6}


@pytest.mark.slow
def test_plain_values_in_the_state_may_grow_up_to_the_reserved_size():
    def grow(**settings):
        model, own = network(), {}
        more = lambda update: own.update({update.step: "x" * 30_000})  # noqa: E731
        train(model, two_optimizers(model), state={"own": own}, after_update=more, **settings)

    with pytest.raises(ConfigError, match="values_bytes=524288"):
        grow()
    grow(values_bytes=524288)


def test_a_model_may_have_an_attribute_named_groups():
    """As the ResNets of torchvision do."""
    model = network()
    model.groups = 1
    assert train(model, two_optimizers(model))[0].step == 3


def test_due_is_never_true_in_the_warm_up():
    model, due = network(), []
    train(model, two_optimizers(model), line=lambda step: due.append(step.due(every=2)))
    assert due == [False, True, False, True]


def test_a_shrunk_replica_with_half_the_samples_counts_as_half_in_the_divisor(monkeypatch):
    monkeypatch.setattr(Members, "layouts", lambda self, among: {0: ShrunkLayout((1,), 0.5, microbatch=4)})
    first = {}
    for divisor in ("contributors", "replicas"):
        model, updates = network(nn.BatchNorm1d(8)), []
        train(
            model,
            two_optimizers(model),
            accumulation=2,
            after_update=updates.append,
            batch="elastic",
            config={"divisor": divisor},
        )
        first[divisor] = updates[0]
        assert model[1].num_batches_tracked == 2 * len(updates), "buffers move as in a whole replica"
    assert first["replicas"].samples == 4
    assert first["replicas"].grad_norm == pytest.approx(first["contributors"].grad_norm / 2)
