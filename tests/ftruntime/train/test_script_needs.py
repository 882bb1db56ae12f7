"""Pauses, named losses, metrics, ramps and custom samplers train what a plain loop trains."""

import copy
import random
import threading

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.testing import assert_close
from torch.utils.data import DataLoader

from fthsdp import ConfigError, JobSize, RandomBatches, Repeated, Sharded, Trainer, job_size
from ftruntime.train.feeds.ramp import Ramp
from ftruntime.train.loop.guards import Guards

from .scripts import loader, loss_of, network, train, two_optimizers
from .test_gradient_scale import whole
from .test_guards import mesh  # noqa: F401
from .test_trainee import ENVIRONMENT, state_of


def parameters(model):
    return [whole(param.detach()) for param in model.parameters()]


def with_pause(model, inside):
    job = Trainer(model, torch.optim.AdamW(model.parameters()), loader())
    for step in job.steps(3):
        if step.due(every=1):
            with job.pause():
                inside(job)
        for x, y in step:
            step.backward(loss_of(model, x, y))
    return parameters(model), dict(model.named_buffers())


@pytest.mark.parametrize("sharded", [False, True])
def test_weights_that_are_swapped_in_a_pause_reach_no_reader_and_no_step(mesh, sharded):  # noqa: F811
    def made():
        model = network(nn.BatchNorm1d(8))
        return fully_shard(model, mesh=mesh) if sharded else model

    def swap(job):
        before = state_of(job.trainee)
        params = list(job.trainee.model.parameters())
        stored = [param.detach().clone() for param in params]
        with torch.no_grad():
            for param in params:
                param.fill_(7)
            job.trainee.model(torch.randn(4, 4))
            assert state_of(job.trainee) == before
            for param, value in zip(params, stored, strict=True):
                param.copy_(value * 3 / 3)  # back, but for rounding

    assert_close(with_pause(made(), swap), with_pause(made(), lambda job: None), rtol=0, atol=0)


def test_torch_can_export_the_optimizer_in_a_pause_before_its_first_update():
    exported = with_pause(network(), lambda job: get_state_dict(job.trainee.model, job.trainee.optimizer))
    assert_close(exported, with_pause(network(), lambda job: None), rtol=0, atol=0)


def test_a_pause_begins_only_when_running_copies_are_complete():
    copied = threading.Event()

    def start_copy(job):
        copy = job.driver.device.state.begin_copy()
        threading.Timer(0.05, lambda: (copied.set(), copy.make())).start()

    model = network()
    job = Trainer(model, two_optimizers(model), loader(), warm_up=False)
    for step in job.steps(1):
        if step.first_attempt:
            start_copy(job)
            with job.pause():
                assert copied.is_set()
        for x, y in step:
            step.backward(loss_of(model, x, y))


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda job: job.trainee.model[0].bias.data.add_(0.01), "0.bias"),
        (lambda job: job.trainee.optimizer.param_groups[0].update(lr=1.0), "lr of parameter group 0"),
    ],
)
def test_a_state_that_is_not_put_back_is_refused_when_the_pause_ends(change, name):
    with pytest.raises(ConfigError, match=rf"changed {name}.* in job.pause\(\)"):
        with_pause(network(), change)


def test_a_pause_leaves_each_module_in_the_mode_that_it_had():
    model = network(nn.Dropout())
    model[0].eval()
    with_pause(model, lambda job: model.eval())
    assert [module.training for module in model] == [False, True, True, True]


@pytest.mark.parametrize("name", ["0.bias", "average.bias"])
def test_a_body_that_writes_to_the_state_through_data_is_refused(name):
    model = network()
    state = {"average": {"bias": torch.ones(8)}}
    tensor = model[0].bias if name == "0.bias" else state["average"]["bias"]
    with pytest.raises(ConfigError, match=rf"changed {name} through \.data"):
        train(model, two_optimizers(model), line=lambda step: tensor.data.mul_(0.99), state=state)


def test_a_small_change_of_bfloat16_weights_is_refused_when_the_pause_ends():
    model = network().bfloat16()
    job = Trainer(model, two_optimizers(model), loader())
    with pytest.raises(ConfigError, match=r"changed 0\.weight"):
        for _ in job.steps(1):
            with job.pause():
                model[0].weight.data.mul_(0.98)


def test_a_break_is_noticed_although_a_progress_bar_holds_the_steps():
    model = network()
    job = Trainer(model, two_optimizers(model), loader(), warm_up=False)
    steps = job.steps(3)
    for _ in range(2):  # a script may go on after it has left one loop
        for step in steps:
            step.backward(loss_of(model, *next(iter(step))))
            break
    assert job.is_main and job.driver.is_retired and job.step == 1
    with pytest.raises(ConfigError, match="one loop"):
        next(steps)


@pytest.mark.parametrize("name", [None, "all"])
@pytest.mark.parametrize(
    "change",
    [
        lambda param: setattr(param, "grad", None),
        lambda param: setattr(param, "grad", param.grad * 0.1),
        lambda param: param.grad.data.mul_(0.1),
    ],
)
def test_a_change_of_a_gradient_that_is_in_its_bucket_already_is_refused(mesh, name, change):  # noqa: F811
    model = network() if name else fully_shard(network(), mesh=mesh)
    job = Trainer(model, two_optimizers(model), loader(), losses=name and {name: model})
    with pytest.raises(ConfigError, match=r"gradient of 2\.weight was changed"):
        for step in job.steps(1):
            for x, y in step:
                step.backward(loss_of(model, x, y), name=name)
                change(model[2].weight)


RARE_WRITES = {
    "all": lambda grad: grad.data.zero_(),
    "one element": lambda grad: getattr(grad, "to_local", grad.detach)().data[3, 5].zero_(),
    "sign": lambda grad: grad.data.neg_(),
    "foreach": lambda grad: torch._foreach_mul_([grad.data], 0.5),
    "numpy": lambda grad: getattr(grad, "to_local", grad.detach)().numpy()[3].fill(0),
}


def use_a_gradient_once(mesh, form, use, microbatch):  # noqa: F811
    torch.manual_seed(0)
    model = nn.Linear(256, 256)
    name = "all" if form == "named" else None
    model = model if name else fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters())
    job = Trainer(model, optimizer, loader(), accumulation=2, losses=name and {name: model})
    for step in job.steps(6):
        for index, _ in enumerate(step):
            step.backward((model(torch.ones(256)) * torch.arange(256)).mean(), name=name)
            if (step.number, index) == (4, microbatch):
                use(model.weight.grad)
    return getattr(model.weight, "to_local", model.weight.detach)()


@pytest.mark.parametrize("write", RARE_WRITES)
@pytest.mark.parametrize(("form", "microbatch"), [("named", 1), ("FSDP", 1), ("FSDP", 0)])
def test_a_rare_write_to_a_gradient_is_refused(monkeypatch, mesh, form, microbatch, write):  # noqa: F811
    monkeypatch.setattr("ftruntime.train.loop.gradients.CHEAP_ELEMENTS", 0)
    with pytest.raises(ConfigError, match="gradient of weight was changed"):
        use_a_gradient_once(mesh, form, RARE_WRITES[write], microbatch)


@pytest.mark.parametrize("form", ["named", "FSDP"])
def test_a_step_may_read_a_gradient_or_write_what_it_holds(mesh, form):  # noqa: F811
    def use(grad):
        assert type(copy.deepcopy(grad)) is type(grad) and type(grad) in (torch.Tensor, DTensor)
        grad.data.clamp_(-1e9, 1e9)

    for reads in (use, torch.linalg.vector_norm, lambda grad: nn.utils.get_total_norm([grad])):
        assert use_a_gradient_once(mesh, form, reads, 1).equal(use_a_gradient_once(mesh, form, id, 1))


def test_a_step_that_leaves_its_gradients_alone_does_not_read_them(monkeypatch, mesh):  # noqa: F811
    steps, present_norms = set(), Guards._present_norms
    monkeypatch.setattr(Guards, "_present_norms", lambda self: steps.add(self._number) or present_norms(self))
    use_a_gradient_once(mesh, "FSDP", torch.sum, 1)
    assert steps == {0, 1, 4}


def test_a_compiled_function_may_take_the_gradients_in_every_step():
    model, norms = torch.nn.Linear(4, 1, bias=False), []
    norm = torch.compile(lambda gradient: gradient.norm(), backend="eager", fullgraph=True)
    data = torch.utils.data.DataLoader(torch.ones(64, 4), 4)
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, losses={"only": model})
    for step in job.steps(16):
        for x in step:
            step.backward(model(x).mean(), name="only")
        norms.append(float(norm(model.weight.grad)))
    assert job.step == 16 and all(norms)


def test_a_model_may_be_compiled_for_an_evaluation_after_the_backward_pass():
    model, plain = network(), network()
    compiled = torch.compile(model, backend="eager")
    job = Trainer(model, two_optimizers(model), loader(), losses={"all": model})
    for step in job.steps(6):
        for x, y in step:
            step.backward(loss_of(model, x, y), name="all")
        if step.number == 4:
            with torch.no_grad():
                assert compiled(x).equal(model(x))
    train(plain, two_optimizers(plain), until=6)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_a_replica_that_has_left_its_loop_serves_the_state_that_it_had(monkeypatch):
    monkeypatch.setattr("ftruntime.train.modes.Alone.left", lambda *args, **more: None)  # as if launched
    model = network()
    job = Trainer(model, two_optimizers(model), loader(), warm_up=False)
    for _ in job.steps(1):
        before = state_of(job.trainee)
        break
    model[0].bias.data.zero_()
    assert state_of(job.trainee) == before
    assert job.is_main
    job._release()


class Branches(nn.Module):
    """Uses the branch that a step's number selects. ``gate`` is used, and has the gradient -0."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.branches = nn.ModuleList(nn.Linear(4, 1) for _ in range(4))
        self.gate = nn.Parameter(torch.ones(()))

    def forward(self, x, number):
        return self.branches[(0, 1, 0, 2, 1)[number]](x).square().mean() + self.gate * -0.0


@pytest.mark.parametrize("how", ["plain", "sharded", "named"])
def test_the_optimizer_leaves_a_parameter_alone_in_steps_that_do_not_use_it(mesh, how):  # noqa: F811
    plain = Branches()
    optimizer = torch.optim.AdamW(plain.parameters(), 0.1, weight_decay=0.1)
    for number, (x, _) in zip(range(5), loader(batch=8), strict=False):
        plain(x, number).backward()
        optimizer.step()
        optimizer.zero_grad()
    model = Branches()
    if how == "sharded":  # FSDP takes no scalars
        model.gate = plain.gate = nn.Parameter(torch.ones(1), requires_grad=False)
        fully_shard(model.branches[0], mesh=mesh)
        fully_shard(model, mesh=mesh)
    name = "all" if how == "named" else None
    optimizer = torch.optim.AdamW(model.parameters(), 0.1, weight_decay=0.1)
    for step in Trainer(model, optimizer, loader(), accumulation=2, losses=name and {name: model}).steps(5):
        for x, _ in step:
            step.backward(model(x, step.number).sum(), name=name)
    assert_close(parameters(model), parameters(plain))


def gan():
    torch.manual_seed(0)
    return nn.ModuleDict({"generator": nn.Linear(4, 4), "critic": nn.Linear(4, 1)})


def gan_loss(model, name, x):
    fake = model["generator"](x.flip(0))
    if name == "generator":
        return nn.functional.softplus(-model["critic"](fake)).mean()
    return (model["critic"](fake.detach()).exp() + model["critic"](x).square()).mean()


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("schedule", [[("critic", "generator")] * 3, [("critic",), ("generator",)] * 2])
def test_each_loss_of_a_gan_trains_only_its_own_network(mesh, sharded, schedule):  # noqa: F811
    model = gan()
    for part in model.values() if sharded else ():
        fully_shard(part, mesh=mesh)
    optimizers = [torch.optim.Adam(part.parameters(), 0.1) for part in model.values()]
    for step in Trainer(model, optimizers, loader(), losses=dict(model)).steps(len(schedule)):
        for x, _ in step:
            for name in schedule[step.number]:
                step.backward(gan_loss(model, name, x), name=name)
    plain = gan()
    optimizer = torch.optim.Adam(plain.parameters(), 0.1)
    for names, (x, _) in zip(schedule, loader(), strict=False):
        for name in names:
            gan_loss(plain, name, x).backward(inputs=list(plain[name].parameters()))
        optimizer.step()
        optimizer.zero_grad()
    assert_close(parameters(model), parameters(plain))


def test_a_gan_without_named_losses_is_refused_with_that_remedy():
    model = gan()
    optimizers = [torch.optim.Adam(part.parameters()) for part in model.values()]
    with pytest.raises(ConfigError, match="losses="):
        for step in Trainer(model, optimizers, loader()).steps(1):
            for x, _ in step:
                for name in ("critic", "generator"):
                    step.backward(gan_loss(model, name, x), weight=4)


def test_losses_of_the_same_parameters_have_their_own_denominators():
    model = network()
    losses = {"some": model, "all": model}
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    job = Trainer(model, optimizer, loader(), accumulation=2, losses=losses, max_norm=0.1)
    for step in job.steps(1):
        for (x, y), used in zip(step, (1, 3), strict=True):
            errors = model(x) - y
            step.backward(errors[:used].square().mean(), weight=used, name="some", retain_graph=True)
            step.backward(errors.abs().mean(), name="all")
    plain = network()
    x, y = next(iter(loader(batch=8)))
    errors = plain(x) - y
    loss = errors[[0, 4, 5, 6]].square().mean() + errors.abs().mean()
    loss.backward()
    norm = nn.utils.clip_grad_norm_(plain.parameters(), 0.1)
    assert_close(parameters(model), [param - param.grad for param in plain.parameters()])
    assert (job.last_update.loss, job.last_update.grad_norm) == pytest.approx((loss.item(), norm.item()))


def test_metrics_are_weighted_means_and_a_shared_value_arrives_once():
    model = network()
    updates = []
    metrics = ["accuracy", "validation"]
    job = Trainer(
        model, two_optimizers(model), loader(), accumulation=2, metrics=metrics, before_update=updates.append
    )
    for step in job.steps(3):
        if step.number == 1 and step.due(every=1):
            with job.pause():
                job.share(validation=torch.tensor(0.25))
        for (x, y), value, weight in zip(step, (1.0, 0.5), (1, 3), strict=True):
            step.backward(loss_of(model, x, y))
            step.log(accuracy=value, weight=weight)
    assert [update.metrics.get("validation") for update in updates] == [None, 0.25, None]
    assert (updates[0].metrics, updates[0].sums) == ({"accuracy": 0.625}, {"accuracy": 2.5})


@pytest.mark.parametrize("in_hook", [False, True])
def test_stop_ends_the_job_after_the_step_that_it_is_training(in_hook):
    model = network()
    hook = lambda update: in_hook and update.step >= 2 and job.stop()  # noqa: E731
    job = Trainer(model, two_optimizers(model), loader(), after_update=hook)
    for step in job.steps(100):
        if not in_hook and (step.warm_up or step.number == 2):
            job.stop()
        for x, y in step:
            step.backward(loss_of(model, x, y))
    assert (job.step, job.is_main) == (3, True)


def indices_trained(data, until=None, **settings):
    """Return the indices in each microbatch of each step."""
    model = nn.Linear(1, 1)
    steps = {}
    for step in Trainer(model, torch.optim.SGD(model.parameters(), 0.0), data, **settings).steps(until):
        steps[step.number] = []
        for x in step:
            step.backward(model(x.float()[:, None]).mean())
            steps[step.number] += [x.tolist()] if step.batch_samples else []
    return list(steps.values())


def test_a_batch_ramps_up_and_every_sample_is_trained_once():
    steps = indices_trained(DataLoader(range(23), 2), epochs=1, accumulation={0: 1, 2: 2, 3: 4})
    assert list(map(len, steps)) == [1, 1, 2, 4, 4]
    assert [index for step in steps for batch in step for index in batch] == list(range(23))


def test_repeated_batches_are_trained_in_successive_steps_with_the_same_random_numbers():
    data = Repeated(DataLoader(range(5), 2), 2)
    model = nn.Linear(1, 1)
    seen = {}
    for step in Trainer(model, torch.optim.SGD(model.parameters()), data, epochs=1, batch="constant").steps():
        for x in step:
            seen[step.number] = x.tolist(), torch.rand(()).item()
            step.backward(model(x.float()[:, None]).mean())
    steps = list(seen.values())
    assert steps[::2] == steps[1::2] and len({draw for _, draw in steps}) == 3
    assert [batch for batch, _ in steps[::2]] == [[0, 1], [2, 3], [4]]
    assert job_size(data).steps_per_epoch == 6


def test_repeated_batches_with_an_elastic_batch_are_refused():
    with pytest.raises(ConfigError, match='batch="elastic"'):
        indices_trained(Repeated(DataLoader(range(5), 2), 2), 1, batch="elastic")


def test_microbatches_stay_apart_if_the_loader_fills_one_tensor_again_and_again():
    buffer = torch.zeros(2)
    stream = Sharded(lambda shard, shards: (buffer.fill_(n) for n in range(9)), 2)
    assert indices_trained(stream, 2, accumulation=2) == [[[0, 0], [1, 1]], [[2, 2], [3, 3]]]
    ((first, second),) = indices_trained(RandomBatches(buffer.normal_, 2), 1, accumulation=2)
    assert first != second


def test_step_hooks_of_the_optimizer_run_only_in_real_updates():
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    calls = []
    optimizer.register_step_post_hook(lambda *unused: calls.append(1))
    train(model, optimizer, until=2)
    assert len(calls) == 2


def test_the_filled_slots_of_a_ramp_number_the_samples_of_all_replicas_in_order():
    ramp = Ramp({0: 1, 2: 3, 4: 2})
    ramp.replicas = 3
    ramp.microbatch = 2
    filled = [slot for slot in range(ramp.slots_for(100)) if ramp.is_filled(slot)]
    assert [ramp.samples_before(slot) for slot in filled] == list(range(100))
    assert [sum(slot // 18 == step for slot in filled) for step in range(6)] == [6, 6, 18, 18, 12, 12]


class Buckets:
    """A batch sampler with a generator of its own, whose epochs have different numbers of batches."""

    def __init__(self):
        self.random = random.Random(1)

    def __len__(self):
        return 4

    def __iter__(self):
        indices = self.random.sample(range(10), 10)
        while indices:
            size = self.random.randint(1, 4)
            yield indices[:size]
            indices = indices[size:]


def test_a_custom_batch_sampler_gives_the_batches_of_a_plain_loop():
    data = DataLoader(range(10), batch_sampler=Buckets())
    plain = copy.deepcopy(data)
    expected = [batch.tolist() for _ in range(3) for batch in plain]
    assert [batch for step in indices_trained(data, epochs=3, accumulation=2) for batch in step] == expected


def test_the_size_of_the_job_is_known_before_the_trainer(monkeypatch):
    assert job_size(loader(64, 4)) == JobSize(1, 1, 4, 16)
    for name, value in {**ENVIRONMENT, "RANK": "0", "WORLD_SIZE": "2"}.items():
        monkeypatch.setenv(name, value)
    assert job_size(loader(100, 4), accumulation=2) == JobSize(3, 6, 48, 3)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"config": {"batch": "constant"}}, "use the argument batch="),
        ({"config": {"checkpoint_every": 7}}, "use the argument save_every="),
        ({"config": {"samples_per_step": 4}}, "use the argument accumulation="),
        ({"config": {"replicas": 4}}, "contradicts the launcher's 1 replicas"),
        ({"accumulation": {5: 2}}, "from step 0 on"),
        ({"metrics": "accuracy"}, "a list of distinct names"),
        ({"losses": {"a": network()}}, "not in the model"),
        ({"line": lambda step: step.log(accuracy=1.0)}, r"metrics=\['accuracy'\]"),
    ],
)
def test_arguments_that_contradict_each_other_are_refused(settings, reason):
    model = network()
    with pytest.raises(ConfigError, match=reason):
        train(model, two_optimizers(model), **settings)
