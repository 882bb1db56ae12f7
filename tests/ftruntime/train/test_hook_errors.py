"""After an error in an update hook, a job saves the state of a run without that error, or else none."""

import sys
from pathlib import Path

import pytest
import torch

from ftruntime.checkpoints.catalogue import RECORDED, step_in

from .alone import await_storage
from .scripts import network, train


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)


def only_logs(model, state, step, log):
    log()


def remembers_and_logs(model, state, step, log):
    state["steps"] = [*state["steps"], step]
    log()


def logs_and_counts(model, state, step, log):
    state["steps"] = [*state["steps"], step]
    log()
    state["count"] += 1


def logs_and_seldom_counts(model, state, step, log):
    log()
    state["count"] += step == 3


def logs_and_decays(model, state, step, log):
    log()
    model[0].weight.data.mul_(0.9)


def logs_and_scales_gradients(model, state, step, log):
    log()
    model[0].weight.grad.data.mul_(0.5)


def swaps_weights_once(model, state, step, log):
    sign = -1 if step == 3 else 1
    model[0].weight.data.mul_(sign)
    log()
    model[0].weight.data.mul_(sign)


@pytest.mark.parametrize(
    ("name", "hook", "failing_step", "saved"),
    [
        ("after_update", only_logs, 3, [3]),
        ("before_update", only_logs, 3, [3]),
        ("after_update", only_logs, 5, [5]),
        ("after_update", remembers_and_logs, 3, [3]),
        ("after_update", only_logs, 1, []),
        ("after_update", logs_and_counts, 3, []),
        ("after_update", logs_and_seldom_counts, 3, []),
        ("after_update", logs_and_decays, 3, []),
        ("before_update", logs_and_scales_gradients, 3, []),
        ("after_update", swaps_weights_once, 3, []),
    ],
)
def test_the_step_is_saved_only_if_the_hook_has_left_no_change_undone(name, hook, failing_step, saved):
    model, state = network(), {"steps": [], "count": 0}

    def call(update):
        def log():
            if update.step == failing_step:
                raise ConnectionError("the tracker is down")

        hook(model, state, update.step, log)

    has_state = hook in (remembers_and_logs, logs_and_counts, logs_and_seldom_counts)
    options = {name: call, "state": {"own": state} if has_state else None}
    with pytest.raises(ConnectionError, match="the tracker is down"):
        train(model, torch.optim.AdamW(model.parameters()), until=5, save_every=100, **options)
    await_storage()
    assert [step_in(seal.parent) for seal in Path().glob(f"*/*/step-*/{RECORDED}")] == saved
    if saved:
        whole = network()
        train(whole, torch.optim.AdamW(whole.parameters()), until=failing_step)
        assert model[0].weight.equal(whole[0].weight)
