"""Tests an update that overlaps a copy of the state: the copy has the old state, and the update gives the
same bits."""

import threading

import numpy as np
import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.device.state_copy import StateCopy
from ftruntime.system.memory import Pool
from ftruntime.train.model import bucket_groups as groups_file
from ftruntime.train.state.optimizers import by_parameter

from .test_trainee import make, norm_of, plan, state_of, sums_of


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(groups_file, "PLAIN_BYTES", 16)  # one for each parameter


def save(part, into):
    OnHost().save(part, into, None)


class Own(torch.optim.SGD):
    """Of somebody who may look at all parameters at once."""


@pytest.mark.parametrize(
    ("optimizer", "more"), [(torch.optim.AdamW, {}), (Own, {}), (torch.optim.AdamW, {"offload": True})]
)
def test_a_copy_made_during_an_update_has_the_state_from_before_it(optimizer, more):
    one, other = make(optimizer, max_norm=0.5), make(optimizer, max_norm=0.5, **more)
    for step in range(3):
        sums, before = sums_of(one, step), state_of(other)
        copy = StateCopy(Pool(), other.state, other.turns(), save)
        copies = []
        begins = threading.Event()

        def free(view, copy=copy, begins=begins):
            begins.set()
            copy.free(view)

        def make_copy(copy=copy, begins=begins, copies=copies):
            begins.wait(10)  # the step is under way before anything is copied
            copies.append(copy.make())

        thread = threading.Thread(target=make_copy)
        thread.start()
        other.apply_in_turn(sums, plan(), norm_of(sums), free)
        thread.join()
        one.apply(sums, plan(), norm_of(sums))
        assert copies[0].tobytes() == before
        assert state_of(one) == state_of(other) != before


def test_optimizer_step_hooks_run_once_for_each_step():
    trainee, seen = make(), []
    trainee.optimizer.register_step_post_hook(lambda *_: seen.append(1))
    sums = sums_of(trainee)
    trainee.apply_in_turn(sums, plan(), norm_of(sums), lambda view: None)
    assert len(seen) == 1


def test_a_global_hook_or_a_wrapped_step_rules_out_stepping_by_buckets():
    optimizer = torch.optim.SGD([torch.ones(1)])
    torch.optim.lr_scheduler.ConstantLR(optimizer)
    assert by_parameter(optimizer)
    with register_optimizer_step_post_hook(lambda *unused: None):
        assert not by_parameter(optimizer)
    optimizer.step = lambda step=optimizer.step: step()
    assert not by_parameter(optimizer)


def test_each_view_is_updated_only_after_it_was_released_by_the_copy():
    trainee = make()
    views, seen = trainee.state(), []
    before = [bytes(view) for view in views]
    assert sorted(trainee.turns()) == list(range(len(views)))

    def free(view):
        assert bytes(views[view]) == before[view], "it was changed before anybody asked"
        seen.append(view)

    sums = sums_of(trainee)
    trainee.apply_in_turn(sums, plan(), norm_of(sums), free)
    assert seen == [*trainee.turns()[1:], len(views) - 1]


def test_an_update_that_waits_for_a_failing_copy_continues():
    class Full(Pool):
        def take(self, size):
            raise MemoryError

    state = [memoryview(np.zeros(8, np.uint8))]
    copy = StateCopy(Full(), lambda: state, (), save)
    with pytest.raises(MemoryError):
        copy.make()
    copy.free(0)
    copy.result()
    assert copy.over
