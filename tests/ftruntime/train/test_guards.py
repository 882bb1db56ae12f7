"""Tests that leftover lines of an ordinary training loop are refused in one line, before any update."""

import subprocess
import sys
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel

from fthsdp import Trainer
from ftruntime.protocol.errors import ConfigError

from .scripts import Centred, loader, loss_of, network, train, two_optimizers
from .test_warm_up import Samples


@pytest.fixture(scope="module")
def mesh():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def run_with(line, mesh=None, **settings):
    model = network()
    model.register_buffer("large", torch.zeros(70_000))
    model.register_buffer("cache", torch.zeros(2), persistent=False)
    it = SimpleNamespace(model=model, ema=AveragedModel(model), forgotten=AveragedModel(model), own={"n": 0})
    if mesh is not None:
        fully_shard(model, mesh=mesh)
    it.optimizer, it.scaler = torch.optim.AdamW(model.parameters()), torch.amp.GradScaler("cpu")
    it.scheduler = torch.optim.lr_scheduler.StepLR(it.optimizer, 100)
    state = {"ema": it.ema, "own": it.own}
    return train(
        model, it.optimizer, 1, lambda step: line(it), scheduler=it.scheduler, state=state, **settings
    )


CLIPPING = [
    lambda it: nn.utils.clip_grad_norm_(it.model.parameters(), 1e9),
    lambda it: nn.utils.clip_grad_norm_(it.model.parameters(), 1e9, foreach=False),
    lambda it: nn.utils.clip_grad_value_(it.model.parameters(), 1.0, foreach=False),
]
LINES = {
    r"calls optimizer.step\(\)": lambda it: it.optimizer.step(),
    r"StepLR .* remove scheduler.step\(\)": lambda it: it.scheduler.step(),
    r"lr of parameter group 0 \(0.001 to 0.5\).* lr=": lambda it: it.optimizer.param_groups[0].update(lr=0.5),
    "betas of .* before_update=": lambda it: it.optimizer.param_groups[0].update(betas=(0.5, 0.5)),
    "number of parameter groups": lambda it: it.optimizer.add_param_group({"params": [torch.zeros(1)]}),
    "the optimizer's state": lambda it: it.optimizer.state.clear(),
    "by max_norm=": CLIPPING[0],
    r"remove zero_grad\(\)": lambda it: it.optimizer.zero_grad(),
    "uses a GradScaler": lambda it: it.scaler.scale(torch.ones(())),
    r"calls loss.backward\(\)": lambda it: it.model(torch.ones(4)).backward(),
    "parameter 2.bias .* after_update=": lambda it: it.model[2].bias.detach().clamp_(0, 1),
    "changed ema.n_averaged": lambda it: it.ema.update_parameters(it.model),
    "AveragedModel is no part of the state": lambda it: it.forgotten.update_parameters(it.model),
    "changed own outside": lambda it: it.own.update(n=1),
    "buffer large was taken for a constant": lambda it: it.model.large.add_(1),
    "buffer cache was added, removed or resized": lambda it: setattr(it.model, "cache", torch.ones(3)),
    "buffer 0.new was added": lambda it: it.model[0].register_buffer("new", torch.zeros(1)),
}


@pytest.mark.parametrize("reason", LINES)
def test_a_leftover_line_is_refused_with_its_remedy(reason):
    with pytest.raises(ConfigError, match=reason) as refused:
        run_with(LINES[reason])
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize("line", CLIPPING)
def test_clipping_is_refused_under_fsdp_where_it_would_have_no_effect(mesh, line):
    with pytest.raises(ConfigError, match="by max_norm="):
        run_with(line, mesh)


def test_a_constant_buffer_may_be_overwritten_with_its_own_values():
    job, _ = run_with(lambda it: it.model.large.zero_())
    assert job.step == 1


@pytest.mark.parametrize("first", [None, 0, 4, 70_000])
@pytest.mark.parametrize("every", [1, 5])
def test_a_cache_may_grow_but_not_in_every_step(first, every, capfd):
    def grow(step):
        if step.number % every == 0:
            model.table = torch.arange((first or 0) + step.number + 1).cos()

    model = network()
    model.register_buffer("table", None if first is None else torch.arange(first).cos(), persistent=False)
    with pytest.raises(ConfigError, match="table was added") if every == 1 else nullcontext():
        train(model, two_optimizers(model), 11, grow)
        assert torch.equal(model.table, torch.arange((first or 0) + 11).cos())
    assert capfd.readouterr().err.count("buffer table has grown") == 1


def test_harmless_lines_and_the_remedies_for_buffers_pass(mesh):
    def lines(it):
        nn.utils.get_total_norm([param.grad for param in it.model.parameters()])
        it.optimizer.zero_grad()
        it.model.state_dict()
        it.model.large.add_(1)
        it.model.cache = torch.zeros(3)

    job, _ = run_with(lines, mesh, buffers={"lar*": "sum", "cache": "local"})
    assert job.trainee.model.large.unique().tolist() == [1]


@pytest.mark.parametrize("unwrapped", [False, True])
def test_ddp_is_refused(mesh, unwrapped):
    model = DistributedDataParallel(network())
    with pytest.raises(ConfigError, match="DistributedDataParallel"):
        train(model.module if unwrapped else model, two_optimizers(model))


LOSSES = {
    "a second loss": lambda model, step, loss: [step.backward(loss()) for _ in range(2)],
    "trained a dummy batch": lambda model, step, loss: step.record(4 * loss()),
    "remove zero_grad": lambda model, step, loss: (model.zero_grad(set_to_none=False), step.backward(loss())),
    "1.floor began with": lambda model, step, loss: (step.backward(loss()), model[1].floor.zero_()),
}


@pytest.mark.parametrize("reason", LOSSES)
def test_a_microbatch_that_would_count_wrongly_is_refused(reason):
    model = network(Centred())
    with pytest.raises(ConfigError, match=reason):
        for step in Trainer(model, two_optimizers(model), data=loader(8), epochs=1, accumulation=3).steps():
            for x, y in step:
                LOSSES[reason](model, step, partial(loss_of, model, x, y))


def test_gradients_that_are_views_of_one_tensor_accumulate_and_are_still_watched():
    def train_on_vector(line):
        model = network()
        began = nn.utils.parameters_to_vector(model.parameters()).detach()
        job = Trainer(model, torch.optim.SGD(model.parameters(), 0.25), loader(8), accumulation=3)
        for step in job.steps(until=1):
            for _ in step:
                step.backward(nn.utils.parameters_to_vector(model.parameters()).square().sum())
            line(model)
        return nn.utils.parameters_to_vector(model.parameters()), began / 2

    torch.testing.assert_close(*train_on_vector(lambda model: None))
    with pytest.raises(ConfigError, match=r"the gradient of 2\.bias was changed"):
        train_on_vector(lambda model: model[2].bias.grad.mul_(2))


def test_samples_do_not_count_as_trained_without_a_backward_pass():
    model = network()
    with pytest.raises(ConfigError, match="trained 1 of its 2 microbatches"):
        for step in Trainer(model, two_optimizers(model), data=loader(), accumulation=2).steps(until=1):
            step.backward(loss_of(model, *next(iter(step))))


def test_a_loop_over_a_source_that_runs_backward_itself_is_refused():
    model = network()
    with pytest.raises(ConfigError, match=r"write step\.backward\(loss\)"):
        for step in Trainer(model, two_optimizers(model), Samples()).steps(until=1):
            model(torch.randn(len(step.samples), 4)).sum().backward()


@pytest.mark.parametrize(
    ("optimizer", "settings", "reason"),
    [
        (lambda model: two_optimizers(network()), {}, "not in the model"),
        (lambda model: None, {}, "the optimizer is a NoneType"),
        (two_optimizers, {"lr": 0.1}, "lr is 0.1: it must be a function"),
        (two_optimizers, {"lr": lambda step: 0.1}, "return a list of 2"),
        (two_optimizers, {"scheduler": lambda step: 0.1}, "goes in lr="),
        (two_optimizers, {"state": {"best": 1.0}}, "state 'best' is a float"),
        (two_optimizers, {"buffers": {"*": "max"}}, "one of mean, sum"),
        (two_optimizers, {"config": {"min_replica": 1}}, "did you mean 'min_replicas'"),
        (two_optimizers, {"config": {"checksum_every": 1}}, "no setting 'checksum_every'.*'compare_every'"),
        (two_optimizers, {"until": None}, "the job has no end"),
    ],
)
def test_bad_arguments_are_named(optimizer, settings, reason):
    model = network()
    with pytest.raises(ConfigError, match=reason):
        train(model, optimizer(model), **settings)


@pytest.mark.parametrize(
    "given",
    [
        {"max_norm": -1},
        {"epochs": 0},
        {"accumulation": 0},
        {"config": {"lease": 1}},
        {"buffers": {"*": "max"}},
    ],
    ids=str,
)
def test_a_refused_argument_is_marked_as_one_that_no_restart_would_mend(given):
    model = network()
    with pytest.raises(ConfigError) as refused:
        Trainer(model, two_optimizers(model), loader(8), **given)
    assert refused.value.is_final


@pytest.mark.slow
def test_a_model_that_does_not_fit_its_mesh_costs_no_restart(tmp_path):
    (tmp_path / "train.py").write_text(
        "import fthsdp, torch\n"
        "model = torch.nn.Linear(1, 1)\n"
        "data = torch.utils.data.DataLoader(torch.ones(4, 1))\n"
        "fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), data, mesh=fthsdp.replica_mesh(pp=2))\n"
    )
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "1", "--ranks", "2", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert "2 stages along 'pp' have a parameter weight" in done.stderr
    assert done.returncode == 1 and "restart 1" not in done.stderr


@pytest.mark.slow
def test_a_refusal_of_the_constructor_costs_no_restart_and_is_not_repeated_for_each_replica(tmp_path):
    code = "import fthsdp, torch; fthsdp.Trainer(torch.nn.Linear(1, 1), None, [1], max_norm=-1)"
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--", "-c", code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    *lines, last = done.stderr.splitlines()
    assert done.returncode == 1 and "restart 1" not in done.stderr and "Traceback" not in done.stderr
    assert sum("max_norm is -1" in line for line in lines) == 1 and "max_norm is -1" in last


def offload_in_a_pause(move):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    job = Trainer(model, optimizer, loader())
    for step in job.steps(until=3):
        if step.number == 2:
            with job.pause():
                for state in optimizer.state.values():
                    for key in state:
                        move(state, key)
        for x, y in step:
            step.backward(loss_of(model, x, y))
    return model.state_dict()


def test_optimizer_state_that_comes_back_in_other_tensors_is_refused_with_a_remedy_that_works():
    with pytest.raises(ConfigError, match=r"replaced tensors .*value.data = value.data.to.*offload=True"):
        offload_in_a_pause(lambda state, key: state.update({key: state[key].clone()}))
    in_place = offload_in_a_pause(lambda state, key: setattr(state[key], "data", state[key].data.clone()))
    torch.testing.assert_close(in_place, offload_in_a_pause(lambda state, key: None), rtol=0, atol=0)
