"""Moving averages of weights are found wherever a script keeps them, and other copies are left alone."""

from types import SimpleNamespace

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

from conformance.crashtest.compare import SAME_ORDER, Comparison
from conformance.crashtest.findings import Aspect
from conformance.crashtest.history import history_of
from conformance.crashtest.probe.copies import in_script, is_readable
from conformance.crashtest.probe.tensors import summarise
from conformance.crashtest.records import Update

STEPS = 12
RESTART = 6
_random = torch.Generator().manual_seed(0)
# As with momentum, successive moves point in nearly the same direction.
_moves = torch.randn(5, 4, generator=_random) + 0.02 * torch.randn(STEPS, 5, 4, generator=_random)
WEIGHTS = torch.randn(5, 4, generator=_random) + 0.02 * _moves.cumsum(0)
RULES = {
    "exponential": lambda kept, step: kept.lerp(WEIGHTS[step], 0.1),
    "slow": lambda kept, step: kept.lerp(WEIGHTS[step], 0.0001),
    "before the update": lambda kept, step: kept.lerp(WEIGHTS[step - 1], 0.1),
    "equal": lambda kept, step: kept.lerp(WEIGHTS[step], 1 / (step + 1)),
    "every third step": lambda kept, step: kept if step % 3 else kept.lerp(WEIGHTS[step], 0.5),
}
NO_AVERAGES = {
    "previous weights": lambda kept, step: WEIGHTS[step - 1],
    "initial weights": lambda kept, step: kept,
    "a batch": lambda kept, step: torch.randn(5, 4, generator=torch.Generator().manual_seed(step)),
}


def steps_of(rule, restart=STEPS, loses=False, path="kept"):
    """The steps of a job that keeps one tensor by ``rule``, and is restarted once."""
    updates = []
    kept = WEIGHTS[0]
    for step in range(STEPS):
        kept = WEIGHTS[step] if step == 0 or (loses and step == restart) else rule(kept, step)
        update = Update(index=step % restart, step=step, lineage=str(step + 1), base=str(step))
        update.weights = {"w": summarise(WEIGHTS[step])}
        update.copies = {path if step >= restart else "kept": summarise(kept)}
        updates.append(update)
    return history_of(updates).steps


def compared(rule, **how):
    comparison = Comparison(steps_of(rule), "the baseline run", SAME_ORDER)
    return comparison.differences(steps_of(rule, **how)), len(comparison.held[Aspect.AVERAGES])


@pytest.mark.parametrize("name", RULES)
def test_average_that_begins_anew_at_a_restart_is_found(name):
    (finding,), _ = compared(RULES[name], restart=RESTART, loses=True)
    assert (finding.aspect, finding.step) == (Aspect.AVERAGES, RESTART)
    assert "the average of w (kept) differs" in finding.text


@pytest.mark.parametrize("path", ["kept", "loaded['average']"])
def test_restored_average_holds_under_any_path(path):
    assert compared(RULES["exponential"], restart=RESTART, path=path) == ([], STEPS - RESTART)


def test_average_is_not_exercised_without_a_restart():
    assert compared(RULES["exponential"]) == ([], 0)


@pytest.mark.parametrize("name", NO_AVERAGES)
def test_other_copy_may_be_lost_and_is_not_counted_as_an_average(name):
    assert compared(NO_AVERAGES[name], restart=RESTART, loses=True) == ([], 0)


def test_copies_are_found_in_containers_objects_and_modules_but_freed_memory_is_not_read():
    model = torch.nn.Linear(7, 13, bias=False)
    freed = torch.zeros(13, 7)
    freed.untyped_storage().resize_(0)
    callback = SimpleNamespace(shadow=[torch.zeros(13, 7)], swa=AveragedModel(model), freed=freed)
    trainer = SimpleNamespace(callbacks={"ema": callback})
    del callback
    tensors = [(path, one) for path, one in in_script([id(model.weight)]) if isinstance(one, torch.Tensor)]
    paths = [path for path, one in tensors if is_readable(one) and one.shape == (13, 7)]
    assert paths == [f"trainer.callbacks['ema'].{end}" for end in ("shadow[0]", "swa.module.weight")], trainer
