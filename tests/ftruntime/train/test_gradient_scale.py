"""The body sees the gradients of a plain loop, and the update follows their weighted mean."""

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close

from fthsdp import ConfigError, Trainer

from .early_stopping import Attach
from .scripts import loader, loss_of, network
from .test_guards import mesh  # noqa: F401


def nonlinear_loss(model, x, y):
    out = model(x)
    out.register_hook(lambda grad: grad.clamp(-0.1, 0.1))
    return (Attach.apply(out, out.square().mean()) - y).square().mean()


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor.clone()


def gradients_of(model):
    return [whole(param.grad) for param in model.parameters()]


def updated_with(model, body, accumulation):
    """Return the gradients that the update of one step gets."""
    found = []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    hook = lambda update: found.extend(gradients_of(model))  # noqa: E731
    for step in Trainer(model, optimizer, loader(), accumulation=accumulation, before_update=hook).steps(1):
        for index, (x, y) in enumerate(step):
            body(step, index, x, y)
    return found


@pytest.mark.parametrize("kind", ["plain", "fsdp", "fsdp without sync"])
@pytest.mark.parametrize("weights", [(1024,), (7, 7, 7), (5, 0, 300)])
def test_attached_losses_and_clamping_hooks_act_as_in_a_plain_loop(mesh, kind, weights):  # noqa: F811
    model = network() if kind == "plain" else fully_shard(network(), mesh=mesh)

    def body(step, index, x, y):
        if kind == "fsdp without sync":
            model.set_requires_gradient_sync(index == len(weights) - 1)
        step.backward(nonlinear_loss(model, x, y), weight=weights[index])

    plain = network()
    expected = [torch.zeros_like(param) for param in plain.parameters()]
    for (x, y), weight in zip(loader(), weights, strict=False):
        grads = torch.autograd.grad(nonlinear_loss(plain, x, y) / len(weights), list(plain.parameters()))
        torch._foreach_add_(expected, grads, alpha=len(weights) * weight / sum(weights))
    assert_close(updated_with(model, body, len(weights)), expected)


class Rows:
    """A source whose sample is the number of a row of ``loader()``."""

    batch_size = 4

    def tokens(self, stream, index):
        return bytes([(stream + index) % 4])


@pytest.mark.parametrize("of", [0, 1, 2, 4])
def test_they_act_so_with_a_source_of_bytes_too(of):
    model, plain = network(), network()
    inputs, targets = loader().dataset[:4]
    found, trained = [], []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    hook = lambda update: found.extend(gradients_of(model))  # noqa: E731
    for step in Trainer(model, optimizer, data=Rows(), before_update=hook).steps(1):
        trained.clear()
        for batch in step.batches(of) if of else step:
            trained.append([sample[0] for sample in batch])
            step.backward(nonlinear_loss(model, inputs[trained[-1]], targets[trained[-1]]))
    assert len(trained) == 4 // (of or 4)
    for rows in trained:
        (nonlinear_loss(plain, inputs[rows], targets[rows]) / len(trained)).backward()
    assert_close(found, gradients_of(plain))


def test_the_body_reads_the_gradients_that_the_update_gets():
    model = network()
    seen = []

    def body(step, index, x, y):
        step.backward(loss_of(model, x, y), weight=(3, 50)[index])
        seen[:] = gradients_of(model)

    assert_close(updated_with(model, body, 2), seen)


def test_means_and_sums_can_alternate_in_one_step():
    model = network()

    def body(step, index, x, y):
        if index == 1:
            total = 4 * loss_of(model, x, y)
            total.backward()
            step.record(total)
        else:
            step.backward(loss_of(model, x, y))

    plain = network()
    loss_of(plain, *next(iter(loader(batch=12)))).backward()
    assert_close(updated_with(model, body, 3), gradients_of(plain))


def clipping(model):
    def body(step, index, x, y):
        step.backward(loss_of(model, x, y))
        for param in model.parameters():
            param.grad.data.clamp_(-0.05, 0.05)

    return body


def test_clipping_through_data_is_that_of_a_plain_loop_in_a_job_of_one_rank():
    model = network()
    plain = network()
    loss_of(plain, *next(iter(loader()))).backward()
    assert_close(updated_with(model, clipping(model), 1), [g.clamp(-0.05, 0.05) for g in gradients_of(plain)])


def test_clipping_through_data_is_refused_where_it_would_not_reach_the_update(mesh):  # noqa: F811
    model = fully_shard(network(), mesh=mesh)
    with pytest.raises(ConfigError, match="replace clipping by max_norm="):
        updated_with(model, clipping(model), 1)


DIVIDED = {
    "two terms": lambda errors: (errors.mean() + 0.1 * errors.abs().mean()) / 4,
    "each term": lambda errors: errors.mean() / 4 + errors.abs().mean() / 4,
    "by a count": lambda errors: errors.sum() / torch.tensor(3.0) / 4,
}


@pytest.mark.parametrize("loss", DIVIDED)
def test_a_division_by_the_microbatches_is_refused_whatever_the_loss(loss):
    model = network()
    with pytest.raises(ConfigError, match="divided by 4"):
        updated_with(model, lambda step, index, x, y: step.backward(DIVIDED[loss](model(x) - y)), 4)


def test_a_sum_may_be_divided_by_as_many_samples_as_there_are_microbatches(capfd):
    model = network()
    assert updated_with(model, lambda step, index, x, y: step.backward((model(x) - y).square().sum() / 4), 4)
    assert "divided by" not in capfd.readouterr().err
