"""After an error in an update hook, a job saves the state of a run without that error, or else none."""

import random
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from ftruntime.checkpoints.catalogue import RECORDED, step_in

from .alone import await_storage
from .scripts import loader, loss_of, network, train


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)


FAILING, LAST = 3, 5


def only_logs(model, state, step, log):
    log()


def counts_around_its_log(model, state, step, log):
    state["steps"] = [*state["steps"], step]
    log()
    state["count"] += 1


def counts_for_the_first_time(model, state, step, log):
    state["steps"].append(step)
    log()
    state["count"] += step == FAILING


def decays_for_the_first_time(model, state, step, log):
    log()
    if step == FAILING:
        model[0].weight.data.mul_(0.9)


def averages_for_the_first_time(model, state, step, log):
    state["steps"].append(step)
    log()
    if step == FAILING:
        state["average"].lerp_(model[0].bias.detach(), 0.5)


def has_changed_one_weight(model, state, step, log):
    if step == FAILING:
        model[1].weight.data[3, 5] += 1  # between the sampled bytes
    log()


def scales_gradients(model, state, step, log):
    log()
    model[0].weight.grad.data.mul_(0.5)


def swaps_weights_once(model, state, step, log):
    sign = -1 if step == FAILING else 1
    model[0].weight.data.mul_(sign)
    log()
    model[0].weight.data.mul_(sign)


def begin():
    torch.manual_seed(0)
    model = network(torch.nn.Linear(8, 8))
    return model, torch.optim.AdamW(model.parameters()), {"steps": [], "count": 0, "average": torch.zeros(8)}


def plain_loop(name, hook):
    model, optimizer, state = begin()
    for step, (x, y) in zip(range(1, LAST + 1), loader(), strict=False):
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
        if name == "after_update":
            optimizer.step()
        hook(model, state, step, lambda: None)
        if name == "before_update":
            optimizer.step()
    return model.state_dict(), state


def job(name, hook, fails=lambda update: False):
    model, optimizer, state = begin()

    def call(update):
        def log():
            if fails(update):
                raise ConnectionError("the tracker is down")

        hook(model, state, update.step, log)

    train(model, optimizer, until=LAST, save_every=100, state={"own": state}, **{name: call})
    return model.state_dict(), state


def fail_and_resume(monkeypatch, name, hook, fails):
    """Return the steps that the failed job has saved, and the state with which the next one ends."""
    with pytest.raises(ConnectionError, match="the tracker is down"):
        job(name, hook, fails)
    await_storage()
    saved = [seal.parent for seal in Path().glob(f"*/*/step-*/{RECORDED}")]
    for checkpoint in saved:
        monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(checkpoint))
    return list(map(step_in, saved)), job(name, hook)


@pytest.mark.parametrize(
    ("name", "hook", "failing", "saved"),
    [
        ("after_update", only_logs, FAILING, [FAILING]),
        ("before_update", only_logs, FAILING, [FAILING]),
        ("after_update", only_logs, 1, [1]),
        ("after_update", only_logs, LAST, [LAST]),
        ("after_update", counts_around_its_log, FAILING, [FAILING]),
        ("before_update", counts_around_its_log, FAILING, [FAILING]),
        ("after_update", counts_for_the_first_time, FAILING, [FAILING]),
        ("after_update", decays_for_the_first_time, FAILING, []),
        ("after_update", averages_for_the_first_time, FAILING, []),
        ("after_update", has_changed_one_weight, FAILING, []),
        ("before_update", scales_gradients, FAILING, []),
        ("after_update", swaps_weights_once, FAILING, []),
    ],
)
def test_a_job_whose_tracker_has_failed_ends_as_the_plain_loop(monkeypatch, name, hook, failing, saved):
    found, end = fail_and_resume(monkeypatch, name, hook, lambda u: u.is_main and u.step == failing)
    torch.testing.assert_close(end, plain_loop(name, hook))
    assert found == saved


@pytest.mark.parametrize(("failures", "saved"), [(2, [FAILING]), (3, [])])
def test_a_hook_that_fails_at_any_rank_is_saved_only_if_a_call_returns(monkeypatch, failures, saved):
    left = iter(range(failures, 0, -1))
    hook = counts_for_the_first_time
    found, end = fail_and_resume(
        monkeypatch, "after_update", hook, lambda u: u.step == FAILING and next(left, 0)
    )
    torch.testing.assert_close(end, plain_loop("after_update", hook))
    assert found == saved


def test_a_repeated_hook_draws_the_same_numbers(monkeypatch):
    def hook(model, state, step, log):
        state["steps"].append(random.random() + torch.rand(()).item())
        log()

    calm = job("after_update", hook)
    monkeypatch.chdir(Path("other").mkdir() or "other")
    found, end = fail_and_resume(monkeypatch, "after_update", hook, lambda u: u.is_main and u.step == FAILING)
    assert (found, end[1]["steps"]) == ([FAILING], calm[1]["steps"])


TWO_RANKS = """
import os, sys, torch, torch.distributed as dist, fthsdp

def hook(update):
    total = torch.ones(())
    if sys.argv[1] == "before":
        dist.all_reduce(total)
    if job.is_main and update.step == 3 and os.environ["FTHSDP_LIFE"] == "0":
        raise ConnectionError("the tracker is down")
    if sys.argv[1] == "after":
        dist.all_reduce(total)
    state["total"] += total.item()

fthsdp.replica_mesh()
torch.manual_seed(0)
model, state = torch.nn.Linear(4, 1), {"total": 0.0}
loader = torch.utils.data.DataLoader(torch.randn(64, 4), 2)
optimizer = torch.optim.SGD(model.parameters())
job = fthsdp.Trainer(model, optimizer, loader, state={"own": state}, after_update=hook)
for step in job.steps(until=5):
    for x in step:
        step.backward(model(x).square().mean())
assert state["total"] == 2 * 5
"""


@pytest.mark.slow
@pytest.mark.forks
@pytest.mark.parametrize("collective", ["before", "after"])
def test_a_hook_is_repeated_only_if_it_has_begun_no_collective(collective):
    Path("train.py").write_text(TWO_RANKS)
    command = [sys.executable, *"-m fthsdp launch --ranks 2 --rest 0 -- train.py".split(), collective]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert ran.returncode == 0 and "the tracker is down" in ran.stderr, ran.stderr
    assert ("the loop ends after step 3" in ran.stderr) == (collective == "after"), ran.stderr
    assert ("rolls back" in ran.stderr) == (collective == "before"), ran.stderr
