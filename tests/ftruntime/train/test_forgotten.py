"""What training carries outside the state is refused by its name. ``honest_programs.py`` has the rest."""

import copy
import re
import runpy
from collections import namedtuple
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.train.runs import resumption
from ftruntime.train.state.reachable import reachable_tensors

SCRIPT = """
import copy, itertools, math, random
import numpy as np, torch
from torch.utils.data import DataLoader
from fthsdp import Trainer

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.0))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
options = dict(save_every=100)
{before}
def hook(update):
    {hook}
job = Trainer(model, optimizer, DataLoader(torch.randn(64, 4), 2), after_update=hook, **options | remedy)
for step in job.steps(until=12):
    {body}
    for x in step:
        loss = (model(x) - x).square().mean()
        {loss}
        step.backward(loss)
"""
ANNEALER = """
class Annealer(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = 0
    def weight(self):
        return self.calls // 50
    def forward(self, loss):
        self.calls += 1
        return loss * (1 + self.weight())
annealer = Annealer()
"""
SHADOW = "shadow = {name: param.detach().clone() for name, param in model.named_parameters()}"
AVERAGE = "for name, param in model.named_parameters(): "
BEST = "if (score := model(torch.ones(4)).sum().item()) < best: best = score; torch.save(model, 'best.pt')"
# With the name that the refusal must give.
CARRIED = {
    "annealed weight": (
        "beta",
        {"before": "beta = 0.0", "body": "beta = min(1, beta + 0.05)", "loss": "loss = loss * beta"},
    ),
    "counter that acts later": (
        "calls",
        {"before": "calls = 0", "loss": "calls += 1; loss = loss * (calls > 50)"},
    ),
    "counter in a guard": (
        "calls",
        {
            "before": "calls = 0",
            "body": "calls += step.first_attempt",
            "loss": "if calls % 4 == 3: loss = 2 * loss",
        },
    ),
    "counter that ends the job": (
        "calls",
        {"before": "calls = 0", "body": "calls += 1\n    if calls > 99: job.stop()"},
    ),
    "counter for the rate": (
        "calls",
        {"before": "calls = 0; options['lr'] = lambda _: 0.1 / (1 + calls)", "body": "calls += 1"},
    ),
    "counter in a function": (
        "calls",
        {
            "before": "calls = 0\ndef weigh(loss):\n  global calls\n  calls += 1\n  return loss / calls",
            "loss": "loss = weigh(loss)",
        },
    ),
    "counter in a module": ("annealer.calls", {"before": ANNEALER, "loss": "loss = annealer(loss)"}),
    "counter that begins later": (
        "beta",
        {"before": "beta = 1.0", "body": "if step.number > 5: beta *= 0.9", "loss": "loss = loss * beta"},
    ),
    "attribute of torch's module": ("model.1.p", {"body": "model[1].p += 0.01"}),
    "list of terms": (
        "kept['beta']",
        {
            "before": "kept = {'beta': 0}",
            "body": "kept['beta'] += 1",
            "loss": "terms = [loss]; terms.append(kept['beta'] * loss); loss = sum(terms)",
        },
    ),
    "weight of a term that a lambda collects": (
        "beta",
        {
            "before": "beta, terms = 1, []\n"
            "model.register_forward_hook(lambda _, x, y: terms.append(beta * y.mean()))",
            "body": "beta += 1",
            "loss": "loss = loss + terms.pop()",
        },
    ),
    "running mean": (
        "mean",
        {
            "before": "mean = torch.ones(())",
            "loss": "mean = 0.9 * mean + 0.1 * loss.detach(); loss = loss / mean",
        },
    ),
    "array": (
        "levels",
        {"before": "levels = np.ones(3)", "loss": "levels[1] += loss.item(); loss = loss / levels.sum()"},
    ),
    "previous batch": (
        "last",
        {"before": "last = torch.zeros(2, 4)", "loss": "loss = loss + model(last).square().mean(); last = x"},
    ),
    "pool": (
        "pool",
        {"before": "pool = []", "loss": "pool.append(x); loss = loss + model(random.choice(pool)).mean()"},
    ),
    "best loss": ("best", {"before": "best = math.inf", "body": f"if step.due(every=5):\n        {BEST}"}),
    "best loss after step 0": (
        "best",
        {"before": "best = math.inf", "body": f"if step.number and step.due(every=5):\n        {BEST}"},
    ),
    "generator of torch": (
        "draws",
        {"before": "draws = torch.Generator()", "loss": "loss = loss * torch.rand((), generator=draws)"},
    ),
    "generator of NumPy": (
        "draws",
        {"before": "draws = np.random.default_rng(0)", "loss": "loss = loss * draws.random()"},
    ),
    "generator that begins later": (
        "draws",
        {"before": "draws = random.Random(0)", "loss": "if step.number > 5: loss = loss * draws.random()"},
    ),
    "second loader": (
        "more",
        {
            "before": "more = itertools.cycle(torch.randn(9, 4))",
            "loss": "loss = loss + model(next(more)).square().sum()",
        },
    ),
    "temperature from a hook": (
        "tau",
        {"before": "tau = 1.0", "hook": "global tau; tau = 0.9**update.step", "loss": "loss = loss / tau"},
    ),
    "dropout from a hook": ("model.1.p", {"hook": "model[1].p = 0.5 / update.step"}),
    "hook that acts rarely": (
        "tau",
        {
            "before": "tau = 1.0",
            "hook": "global tau; tau *= 1 if update.step % 10 else 0.5",
            "loss": "loss = loss / tau",
        },
    ),
    "patience": (
        "waited",
        {"before": "waited = 0", "hook": "global waited; waited += 1\n    if waited > 99: job.stop()"},
    ),
    "rate from a hook's counter": (
        "calls",
        {
            "before": "calls = 0",
            "hook": "global calls; calls += 1; optimizer.param_groups[0]['lr'] = 0.1 / calls",
        },
    ),
    "scheduler of each epoch": (
        "decay",
        {
            "before": "decay = torch.optim.lr_scheduler.StepLR(optimizer, 1)",
            "hook": "if update.step % 777 == 0: decay.step()",
        },
    ),
    "average in place": (
        "shadow['0.weight']",
        {"before": SHADOW, "hook": AVERAGE + "shadow[name].lerp_(param.detach(), 0.1)"},
    ),
    "average that is replaced": (
        "shadow['0.weight']",
        {"before": SHADOW, "hook": AVERAGE + "shadow[name] = shadow[name].lerp(param.detach(), 0.1)"},
    ),
    "average in the body": (
        "shadow['0.weight']",
        {"before": SHADOW, "body": AVERAGE + "shadow[name].lerp_(param.detach(), 0.1)"},
    ),
    "average from zero": (
        "total",
        {"before": "total = torch.zeros(4, 4)", "hook": "total.add_(model[0].weight.detach())"},
    ),
    "target network": (
        "target.0.weight",
        {
            "before": "target = copy.deepcopy(model)",
            "hook": "target.load_state_dict(model.state_dict())",
            "loss": "loss = loss * target(x).detach().mean()",
        },
    ),
}


def run(remedy=(), **parts):
    text = SCRIPT.format(**{"before": "", "hook": "pass", "body": "pass", "loss": "pass"} | parts)
    Path("train.py").write_text(text)
    runpy.run_path(str(Path("train.py").resolve()), {"remedy": dict(remedy)})


@pytest.mark.parametrize("case", CARRIED)
def test_a_carried_value_is_refused_by_name_and_trains_once_it_is_declared(case):
    name, parts = CARRIED[case]
    with pytest.raises(ConfigError, match=rf" {re.escape(name)}[ ,].*may_reset=") as refusal:
        run(**parts)
    assert not any(Path().rglob("step-*")), "the mended script must begin at step 0"
    run(eval(f"dict({str(refusal.value).rpartition('the Trainer ')[2]})"), **parts)
    assert any(Path().rglob("step-12-*"))


@pytest.mark.parametrize(
    "parts",
    [
        {"before": "log = []", "loss": "loss.register_hook(lambda grad: log.append(grad.norm()))"},
        {"before": "log = []; model.register_forward_hook(lambda _, x, y: log.append(y.norm().item()))"},
    ],
    ids=["gradients", "activations"],
)
def test_a_lambda_that_only_fills_a_log_is_not_refused(parts):
    run(**parts)
    assert any(Path().rglob("step-12-*"))


def test_a_caller_without_source_weakens_no_refusal():
    with pytest.raises(ConfigError, match="may_reset="):
        exec(
            "run(**parts)", {"__name__": "__main__", "run": run, "parts": CARRIED["counter for the rate"][1]}
        )


def test_a_job_of_an_earlier_release_is_only_warned(monkeypatch, capfd):
    monkeypatch.setattr(resumption, "RULES", 0)
    run(**CARRIED["annealed weight"][1])
    assert capfd.readouterr().err.count("the loop carries beta") == 1


def test_a_script_without_source_is_refused_only_if_its_loss_shows_the_value():
    def execute(**parts):
        exec(SCRIPT.format(hook="pass", **parts), {"__name__": "__main__", "remedy": {}})

    execute(before="calls = 0", body="calls += 1", loss="pass")
    with pytest.raises(ConfigError, match="carries beta"):
        execute(**CARRIED["annealed weight"][1])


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
    [((distilled, average), r"it\.teacher\.weight"), ((centred, move_centre), r"it\.held\['centre'\]")],
)
def test_a_tensor_that_a_hook_changes_is_refused_only_if_the_job_can_resume(script, name, capfd):
    train(*script)
    assert re.search(rf"WARNING.* changes .*{name}.*state=", capfd.readouterr().err)
    with pytest.raises(ConfigError, match=rf" changes .*{name}.*state="):
        train(*script, save_every=100)


@pytest.mark.parametrize(("body", "name"), [(queued, r"it\.held\['queue'\]"), (baseline, r"it\.total")])
def test_a_tensor_that_the_warm_up_has_changed_is_refused_in_any_job(body, name):
    with pytest.raises(ConfigError, match=rf"carries {name}"):
        train(body)


def staged(it, x):
    it.held["inputs"][: len(x)].copy_(x)
    return plain(it, it.held["inputs"][: len(x)])


@pytest.mark.parametrize(
    "script",
    [
        {"body": staged},
        {"body": distilled},
        {"body": distilled, "after": average, "state": lambda it: {"teacher": it.teacher}},
        {"body": centred, "after": move_centre, "state": lambda it: {"held": it.held}},
        {"body": distilled, "after": average, "buffers": {"it.teacher.*": "local"}},
        {"body": distilled, "after": average, "may_reset": ["it.teacher"]},
    ],
)
def test_scratch_constants_and_declared_state_train_without_a_word(script, capfd):
    train(**script, save_every=100)
    assert "would forget" not in capfd.readouterr().err


def test_a_value_that_a_state_dict_of_the_script_collects_is_not_forgotten():
    kept = "class Kept:\n  def state_dict(self): return {'tau': tau}\n"
    kept += "  def load_state_dict(self, state): globals().update(state)"
    parts = CARRIED["temperature from a hook"][1]
    run(**parts | {"before": f"tau = 1.0\n{kept}\noptions['state'] = dict(kept=Kept())"})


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
    assert "would forget" not in capfd.readouterr().err


def test_a_tensor_that_a_registered_object_leaves_out_is_refused():
    with pytest.raises(ConfigError, match=r"carries it\.held\['queue'\]"):
        train(
            queued, state=lambda it: {"centre": SavesACopyOfTheCentre(it.held, torch.clone)}, save_every=100
        )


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


def test_the_search_does_not_crawl_through_the_module_of_an_imported_function():
    library = {"__name__": "zoo", "__file__": "zoo.py", "table": torch.ones(2), "beta": 1, "other": 2}
    exec("def anneal():\n    global beta\n    beta /= 2", library)
    roots = {"hook": library["anneal"]}
    del library
    assert "table" not in reachable_tensors(nn.Identity(), roots)
