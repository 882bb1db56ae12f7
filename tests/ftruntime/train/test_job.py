"""A ``Job`` trains from submitted gradients what a plain loop trains, and refuses a wrong use in one line."""

import ast
import inspect
import sys
from pathlib import Path

import pytest
import torch

import fthsdp
from fthsdp import ConfigError, Job
from fthsdp.adapters import versions
from fthsdp.adapters.options import with_options

from .scripts import loader, loss_of, network, train


def new_job(**options):
    """Return a job whose optimizer has copies of the model's parameters, and the model."""
    model = network()
    masters = {name: param.detach().clone() for name, param in model.named_parameters()}
    optimizer = torch.optim.AdamW(masters.values(), lr=0.01)

    def apply(update):
        optimizer.step()
        model.load_state_dict(masters)

    return Job(masters, optimizer, loader(), **({"apply": apply} | options)), model


def gradients_of(model, step):
    """Return the gradients of the step's mean loss."""
    model.zero_grad()
    for x, y in step:
        loss = loss_of(model, x, y)
        (loss / len(step)).backward()
        step.record(loss.detach() * len(x))
    return {name: param.grad for name, param in model.named_parameters()}


def test_submitted_gradients_give_the_updates_of_a_trainer():
    settings = {"accumulation": 2, "max_norm": 0.5, "lr": lambda step: 0.01 * (step + 1)}
    job, model = new_job(**settings)
    for step in job.steps(until=3):
        for name, gradient in reversed(gradients_of(model, step).items()):
            step.submit({name: gradient}, scale=step.weight)
    plain = network()
    trainer, _ = train(plain, torch.optim.AdamW(plain.parameters()), **settings)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert job.last_update == pytest.approx(trainer.last_update)
    assert job.in_main_replica


def test_a_pause_undoes_eval_of_the_scripts_model():
    dropout = torch.nn.Dropout()
    job, model = new_job(model=dropout)
    for step in job.steps(until=1):
        with job.pause():
            dropout.eval()
        assert dropout.training
        step.submit(gradients_of(model, step), scale=step.weight)


def test_a_duplicate_is_left_out_of_the_norm():
    job, model = new_job(duplicates=["0.weight", "0.bias", "2.weight"])
    for step in job.steps(until=1):
        gradients = gradients_of(model, step)
        step.submit(gradients, scale=step.weight)
    assert job.last_update.grad_norm == pytest.approx(float(gradients["2.bias"].norm()))


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda job, step, grads: None, "no gradient for 4 shards, such as 0.bias"),
        (lambda job, step, grads: [step.submit(grads) for _ in "12"], "0.weight was submitted before"),
        (lambda job, step, grads: step.submit({"other": None}), "other is not in the job"),
        (lambda job, step, grads: step.submit({"0.bias": torch.ones(1)}), r"has shape \[1\]: .* \[8\]"),
        (lambda job, step, grads: step.backward(torch.ones(()), 1), "step.backward is for a Trainer"),
        (lambda job, step, grads: job.trainee.optimizer.step(), r"calls optimizer.step\(\)"),
        (lambda job, step, grads: job.trainee.params[0].add_(1), "changed parameter rank0.2.bias"),
    ],
)
def test_a_mistake_in_the_body_is_refused(mistake, message):
    job, model = new_job()
    with pytest.raises(ConfigError, match=message):
        for step in job.steps(until=1):
            mistake(job, step, gradients_of(model, step))


@pytest.mark.parametrize(
    ("shards", "options", "message"),
    [
        ([torch.ones(1)], {}, "shards is a list"),
        ({"a": torch.ones(1).half()}, {}, "shard a is torch.float16"),
        (dict.fromkeys("ab", torch.ones(1)), {}, "shards a and b are one tensor"),
        ({"a": torch.ones(1)}, {"duplicates": ["b"]}, "duplicates has 'b'"),
        ({"a": torch.ones(1)}, {"data_rank": 3}, r"data_rank=\[3\]"),
        ({"a": torch.ones(1)}, {"apply": None}, "neither an optimizer nor apply="),
        ({"a": torch.ones(1)}, {"batch": "elastic"}, "set the rate of an optimizer"),
    ],
)
def test_arguments_that_cannot_work_are_refused(shards, options, message):
    with pytest.raises(ConfigError, match=message):
        Job(shards, None, loader(), **({"apply": print} | options))


def test_a_framework_is_refused_with_the_name_that_it_lacks_and_not_by_its_number(monkeypatch):
    def adapter(line):
        with versions.needs("torchtitan"):
            exec(line, {"__name__": "fthsdp.titan", "engine": engine})

    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr(versions.metadata, "version", lambda package: "9.0")
    engine = type("Engine", (), {"__module__": "torchtitan.engine", "step": lambda self, batch: self.run()})()
    versions.check_method("torchtitan", type(engine).step, takes=["batch"], uses=["run"])
    with pytest.raises(ConfigError, match=r"^torchtitan 9.0 lacks .*'optim'"):
        adapter("engine.optim")
    with pytest.raises(AttributeError):  # the framework's own fault keeps its traceback
        adapter("engine.step(0)")
    for changed, missing in (({"takes": ["batches"]}, r"\(batches\)"), ({"uses": ["clip"]}, "lacks clip in")):
        with pytest.raises(ConfigError, match=missing):
            versions.check_method("torchtitan", type(engine).step, **changed)


# Most serve resume_from_checkpoint without a launcher. Making them public would be a lasting promise.
WITHOUT_LAUNCHER = {
    ("_log_history", "ftruntime.system.formats"),  # a resume reads the stored history
    ("huggingface", "ftruntime.train.model.replica_collectives"),  # and the ranks agree on what is still due
    ("huggingface", "ftruntime.train.state.optimizers"),  # it refuses a scheduler as the job does
    ("huggingface_checks", "ftruntime.train.membership.srun"),
    ("huggingface_epochs", "ftruntime.train.feeds._sampler_shares"),  # an epoch of a sampler split by rank
    ("huggingface_epochs", "ftruntime.train.feeds.samplers"),
    ("huggingface_resume", "ftruntime.resume.alone"),
    ("huggingface_resume", "ftruntime.checkpoints.earlier_notes"),
    ("huggingface_resume", "ftruntime.system.formats"),
    ("huggingface_resume", "ftruntime.train.checkpoints.stored_values"),
    ("huggingface_resume", "ftruntime.train.membership.restarts"),
    ("versions", "ftruntime.system.signatures"),
}


def test_adapters_import_only_public_names_and_use_no_private_ones_of_a_job():
    folder = Path(fthsdp.__file__).parent
    runtime = ast.parse(inspect.getsource(inspect.getmodule(Job)))
    private = {n.attr for n in ast.walk(runtime) if isinstance(n, ast.Attribute) and n.attr[0] == "_"}
    for file in [
        *folder.glob("adapters/*.py"),
        *(folder / f"{name}.py" for name in ("huggingface", "megatron", "titan")),
    ]:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("ftruntime"):
                if (file.stem, node.module) in WITHOUT_LAUNCHER:
                    continue
                assert node.module == "ftruntime.train", file
                assert {alias.name for alias in node.names} <= set(fthsdp.__all__), file
            if isinstance(node, ast.Attribute) and node.attr in private and "__" not in node.attr:
                owner = ast.unparse(node.value)
                assert not (owner.endswith("job") or (owner == "self" and file.stem == "megatron")), file


def test_a_users_options_add_to_the_hooks_and_state_of_an_adapter():
    calls = []
    own = {"after_update": calls.append, "state": {"a": 1}, "max_norm": 1}
    merged = with_options(own, {"after_update": lambda u: calls.append(-u), "state": {"b": 2}, "max_norm": 2})
    merged.pop("after_update")(7)
    assert (calls, merged) == ([7, -7], {"state": {"a": 1, "b": 2}, "max_norm": 2})
