"""Tests an adapter that trains a framework through ``fthsdp.Job`` (docs/frameworks.md).

    class TestMine(JobConformance):
        @pytest.fixture
        def make(self):
            return build  # returns a new job, and a function of a step that is the loop's body

The tests run in one process, and compare with an undisturbed job. Under ``torchrun -m pytest``, they run at
all ranks of one replica.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any, ClassVar, Final, NamedTuple

import pytest
import torch

from conformance.broken import Misuse, hold
from conformance.suite import Conformance

from .replica import Replica, Snapshot

STEPS: Final = 4
HALF: Final = STEPS // 2


class Undisturbed(NamedTuple):
    """Holds the reference run without faults: each step's gradient buckets, and every state on the way."""

    replica: Replica
    buckets: list[list[Any]]
    states: list[Snapshot]


class JobConformance(Conformance):
    """Tests a framework adapter. Inherit from it, and provide the fixture ``make``: a function that returns a
    new job and the body of its training loop.

    ``make`` must seed the model, and the job must have no end before step 4.

    tolerance:  the allowed error from summing gradients in another order, relative to the gradient's norm
    """

    CAPABILITIES: ClassVar = {}
    tolerance: ClassVar[float] = 1e-2

    @pytest.fixture
    def start(self, make: Any) -> Iterator[Callable[[], Replica]]:
        """A function that starts the job anew, as a restarted replica does."""
        with ExitStack() as stack:
            yield lambda: stack.enter_context(closing(Replica(make)))

    @pytest.fixture
    def undisturbed(self, start: Callable[[], Replica]) -> Undisturbed:
        return train_undisturbed(start())

    def test_g4_two_replicas_train_the_same_bits(self, start: Any, undisturbed: Undisturbed) -> None:
        other = start()
        _hold_state(other, undisturbed, 0, "make() gives the same initial state each time")
        _train(other, undisturbed, 0, "equal states and samples give equal updates")

    def test_g2_an_attempt_without_an_update_leaves_no_trace(
        self, start: Any, undisturbed: Undisturbed
    ) -> None:
        """An attempt must not change the state, since a failed round is retried, perhaps on other samples."""
        other = start()
        for step in range(STEPS):
            other.attempt(step + 1)
            _hold_state(other, undisturbed, step, "the body leaves the state as it is")
            _train(other, undisturbed, step, "an attempt does not depend on earlier ones", until=step + 1)

    def test_g7_updates_need_no_attempt(self, start: Any, undisturbed: Undisturbed) -> None:
        """An update must work without a forward pass: a replica that catches up applies others' sums."""
        other = start()
        other.attempt(0)  # its warm-up
        other.install(undisturbed.states[0])
        for step in range(HALF):
            other.apply(step, undisturbed.buckets[step])
            _hold_state(other, undisturbed, step + 1, "an update follows from the state and the sums alone")
        _train(other, undisturbed, HALF, "apply= updates all that the body computes with")

    def test_g7_the_state_is_all_that_a_new_replica_needs(self, start: Any, undisturbed: Undisturbed) -> None:
        other = start()
        other.install(undisturbed.states[HALF])
        _train(other, undisturbed, HALF, "all that updates change is in the state, or rebuilt by refresh=")

    @pytest.mark.parametrize("step", [0, 1])
    def test_g15_an_earlier_state_undoes_later_steps(self, undisturbed: Undisturbed, step: int) -> None:
        undisturbed.replica.install(undisturbed.states[step])
        _train(undisturbed.replica, undisturbed, step, "a rollback leaves nothing of the later steps")

    def test_g6_the_gradient_is_a_sum_over_the_samples(self, start: Any) -> None:
        """Gradients must be summed over microbatches, not averaged, because replicas have different numbers
        of microbatches while one replica is away."""
        replica = start()
        apart = replica.gradient(replica.attempt(0)) + replica.gradient(replica.attempt(1))
        together = replica.gradient(replica.attempt(0, batches=2))
        hold(
            (together - apart).norm() <= self.tolerance * apart.norm(),
            "twice the microbatches submit the sum of the two halves' gradients",
            f"a gradient of norm {together.norm():.4g}, and a sum of norm {apart.norm():.4g}",
        )


def train_undisturbed(replica: Replica) -> Undisturbed:
    """Train ``replica`` from its initial state. Raises Misuse if that changes no tensor."""
    run = Undisturbed(replica, [], [replica.snapshot()])
    for step in range(STEPS):
        run.buckets.append(replica.attempt(step))
        replica.apply(step, run.buckets[step])
        run.states.append(replica.snapshot())
    if torch.equal(replica.gradient(replica.attempt(0)), replica.gradient(run.buckets[0])):
        raise Misuse(f"{STEPS} updates do not change the gradient of step 0: give the job a higher rate")
    return run


def _train(replica: Replica, run: Undisturbed, first: int, promised: str, until: int = STEPS) -> None:
    for step in range(first, until):
        buckets = replica.attempt(step)
        equal = torch.equal(replica.gradient(buckets), replica.gradient(run.buckets[step]))
        hold(equal, promised, f"the gradient of step {step} differs from the undisturbed job's")
        replica.apply(step, buckets)
        _hold_state(replica, run, step + 1, promised)


def _hold_state(replica: Replica, run: Undisturbed, step: int, promised: str) -> None:
    expected = run.states[step].parts
    differ = [name for name, part in replica.snapshot().parts.items() if part != expected.get(name)]
    hold(not differ, promised, f"after {step} updates, these differ from the undisturbed job's: {differ[:3]}")
