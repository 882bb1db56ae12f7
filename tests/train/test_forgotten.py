"""Tensors that training changes outside the state are found in the first steps, and harmless ones are not."""

from __future__ import annotations

import copy
import re
from collections import namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.train.loop.forgotten import FOLLOWED, ForgottenState
from ftruntime.train.state.buffers import Buffers
from ftruntime.train.state.reachable import reachable_tensors, reachable_values


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(body, after=lambda it: None, state=lambda it: None, **arguments):
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    it = SimpleNamespace(
        model=model, teacher=copy.deepcopy(model).requires_grad_(False), total=torch.zeros(())
    )
    it.held = {"centre": torch.zeros(4), "queue": torch.zeros(8, 4), "inputs": torch.zeros(2, 4)}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    data = DataLoader(torch.randn(40, 4), 2)
    job = Trainer(model, optimizer, data, after_update=lambda update: after(it), state=state(it), **arguments)
    for step in job.steps(6):
        for x in step:
            step.backward(body(it, x))
    assert all(type(tensor) is torch.Tensor for tensor in (it.total, *it.held.values()))


def plain(it, x):
    return it.model(x).square().mean()


def distilled(it, x):
    return (it.model(x) - it.teacher(x.flip(1))).square().mean()


def average(it):
    for slow, fast in zip(it.teacher.parameters(), it.model.parameters(), strict=True):
        slow.data.lerp_(fast.data, 0.5)


def centred(it, x):
    return (it.model(x) - (2 * it.held["centre"]).tanh()).square().mean()


def move_centre(it):
    it.held["centre"] = 0.9 * it.held["centre"] + it.model.bias.detach()


def queued(it, x):
    out = it.model(x)
    loss = (out @ it.held["queue"].clone().T).logsumexp(1).mean()
    it.held["queue"].copy_(torch.cat([it.held["queue"][2:], out.detach()]))
    return loss


def baseline(it, x):
    loss = plain(it, x)
    it.total.lerp_(loss.detach(), 0.1)
    return loss * (loss.detach() - it.total)


@pytest.mark.parametrize(
    ("script", "name"),
    [
        ((distilled, average), r"it\.teacher\.weight"),
        ((centred, move_centre), r"it\.held\['centre'\]"),
        ((queued,), r"it\.held\['queue'\]"),
    ],
)
def test_a_tensor_on_which_training_depends_is_refused_only_if_the_job_can_resume(script, name, capfd):
    train(*script)
    assert re.search(rf"WARNING.*training changes .*{name}.*state=", capfd.readouterr().err)
    with pytest.raises(ConfigError, match=rf"^training changes {name}.*state="):
        train(*script, save_every=100)


def test_a_tensor_that_the_step_writes_before_it_uses_it_gets_a_warning(capfd):
    train(baseline)
    assert "training changes it.total" in capfd.readouterr().err


def logged(it, x):
    loss = plain(it, x)
    it.total = it.total + loss.detach()
    copy.deepcopy(it.total)
    return loss


def staged(it, x):
    it.held["inputs"][: len(x)].copy_(x)
    return plain(it, it.held["inputs"][: len(x)])


@pytest.mark.parametrize(
    "script",
    [
        {"body": logged},
        {"body": staged},
        {"body": distilled},
        {"body": distilled, "after": average, "state": lambda it: {"teacher": it.teacher}},
        {"body": centred, "after": move_centre, "state": lambda it: {"held": it.held}},
        {"body": distilled, "after": average, "buffers": {"it.teacher.*": "local"}},
    ],
)
def test_logs_scratch_constants_and_declared_state_train_without_a_word(script, capfd):
    train(**script)
    assert "training changes" not in capfd.readouterr().err


class SavesACopyOfTheCentre:
    def __init__(self, held, copied):
        self.held, self.copied = held, copied

    def state_dict(self):
        return {"centre": self.copied(self.held["centre"]), "length": len(self.held["queue"])}

    def load_state_dict(self, state):
        self.held["centre"] = torch.as_tensor(state["centre"]).clone()


@pytest.mark.parametrize("copied", [lambda one: one.detach().clone(), copy.deepcopy, torch.Tensor.tolist])
@pytest.mark.parametrize("after", [move_centre, lambda it: it.held["centre"].add_(1)])
def test_a_tensor_that_a_state_dict_copies_is_not_forgotten(copied, after, capfd):
    train(centred, after, lambda it: {"centre": SavesACopyOfTheCentre(it.held, copied)})
    assert "training changes" not in capfd.readouterr().err


def test_a_tensor_that_a_registered_object_leaves_out_is_refused():
    with pytest.raises(ConfigError, match=r"^training changes it\.held\['queue'\]"):
        train(
            queued, state=lambda it: {"centre": SavesACopyOfTheCentre(it.held, torch.clone)}, save_every=100
        )


@pytest.mark.parametrize("batches", [[1, 1], [0]], ids=["computed twice", "without samples"])
def test_the_batch_is_not_named_after_an_unusual_step(batches, capfd):
    model = nn.Linear(4, 4)
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(torch.randn(40, 4), 2))
    held = {"batch": torch.randn(4), "sum": torch.zeros(4)}
    forgotten = ForgottenState(job.trainee, {}, Buffers(model, {}, torch.device("cpu")))
    for number in range(FOLLOWED + 2):
        for attempt, count in enumerate(batches if number == FOLLOWED else [1]):
            with forgotten.watching(first_attempt=attempt == 0):
                for _ in range(count):
                    held["batch"] = torch.randn(4)
        held["sum"] = held["sum"] + 1
    assert "training changes held['sum'], which" in capfd.readouterr().err


def test_a_copy_of_the_model_and_sums_that_no_loss_uses_are_named_once(capfd):
    def after(it):
        it.teacher.load_state_dict(it.model.state_dict())
        it.held["centre"] += 1

    train(plain, after)
    said = capfd.readouterr().err
    assert said.count("training changes") == 1
    assert "it.teacher.weight" in said and "it.held['centre']" in said


def averaged_in_the_body(it, x):
    move_centre(it)
    it.held["inputs"] = 2 * x
    return plain(it, x)


@pytest.mark.parametrize("script", [(plain, move_centre), (averaged_in_the_body,)])
def test_an_average_that_is_a_new_tensor_in_each_step_is_named_once(script, capfd):
    train(*script)
    assert capfd.readouterr().err.count("training changes it.held['centre'], which") == 1


def test_the_search_looks_into_classes_slots_and_named_tuples():
    @dataclass(slots=True)
    class Bank:
        shared = torch.ones(2)
        own: torch.Tensor

    class Branch(Bank):
        pass

    roots = {"bank": Branch(torch.ones(2)), "pair": namedtuple("Pair", "mean count")(torch.ones(2), 1)}
    found = reachable_tensors(nn.Identity(), roots)
    assert {"Bank.shared", "bank.own", "pair[0]"} <= found.keys()


def test_the_search_leaves_a_scripts_locals_as_they_are():
    def main(rate, teacher):
        settings = locals()
        assert "teacher" in reachable_tensors(torch.nn.Identity(), {})
        return settings["rate"]

    assert main(0.1, torch.ones(1)) == 0.1


def test_a_value_that_a_hook_sets_is_named_if_a_step_reads_it(capfd):
    def anneal(update):
        model[0].p = 0.5 / (2 + update.step)
        plain.update(beta=update.step, logged=update.step)
        saved.update(gamma=update.step)

    model = nn.Sequential(nn.Dropout(), nn.Linear(4, 4))
    plain, saved = {"beta": 0.5, "logged": 0}, {"gamma": 0.5}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = Trainer(model, optimizer, DataLoader(torch.ones(8, 4), 2), after_update=anneal, state={"s": saved})
    for step in job.steps(4):
        for x in step:
            step.backward(model(x).mean() * plain["beta"] * saved["gamma"])
    (line,) = (line for line in capfd.readouterr().err.splitlines() if "a hook sets" in line)
    assert "model.0.p" in line and "plain['beta']" in line and "logged" not in line and "gamma" not in line


def test_the_searches_do_not_crawl_through_the_module_of_an_imported_function():
    library = {"__name__": "zoo", "__file__": "zoo.py", "table": torch.ones(2), "beta": 1, "other": 2}
    exec("def anneal():\n    global beta\n    beta /= 2", library)
    roots = {"hook": library["anneal"]}
    del library
    assert "table" not in reachable_tensors(nn.Identity(), roots)
    assert reachable_values(roots.items(), []) == {"beta": "1"}
