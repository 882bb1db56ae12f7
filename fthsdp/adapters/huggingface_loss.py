"""Weights each microbatch's loss so that updates match those of an unmodified (stock) transformers Trainer.

In a stock run a process adds up the losses of its microbatches, and processes are averaged. The loss function
receives the number of labels in the whole step. For most losses a replica extrapolates that number from the
current microbatch, and the job's weighted mean corrects the error:

    the loss                          the number that it gets  microbatch's weight
    --------------------------------  -----------------------  ---------------------
    does not get or use the number    any                      1
    is a sum divided by the number    extrapolated             its label count
    has terms of both kinds           the true one             the step's mean count

No one weight corrects both kinds of terms, such as Mixtral's cross-entropy and its balancing loss. So for the
true number each replica reads the whole step's batch. With a stream only a single replica can, and several
treat the loss as in the second row (``SteadyCount``).
"""

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from enum import IntEnum
from itertools import count, islice
from typing import Any, Final
from unittest.mock import patch

import torch

from ftruntime.train import ConfigError, Step, job_size

from ._auxiliary_loss import SteadyCount

COUNTLESS: Final = 2**50  # so many labels that a sum vanishes when it is divided by them
NOISE: Final = 0.01  # two passes of one loss differ by less than this share


class Kind(IntEnum):
    """Says whether a loss ignores the step's label count, is divided by it, or has terms of both kinds. If
    ranks detect different kinds, the highest value is used."""

    UNKNOWN = 0
    IGNORES = 1
    DIVIDES = 2
    MIXED = 3


def _kind_of(whole: float, rest: float) -> Kind:
    """Return how a loss depends on the step's label count, judging by two values of that loss.

    ``whole`` is the loss for a count of 1. ``rest`` is the loss for a huge count, at which any term that is
    divided by the count vanishes.
    """
    if abs(whole - rest) < abs(whole) * NOISE:
        return Kind.IGNORES
    return Kind.MIXED if abs(rest) > abs(whole) * 1e-9 else Kind.DIVIDES


class Losses:
    """Runs ``trainer.training_step`` on microbatches, and weights their losses as plain transformers would.
    It calls ``announce`` with a message wherever the result may differ."""

    def __init__(self, trainer: Any, announce: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._announce = announce
        self._processes = job_size().data_ranks
        self._kind = Kind.UNKNOWN
        self._counts = True  # whether the trainer has counted the labels of the last microbatch
        self._step_labels: float | None = None  # of all replicas, if the loss needs their true number
        self._rounds = 1
        self._steady = SteadyCount("labels", "a dataset with a length")

    @contextmanager
    def as_whole_job(self) -> Iterator[None]:
        """Within the block, make transformers' world size cover all replicas, since it scales by that."""
        with (
            patch.object(type(self._trainer.accelerator), "num_processes", self._processes),
            patch.object(type(self._trainer.args), "world_size", self._processes),
        ):
            yield

    def examine(self, step: Step) -> None:
        """Find out how the loss depends on the step's number of labels, by running one microbatch forward
        with two different numbers. Does nothing once the answer is known."""
        for index in count():
            if self._kind != Kind.UNKNOWN or not self._counts:
                return
            inputs = next(islice(step, index, None), None)
            if inputs is None or (labels := self._counted(inputs)[1]) is None:
                return
            # Taking the microbatch again seeds it again, so that both passes have the same dropout.
            whole, rest = (self._value(next(islice(step, index, None)), number) for number in (1, COUNTLESS))
            kind = _kind_of(whole, rest) if labels else Kind.UNKNOWN  # without labels, try the next
            own = torch.tensor([kind], device=self._trainer.args.device)
            self._kind = Kind(int(self._trainer.accelerator.gather(own).max()))
            self._announce_kind()

    def _announce_kind(self) -> None:
        args = self._trainer.args
        if self._kind != Kind.UNKNOWN and args.average_tokens_across_devices and job_size().replicas > 1:
            stock = "multiplies this kind of loss by the number of all"
            if self._kind == Kind.DIVIDES:
                stock = "weighs each batch by its share of the labels that all evaluate at once"
            self._announce(f"eval_loss is that of one replica's processes; stock {stock}")
        if self._kind >= Kind.DIVIDES and self._processes > 1 and not args.average_tokens_across_devices:
            self._announce("all labels of a step weigh alike, although average_tokens_across_devices is off")

    def _value(self, inputs: Any, number: int) -> float:
        """Return a microbatch's loss, given that the step has ``number`` labels. No backward pass runs."""
        inputs, labels = self._counted(inputs)
        told = labels * 0 + number  # of the type and on the device that the trainer counts in
        losses: list[torch.Tensor] = []
        self._run(copy.copy(inputs), told, 1, lambda loss: losses.append(loss.detach()))
        return float(sum(losses))

    def foresee(self, step: Step, rounds: int) -> None:
        """Count the labels of all microbatches first, as the stock loop does. The ranks then need not wait
        for each other, whatever hooks and kernels the model has. An override may do more than count.

        ``rounds`` is the number of microbatches that each process would accumulate without fthsdp.
        """
        self._rounds = rounds
        self._step_labels = self._count_all(step) if self._kind == Kind.MIXED else None
        counters = (
            getattr(self._trainer, name, None) for name in ("get_batch_samples", "_get_num_items_in_batch")
        )
        if all(getattr(counter, "__module__", "") == "transformers.trainer" for counter in counters):
            step._foresee(lambda inputs: float(self._weight(self._counted(inputs, torch.device("cpu"))[1])))

    def _count_all(self, step: Step) -> float | None:
        """Return the number of labels in the microbatches of all replicas, or None if it is unknown."""
        trainer = self._trainer
        if (microbatches := step._of_all_replicas()) is None:
            return None
        counts = (self._counted(inputs, torch.device("cpu"))[1] for inputs in microbatches)
        own = torch.tensor([float(sum(count for count in counts if count is not None))], device="cpu")
        return float(trainer.accelerator.gather(own.to(trainer.args.device)).sum())

    def _weight(self, labels: Any) -> Any:
        if labels is None or self._kind == Kind.IGNORES:
            return 1
        if (total := self._step_labels) is None:
            return labels
        # After skipped samples or a change of size, the counted batch may be one next to the step's own.
        fits = torch.as_tensor(labels) <= total  # an override may count in Python
        return torch.where(fits, total / (self._rounds * self._processes), labels)

    def train(self, step: Step, inputs: Any) -> None:
        """Run forward and backward on one microbatch."""
        inputs, labels = self._counted(inputs)
        weight, rounds = self._weight(labels), self._rounds
        if labels is not None:
            if self._step_labels is not None:
                labels = weight
            elif self._kind == Kind.MIXED and step.batch_samples:
                self._steady.check(step, float(labels))
            processes = self._processes if self._trainer.args.average_tokens_across_devices else 1
            # At least 1, without reading a GPU's tensor. A microbatch without labels has the weight 0.
            labels = (labels + (labels == 0)) * rounds * processes
        passes = 0

        def backward(loss: torch.Tensor) -> None:
            nonlocal passes
            passes += 1
            if passes > 1:
                raise ConfigError("training_step calls backward twice: add the losses, and call it once")
            step.backward(loss.float() * rounds, weight)  # the job averages what stock adds up

        self._run(inputs, labels, rounds, backward)
        if not passes:
            raise ConfigError("training_step does not call self.accelerator.backward(loss): call it")

    def _counted(self, inputs: Any, device: torch.device | None = None) -> tuple[Any, Any]:
        """Return (microbatch, label count). The count is None if the trainer does not count labels."""
        trainer = self._trainer
        with patch.object(trainer.args, "average_tokens_across_devices", False):
            (inputs,), labels = trainer.get_batch_samples(iter([inputs]), 1, device or trainer.args.device)
        self._counts = labels is not None
        return inputs, labels

    def _run(self, inputs: Any, labels: Any, rounds: int, backward: Callable[[torch.Tensor], None]) -> None:
        trainer = self._trainer
        trainer.current_gradient_accumulation_steps = rounds
        # Without a number of labels, a loss can only scale what it has gathered in its replica.
        scaled = nullcontext() if labels is None else self.as_whole_job()
        with scaled, patch.object(trainer.accelerator, "backward", backward):
            trainer.training_step(trainer.model_wrapped, inputs, labels)
