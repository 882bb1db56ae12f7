"""Checks at each of two ranks what the replica all-reduces in a step, and which gradients come of it."""

import gc
from functools import cache
from itertools import product
from unittest.mock import patch

import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.distributed.nn.functional import all_reduce
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, SequentialSampler

from fthsdp import Trainer, replica_mesh
from fthsdp.huggingface import fault_tolerant
from tests.ftruntime.train.early_stopping import Attach

WEIGHTS = torch.tensor([0.0, 1, 90, 7, 3, 40])  # of three microbatches, each at two ranks
MEANS = WEIGHTS.view(3, 2).mean(1).repeat_interleave(2)
PLACES = torch.arange(6.0)


def trained(name, model, body, steps=2, **options):
    """Return the gradients of each update. ``body`` gets the step, and the sample's place in it."""
    found = []
    hook = lambda update: found.append([param.grad.clone() for param in model.parameters()])  # noqa: E731
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    job = Trainer(model, optimizer, DataLoader(range(99)), before_update=hook, job=name, **options)
    for step in job.steps(steps):
        for sample in step:
            body(step, int(sample) % len(WEIGHTS))
    return found


class Shifted(torch.autograd.Function):
    """Adds ``shift`` to the gradient, as a penalty on activations does, and may sum it over the ranks."""

    @staticmethod
    def forward(ctx, x, shift=0.0, is_summed=False):
        ctx.shift, ctx.is_summed = shift, is_summed
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        grad = grad + ctx.shift
        if ctx.is_summed:
            dist.all_reduce(grad)
        return grad, None, None


class Changed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, change):
        ctx.change = change
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return ctx.change(grad), None


def passed_on(loss, extra, factor):
    return checkpoint(Changed.apply, loss + 0 * extra, lambda grad: grad, use_reentrant=True)


def unattached(loss, extra, factor):
    return loss + 0 * extra


def attached(loss, extra, factor):
    return Attach.apply(loss, factor * extra.sum())


def shifted(loss, extra, factor):
    return loss + 0 * Shifted.apply(extra, factor)


def hooked(loss, extra, factor):
    extra.register_hook(lambda grad: grad + factor)
    return loss + 0 * extra


def nested(loss, extra, factor):
    return checkpoint(shifted, loss[None], extra[None], factor, use_reentrant=True)


def with_own_pass(loss, extra, factor):
    auxiliary = factor * extra
    return Changed.apply(loss, lambda grad: auxiliary.backward() or grad)


def ranks_do_not_meet_without_a_collective():
    cases = {
        "operators": (unattached, WEIGHTS, 0.0),
        "function": (passed_on, WEIGHTS, 0.0),
        "graph": (torch.compile(unattached, backend="aot_eager"), WEIGHTS, 0.0),
        "equal": (attached, MEANS, MEANS @ PLACES / MEANS.sum()),
        "kernel": (shifted, WEIGHTS, WEIGHTS @ PLACES / WEIGHTS.sum()),
        "hook": (hooked, WEIGHTS, WEIGHTS @ PLACES / WEIGHTS.sum()),
    }
    for name, (combine, weights, expected) in cases.items():
        model, runs = nn.Linear(1, 1), []

        def body(step, at, model=model, runs=runs, combine=combine, weights=weights):
            runs.extend([step.warm_up] * (at < 2))
            with patch.object(dist, "all_reduce", side_effect=AssertionError):
                step.backward(combine(at * model.weight[0], model.bias[:], at / 3), weights[at])

        for weight, bias in trained(name, model, body, accumulation=3):
            assert_close(weight.sum(), weights @ PLACES / weights.sum())
            assert_close(bias.sum(), torch.as_tensor(expected))
        assert runs == [True, False, False], name


def an_attached_loss_has_the_weight_of_its_microbatch():
    """As in a replica of one rank."""
    compiled = torch.compile(attached, backend="aot_eager", fullgraph=True)
    ways = [attached, shifted, hooked, nested, with_own_pass, compiled]
    for number, (combine, first) in enumerate(product(ways, [0, 1])):
        model = nn.Linear(1, 1)

        def body(step, at, model=model, combine=combine, first=first):
            loss, extra = at * model.weight.sum(), model.bias.sum()
            is_attached = step.number >= first and at % 2
            step.backward(
                combine(loss, extra, PLACES[at] / 3) if is_attached else loss + 0 * extra, WEIGHTS[at]
            )

        for weight, bias in trained(f"attached-{number}", model, body, 3, accumulation=3)[first:]:
            assert_close(weight.sum(), WEIGHTS @ PLACES / WEIGHTS.sum())
            assert_close(bias.sum(), WEIGHTS[1::2] @ PLACES[1::2] / MEANS.sum())


def an_attached_loss_may_begin_with_a_coefficient_of_zero():
    class Ramped(Attach):
        @staticmethod
        def backward(ctx, grad):
            return grad, torch.tensor(Ramped.coefficient)

    model = nn.Linear(1, 1)

    def body(step, at):
        Ramped.coefficient = step.number / 3
        step.backward(Ramped.apply(model.weight.sum(), at * model.bias.sum()), WEIGHTS[at])

    for number, (_, bias) in enumerate(trained("ramp", model, body, accumulation=3)):
        assert_close(bias.sum(), number * WEIGHTS @ PLACES / MEANS.sum())


def a_function_may_begin_to_clamp_or_add_in_any_step():
    def through_data(grad):
        grad.data.clamp_(max=0.2)
        return grad

    # A rank's gradient is 1/3, so a clamp at 0.4 would act only on a scale that depends on other ranks.
    changes = [lambda grad: grad.clamp(max=0.4), lambda grad: grad.clamp_(max=0.4), lambda grad: grad + 1]
    for number, change in enumerate([*changes, through_data]):
        model = nn.Linear(1, 1, bias=False)

        def body(step, at, model=model, change=change):
            loss = Changed.apply(at * model.weight, change if step.number else lambda grad: grad)
            step.backward(1 * loss, WEIGHTS[at])

        (weight,) = trained(f"changed-{number}", model, body, accumulation=3)[1]
        assert_close(weight.sum(), 3 * WEIGHTS * change(torch.ones(6) / 3) @ PLACES / WEIGHTS.sum())


def hugging_face_ranks_do_not_meet_and_an_attached_loss_counts_alike():
    class Model(nn.Linear):
        def forward(self, at, labels, **more):
            loss = at * self.weight.sum() * (labels >= 0).sum() / more["num_items_in_batch"]
            return {"loss": attached(loss.sum(), self.bias, at.sum() / 3)}

    class Apart(transformers.Trainer):
        def _get_train_sampler(self, *unused):
            return SequentialSampler(self.train_dataset)

        def training_step(self, *args):
            with patch.object(dist, "all_reduce", side_effect=AssertionError):
                return super().training_step(*args)

    model = Model(1, 1)
    nn.init.ones_(model.weight)
    nn.init.ones_(model.bias)
    rows = [{"at": PLACES[at], "labels": -100 * (torch.arange(90) >= WEIGHTS[at])} for at in range(6)]
    sizes = {"max_steps": 1, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 3}
    arguments = transformers.TrainingArguments(
        "out", use_cpu=True, max_grad_norm=0, save_strategy="no", **sizes
    )
    optimizers = torch.optim.SGD(model.parameters(), 1.0), None
    fault_tolerant(Apart)(model, arguments, train_dataset=rows, optimizers=optimizers).train()
    assert_close(1 - model.weight.sum(), WEIGHTS @ PLACES / WEIGHTS.sum())
    assert_close(1 - model.bias.sum(), MEANS @ PLACES / MEANS.sum())


def a_short_batch_repeats_no_step():
    model, runs, found = nn.Linear(1, 1), [], []
    optimizer, loader = torch.optim.SGD(model.parameters(), 0.0), DataLoader(range(15), 2)
    hook = lambda update: found.append(model.bias.grad.item())  # noqa: E731
    for step in Trainer(model, optimizer, loader, accumulation=2, epochs=1, before_update=hook).steps():
        runs.append(step.number)
        for _ in step:
            step.backward(attached(model.weight.sum(), model.bias.sum(), dist.get_rank()))
    assert runs == [0, 0, 1]
    assert_close(found, [1.0, 6 / 7])


def an_exchange_may_begin_in_any_step():
    model = nn.Linear(1, 1, bias=False)
    model.register_buffer("passes", torch.zeros(()))

    def body(step, at):
        model.passes += 1
        step.backward(Shifted.apply(at * model.weight.sum(), 0.0, step.number > 0), WEIGHTS[at])

    found = [weight.sum() for (weight,) in trained("late", model, body, 3, accumulation=3)]
    assert_close(found, [weights @ PLACES / WEIGHTS.sum() for weights in (WEIGHTS, 2 * MEANS, 2 * MEANS)])
    assert model.passes == 9


def gradients_that_cross_ranks_have_the_weight_of_their_loss():
    model = nn.Linear(1, 1, bias=False)

    def body(step, at):
        step.backward(all_reduce(at * model.weight.sum()), WEIGHTS[at])

    for (weight,) in trained("together", model, body, accumulation=3, warm_up=False):
        assert_close(weight.sum(), WEIGHTS @ torch.tensor([1.0, 1, 5, 5, 9, 9]) / WEIGHTS.sum())


def an_exchange_is_found_in_the_last_microbatch_and_in_a_new_group():
    model, group = nn.Linear(1, 1, bias=False), cache(dist.new_group)

    def body(step, at):
        loss = at * model.weight.sum()
        step.backward(all_reduce(loss, group=group()) if at >= 4 else loss, WEIGHTS[at])

    for (weight,) in trained("last", model, body, accumulation=3, warm_up=False):
        assert_close(weight.sum(), WEIGHTS @ torch.tensor([0.0, 1, 2, 3, 9, 9]) / WEIGHTS.sum())


class Swap(torch.autograd.Function):
    @staticmethod
    def forward(ctx, own):
        other, peer = torch.empty_like(own), 1 - dist.get_rank()
        both = [dist.P2POp(dist.isend, own, peer), dist.P2POp(dist.irecv, other, peer)]
        for handle in dist.batch_isend_irecv(both):
            handle.wait()
        return other

    backward = forward


def an_exchange_is_found_in_messages_that_torch_does_not_count():
    model = nn.Linear(1, 1, bias=False)

    def body(step, at):
        step.backward(Swap.apply(at * model.weight.sum()), WEIGHTS[at])

    with patch.object(dist.ProcessGroup, "_get_sequence_number_for_group", return_value=0):  # as with NCCL
        for (weight,) in trained("messages", model, body, accumulation=3, warm_up=False):
            assert_close(weight.sum(), WEIGHTS @ torch.tensor([1.0, 0, 3, 2, 5, 4]) / WEIGHTS.sum())


def each_gradient_travels_in_its_own_type():
    for name in (None, "named"):
        kinds = [torch.bfloat16, torch.float32, torch.bfloat16]
        model = nn.ParameterList(torch.ones(1000, dtype=dtype) for dtype in kinds)

        def body(step, at, model=model, name=name):
            step.backward(sum((at + i) * param.sum() for i, param in enumerate(model)), name=name)

        with patch.object(dist, "all_reduce", wraps=dist.all_reduce) as spy:
            (found,) = trained(f"types-{name}", model, body, 1, losses=name and {name: model}, warm_up=False)
        sent = [call.args[0].nbytes for call in spy.call_args_list if call.args[0].numel() >= 1000]
        assert sum(sent) == sum(param.nbytes for param in model)
        assert_close(found, [torch.full_like(param, i + 0.5) for i, param in enumerate(model)])


def a_compiled_model_is_cut_between_its_buckets_only_on_request():
    model = nn.Sequential(*(nn.Linear(1820, 1820, bias=False) for _ in range(4)))
    for setting, pieces in [(True, 1), ("ddp_optimizer", 2)]:
        torch.compiler.reset()
        graphs, reasons = [], []

        def backend(graph, inputs, graphs=graphs):
            graphs.append(graph)
            return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

        compiled = torch.compile(model, backend=backend)

        def body(step, at, compiled=compiled, reasons=reasons):
            step.backward(compiled(torch.ones(1820)).sum())
            reasons.append(step._gradients.why_late())

        with torch._dynamo.config.patch(optimize_ddp=setting):
            trained(f"compiled-{pieces}", compiled, body, 1)
        assert len(graphs) == pieces
        assert ("each block" in reasons[-1]) == ("ddp_optimizer" in reasons[-1]) == (pieces == 1), reasons


def a_compiled_model_takes_a_scheduled_float():
    """Torch's splitter of graphs fails on it."""
    model = nn.Sequential(*(nn.Linear(1820, 1820, bias=False) for _ in range(4)))

    @torch.compile(backend="aot_eager")
    def loss_of(x, gate):
        for layer in model:
            x = gate * layer(x)
        return x.sum()

    def body(step, at):
        step.backward(loss_of(torch.ones(1820), 1.0 + step.number))

    first, second = trained("gate", model, body)
    assert_close(second, [16 * gradient for gradient in first])


if __name__ == "__main__":
    replica_mesh()
    gc.freeze()  # each Trainer searches the heap
    ranks_do_not_meet_without_a_collective()
    an_attached_loss_has_the_weight_of_its_microbatch()
    an_attached_loss_may_begin_with_a_coefficient_of_zero()
    a_function_may_begin_to_clamp_or_add_in_any_step()
    a_short_batch_repeats_no_step()
    an_exchange_may_begin_in_any_step()
    gradients_that_cross_ranks_have_the_weight_of_their_loss()
    an_exchange_is_found_in_the_last_microbatch_and_in_a_new_group()
    an_exchange_is_found_in_messages_that_torch_does_not_count()
    each_gradient_travels_in_its_own_type()
    a_compiled_model_is_cut_between_its_buckets_only_on_request()
    a_compiled_model_takes_a_scheduled_float()
    hugging_face_ranks_do_not_meet_and_an_attached_loss_counts_alike()
