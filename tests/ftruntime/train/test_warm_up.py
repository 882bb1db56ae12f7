"""Before a process joins it has made a whole first step, and its state is what it was."""

import pytest
import torch

from ftruntime.protocol.errors import ConfigError
from ftruntime.train import Trainer

from .test_trainee import ENVIRONMENT, state_of


class Samples:
    """Each is told apart by its bytes."""

    batch_size = 4

    def tokens(self, stream, index):
        return bytes([stream, index])


class Joined(Exception):
    """The process joins the others now."""


def joining(monkeypatch, model, **settings):
    """A trainer of ``model`` that raises Joined when it would join."""
    for name, value in {**ENVIRONMENT, "FTHSDP_INTERFACE": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    torch.manual_seed(0)  # replicas without a folder need one
    made = Trainer(model, torch.optim.AdamW(model.parameters()), Samples(), **settings)

    def start(until):
        raise Joined

    monkeypatch.setattr(made.driver, "start", start)
    return made


@pytest.fixture
def trainer(monkeypatch):
    torch.manual_seed(3)
    return joining(monkeypatch, torch.nn.Linear(2, 3))


def test_the_body_runs_once_before_the_process_joins_and_changes_nothing(trainer):
    before, seen = state_of(trainer.trainee), []
    with pytest.raises(Joined):
        for step in trainer.steps(until=5):
            for samples in step.batches(of=2):
                seen += samples
                floats = torch.tensor([list(sample) for sample in samples], dtype=torch.float32)
                step.backward(trainer.trainee.model(floats).mean())
            assert (step.warm_up, step.number) == (True, 0)
    assert seen == [bytes([1, index]) for index in range(4)], "the first ones of this replica's own stream"
    assert state_of(trainer.trainee) == before


def test_a_failing_loop_body_is_reported_before_the_replica_joins(trainer):
    with pytest.raises(ConfigError, match="trained 0 of its 1 microbatches"):
        for step in trainer.steps(until=5):
            assert step.warm_up
