"""The suite for adapters passes right ones, and names the test that each mistake fails."""

import pytest
import torch
from torch import nn

from conformance.broken import Broken
from conformance.jobs import JobConformance
from conformance.jobs.replica import Replica
from conformance.jobs.suite import train_undisturbed
from examples.own_optimizer import ShardedMomentum, build
from fthsdp import Trainer
from tests.ftruntime.train.scripts import loader, loss_of, network


class TestOwnOptimizer(JobConformance):
    @pytest.fixture
    def make(self):
        return build


class TestTrainer(JobConformance):
    @pytest.fixture
    def make(self):
        def trainer():
            model = network(nn.BatchNorm1d(8), nn.Dropout(0.1))
            job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), max_norm=1.0)
            return job, lambda step: [step.backward(loss_of(model, x, y)) for x, y in step]

        return trainer


class SubmitsAMean(ShardedMomentum):
    def body(self, step):
        submit = step.submit
        step.submit = lambda gradients: submit(gradients, scale=1 / step.weight)
        super().body(step)


class KeepsGradients(ShardedMomentum):
    def __init__(self, model):
        super().__init__(model)
        self.clear = model.zero_grad
        model.zero_grad = lambda: None

    def apply(self, update):
        super().apply(update)
        self.clear()


class AppliesItsOwnGradient(ShardedMomentum):
    def apply(self, update):
        self.master.grad = nn.utils.parameters_to_vector(p.grad for p in self.model.parameters()).float()
        super().apply(update)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "test"),
    [
        ({"framework": SubmitsAMean}, "test_g6_the_gradient_is_a_sum_over_the_samples"),
        ({"framework": KeepsGradients}, "test_g2_an_attempt_without_an_update_leaves_no_trace"),
        ({"framework": AppliesItsOwnGradient}, "test_g7_updates_need_no_attempt"),
        ({"state": None}, "test_g7_the_state_is_all_that_a_new_replica_needs"),
        ({"refresh": None}, "test_g7_the_state_is_all_that_a_new_replica_needs"),
    ],
)
def test_a_broken_adapter_fails_the_test_of_its_mistake(options, test):
    started = []

    def start():
        started.append(Replica(lambda: build(**options)))
        return started[-1]

    arguments = [start] if "_g6_" in test else [start, train_undisturbed(start())]
    with pytest.raises(Broken):
        getattr(JobConformance(), test)(*arguments)
    for replica in started:
        replica.close()
