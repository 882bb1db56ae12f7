"""A script's functions may be annotated with names that only a type checker imports."""

from typing import TYPE_CHECKING

import torch

from ftruntime.system import plugins
from ftruntime.train.model.layout_checks import _reduction
from ftruntime.train.runs.script_settings import _needs_metric
from ftruntime.train.state.optimizers import check_step

if TYPE_CHECKING:
    from collections.abc import Callable


class Typed(torch.optim.SGD):
    def step(self, closure: Callable[[], float] | None = None):
        return super().step(closure)


def typed(output: Callable[[], float], reduction="sum"):
    return output()


def test_an_optimizer_or_scheduler_may_have_them():
    stepping = Typed([torch.zeros(1)])
    check_step(stepping)
    assert not _needs_metric(stepping)


def test_a_loss_may_have_them():
    assert _reduction(typed) == "sum"


def test_a_plugin_may_have_them():
    assert plugins.load("fthsdp.stores", f"{__name__}:typed", ("output",)) is typed
