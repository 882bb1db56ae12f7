"""What the body of a training loop gets: the microbatches of one step, and the backward pass on them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.feeds import Batch
from ftruntime.train.state.buffers import Buffers
from ftruntime.train.state.totals import Tally

MEAN = 1  # at::Reduction::Mean


class Step:
    """One attempt at step ``number`` (from 0). Iterating gives this rank's microbatches, on its device.

    warm_up:        its gradients are thrown away
    epoch:          of its first sample
    batch_samples:  samples in the present microbatch; 0: a filler that keeps the replica's ranks in step
    samples:        of a ``source``: this rank's samples, as bytes
    """

    def __init__(
        self, number: int, samples: list[bytes], last: Callable[[bool], object], warm_up: bool = False
    ) -> None:
        self.number = number
        self._samples = samples
        self._set_last = last
        self.warm_up = warm_up
        self.epoch = 0
        self.batch_samples = len(samples)
        self._filler = False  # whether ``samples`` are
        self.first_attempt = self.main_replica = not warm_up

    @property
    def samples(self) -> list[bytes]:
        return self._samples

    def batches(self, of: int) -> Iterator[list[bytes]]:
        """``samples``, ``of`` at a time. Replicas begin to sum gradients during the last backward pass."""
        for start in range(0, len(self.samples), of):
            batch = self.samples[start : start + of]
            self._set_last(start + of >= len(self.samples))
            self.batch_samples = 0 if self._filler else len(batch)
            yield batch

    def __iter__(self) -> Iterator[Any]:
        yield self.samples

    def due(self, every: int, all_replicas: bool = False) -> bool:
        """Whether to evaluate or save now: true in every ``every``-th step, at all ranks of one replica.

        It is false in a warm-up, and when this process runs the body again for the same step.
        """
        if every < 1:
            raise ConfigError(f"step.due(every={every}): it must be at least 1")
        return self.number % every == 0 and self.first_attempt and (all_replicas or self.main_replica)

    def backward(self, loss: Tensor, weight: Tensor | float | None = None) -> None:
        """The backward pass of ``loss``, a mean over ``weight`` items; by default, over the samples.

        The update follows the weighted mean of all losses in all replicas. Do not divide by the number of
        microbatches.
        """
        raise ConfigError("step.backward needs data=: give the Trainer its source under that name")

    def record(self, loss_sum: Tensor | float, weight: Tensor | float | None = None) -> None:
        """For code that runs the backward pass itself, on a sum over ``weight`` items: report both."""
        raise ConfigError("step.record needs data=: give the Trainer its source under that name")

    def gradient_arrived(self) -> None:
        """Called by the runtime in a backward pass."""

    def finish(self) -> Tally | None:
        """Called by the runtime after the body. Raises ConfigError if the body has left something out."""
        return None


class WeightedStep(Step):
    """A step of a Trainer with ``data=``. ``seed`` is called with the index of each microbatch.

    accumulation:  a mean that is divided by this number is refused; 1: none is
    """

    def __init__(
        self,
        number: int,
        batches: Sequence[Batch],
        last: Callable[[bool], object],
        warm_up: bool,
        device: torch.device,
        seed: Callable[[int], None],
        buffers: Buffers,
        accumulation: int = 1,
    ) -> None:
        super().__init__(number, [], last, warm_up)
        self._batches = batches
        self._device = device
        self._seed = seed
        self.epoch = batches[0].epoch
        self._tally = Tally(sum(b.samples for b in batches), sum(len(b.damaged) for b in batches))
        self._taken = self._reported = 0  # microbatches
        self._in_backward = self._unreported = self._split = False
        self._buffers = buffers
        self._accumulation = accumulation
        self._before_filler: list[Tensor] | None = None
        self._report(0)

    @property
    def samples(self) -> list[bytes]:
        content = self._batches[0].content
        if len(self._batches) > 1 or not isinstance(content, list) or not isinstance(content[0], bytes):
            raise ConfigError("step.samples is for a source of bytes: write `for batch in step:`")
        if not self._taken:
            self._taken = 1
            self.batch_samples = self._batches[0].samples
            self._split = True
            self._filler = not self.batch_samples
        return content

    @property
    def weight(self) -> Tensor | float:
        """Of the losses that this rank has reported so far."""
        return self._tally.weight

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        for index, batch in enumerate(self._batches):
            self._taken = index + 1
            self.batch_samples = batch.samples
            self._set_last(self._taken == len(self._batches))
            self._seed(index)
            yield batch.content if self._device.type == "cpu" else tree_map(self._moved, batch.content)

    def _moved(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            return value.to(self._device, non_blocking=True)
        return value.to(self._device) if hasattr(value, "to") else value

    def backward(self, loss: Tensor, weight: Tensor | float | None = None) -> None:
        """See ``Step.backward``."""
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            given = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            raise ConfigError(f"step.backward got {given}: give it the mean loss, a tensor of one element")
        if self._accumulation > 1 and _is_mean_divided_by(loss.grad_fn, self._accumulation):
            raise ConfigError(
                f"the loss is divided by {self._accumulation}, the number of microbatches: remove that, "
                f"step.backward averages over them; or write * {1 / self._accumulation:g} if it is meant"
            )
        covered = self._pending()[:1]  # the oldest, since a script may take microbatches ahead
        weight = self._weight(weight, covered) if all(covered or [self.batch_samples]) else 0.0
        total = loss.float() * weight
        self._in_backward = True
        torch.autograd.backward(total)
        self._in_backward = False
        self._add(total, weight)
        self._report(min(self._reported + 1, self._taken))

    def record(self, loss_sum: Tensor | float, weight: Tensor | float | None = None) -> None:
        """See ``Step.record``. It covers all microbatches that were taken since the last report."""
        covered = self._pending()
        weight = self._weight(weight, covered)
        if is_mean(getattr(loss_sum, "grad_fn", None)) and weight != 1:
            raise ConfigError("step.record got a mean: run backward on a sum, or use step.backward")
        if not all(covered or [self.batch_samples]):
            if any(covered) or loss_sum != 0:
                raise ConfigError(
                    "the loop has trained a filler: where step.batch_samples is 0, multiply the loss by 0 "
                    "and record it by itself, or use step.backward"
                )
            weight = 0.0
        self._add(loss_sum, weight)
        self._report(self._taken)
        self._unreported = False

    def _pending(self) -> list[int]:
        """The samples of each microbatch that was taken and has no loss yet."""
        if self._split:  # the script cuts a source's one batch itself
            return [self.batch_samples]
        return [batch.samples for batch in self._batches[self._reported : self._taken]]

    def _report(self, count: int) -> None:
        """``count`` microbatches are through. A filler leaves the buffers as it found them."""
        if self._before_filler is not None:
            self._buffers.revert(self._before_filler)
        self._reported = count
        filler_follows = count < len(self) and not self._batches[count].samples
        self._before_filler = self._buffers.snapshot() if filler_follows else None

    def _weight(self, weight: Tensor | float | None, covered: list[int]) -> Tensor | float:
        if weight is None and not covered:
            raise ConfigError(
                "a microbatch has a second loss, so its samples would count twice: add the losses first, or "
                "give each its weight= if they are over different items"
            )
        if isinstance(weight, Tensor):
            return _scalar(weight)
        if weight is not None and not weight >= 0:
            raise ConfigError(f"the weight is {weight}: give the number of items that the loss is taken over")
        return float(sum(covered) if weight is None else weight)

    def _add(self, total: Tensor | float, weight: Tensor | float) -> None:
        total = _scalar(total) if isinstance(total, Tensor) else total
        # A mean over no items is NaN.
        if isinstance(weight, Tensor):
            self._tally.loss = self._tally.loss + torch.where(weight == 0, 0.0, total)
        elif weight:
            self._tally.loss = self._tally.loss + total
        self._tally.weight = self._tally.weight + weight

    def gradient_arrived(self) -> None:
        self._unreported |= not self._in_backward

    def finish(self) -> Tally:
        """See ``Step.finish``."""
        if self._unreported:
            raise ConfigError(
                "the loop calls loss.backward(), which does not say how to weigh replicas: write "
                "step.backward(loss), without a GradScaler and without dividing by the number of microbatches"
            )
        if (trained := self._reported) < len(self._batches):
            raise ConfigError(
                f"step {self.number} trained {trained} of its {len(self._batches)} microbatches: write "
                "`for batch in step: step.backward(loss)`, with weight=0 to leave one out"
            )
        return self._tally


def is_mean(node: Any) -> bool:
    """Whether a node of the autograd graph is ``mean()``, or a loss function with that reduction."""
    return type(node).__name__ == "MeanBackward0" or getattr(node, "_saved_reduction", None) == MEAN


def _is_mean_divided_by(node: Any, divisor: int) -> bool:
    if type(node).__name__ != "DivBackward0" or not is_mean(node.next_functions[0][0]):
        return False
    other = node._saved_other
    return (not isinstance(other, Tensor) or other.is_cpu) and bool(other == divisor)


def _scalar(value: Tensor) -> Tensor:
    value = value.detach()
    return (value.full_tensor() if isinstance(value, DTensor) else value).float().reshape(())
