"""Runs the longest batch and one evaluation of a Hugging Face ``Trainer`` that ``--steps`` ends early.

Either may need more memory than the first steps. They run after those steps, and are not timed.
"""

import contextlib
import heapq
import sys
import time
from collections.abc import Callable, Mapping, Sized
from functools import wraps
from typing import Any

import torch

from ftruntime.observe import echo

from ..gpu.machine import Machine
from .loop_end import loop_end

SEARCH_S = 20.0  # for the longest samples of a dataset
EVALUATION_BATCHES = 100  # if the predictions pile up for compute_metrics


class _Enough(Exception):
    """Ends an evaluation early."""


class TrainerPeaks:
    """Ends a Trainer's loop after its step, once ``due`` is set.

    ran_longest:  whether the samples differ in length, and the longest of all have run
    covered:   what has run besides the steps
    missed:    what has not
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.due = self.ran_longest = False
        self.covered: list[str] = []
        self.missed = ["a later evaluation", "a later save"]

    def adapt(self) -> None:
        """Give each Trainer a callback when its loop begins."""
        module: Any = sys.modules["transformers.trainer"]
        loop = module.Trainer._inner_training_loop

        @wraps(loop)
        def watched(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            callback = module.TrainerCallback()
            callback.on_step_end = lambda *_, **given: self._end(trainer, callback, given["train_dataloader"])
            # Under fthsdp's adapter, a backward pass must belong to a step of the job.
            if not any(kind.__module__.startswith("fthsdp.") for kind in type(trainer).__mro__):
                trainer.add_callback(callback)
            loop_end.is_managed = True
            try:
                return loop(trainer, *args, **kwargs)
            finally:
                loop_end.is_managed = False
                trainer.remove_callback(callback)

        module.Trainer._inner_training_loop = watched

    def _end(self, trainer: Any, callback: Any, loader: Any) -> None:
        if not self.due:
            return
        self.covered, self.missed = [], ["a later save"]
        metrics = trainer.compute_metrics
        self._try("the longest batch", lambda: self._train(trainer, loader))
        if trainer.args.do_eval and trainer.eval_dataset is not None:
            self._try("an evaluation", lambda: self._evaluate(trainer, callback))
        else:
            self.missed.insert(0, "a later evaluation")
        trainer.compute_metrics = metrics
        loop_end.last_step = trainer.state.max_steps
        loop_end.left()
        trainer.control.should_training_stop = True
        trainer.args.eval_strategy = type(trainer.args.eval_strategy)("no")  # it has just had one

    def _try(self, what: str, run: Callable[[], str]) -> None:
        try:
            self.covered.append(what + run())
        except torch.OutOfMemoryError:
            echo(f"dry run: {what} runs out of memory")
            raise
        except Exception as error:  # The program has not made this call, so it is not to blame.
            self._machine.substitute(what, f"not tested: {type(error).__name__}: {error}")
            self.missed.insert(0, what)

    def _train(self, trainer: Any, loader: Any) -> str:
        rows, differ, among = _longest(loader.dataset, trainer._train_batch_size)
        if differ or trainer.args.world_size > 1:  # All ranks must make the same collective calls.
            for _ in range(min(2, trainer.args.gradient_accumulation_steps)):  # The second has gradients.
                batches, items = trainer.get_batch_samples(
                    iter([loader.collate_fn(rows)]), 1, trainer.args.device
                )
                trainer.training_step(trainer.model_wrapped, batches[0], items)
            trainer.model.zero_grad()
        self.ran_longest = differ and not among
        return among

    def _evaluate(self, trainer: Any, callback: Any) -> str:
        echo("dry run: running one evaluation")
        gathers = trainer.compute_metrics is not None
        loaders = []

        def count(*_: Any, eval_dataloader: Any, **others: Any) -> None:
            loaders.append(eval_dataloader)
            if len(loaders) > (EVALUATION_BATCHES if gathers else 1):
                raise _Enough

        callback.on_prediction_step = count
        if gathers:  # The program's metrics would spend the host's memory on placeholders.
            trainer.compute_metrics = lambda *args, **kwargs: {}
        with contextlib.suppress(_Enough):
            trainer.evaluate()
            return ""
        if gathers:
            self.missed.insert(0, "the rest of the evaluation, whose predictions may fill the GPU")
            return f" of {EVALUATION_BATCHES} batches"
        rows, _, among = _longest(loaders[-1].dataset, trainer.args.eval_batch_size)
        trainer.prediction_step(trainer.model, loaders[-1].collate_fn(rows), True)
        return among


def _longest(dataset: Any, count: int) -> tuple[list[Any], bool, str]:
    """Return the ``count`` longest samples, whether lengths differ, and a remark if not all were read."""
    if isinstance(dataset, torch.utils.data.IterableDataset):
        raise TypeError("an IterableDataset cannot be searched for its longest samples")
    echo(f"dry run: looking for the longest of {len(dataset):,} samples")
    end_s = time.monotonic() + SEARCH_S
    lengths: list[int] = []
    while len(lengths) < len(dataset) and (time.monotonic() < end_s or len(lengths) < count):
        lengths.append(_length(dataset[len(lengths)]))
    rows = [dataset[index] for index in heapq.nlargest(count, range(len(lengths)), key=lengths.__getitem__)]
    among = f" of the first {len(lengths):,} samples" if len(lengths) < len(dataset) else ""
    return rows, min(lengths) < max(lengths), among


def _length(sample: Any) -> int:
    """Return a sample's tokens or, if the collator tokenizes it, its characters or elements."""
    if isinstance(sample, Mapping):
        tokens = [value for key, value in sample.items() if key.endswith(("_ids", "labels"))]
        return sum(map(_length, tokens if "input_ids" in sample else sample.values()))
    if hasattr(sample, "shape"):
        return torch.Size(sample.shape).numel()
    if isinstance(sample, list | tuple) and sample and not isinstance(sample[0], int | float):
        return sum(map(_length, sample))
    return len(sample) if isinstance(sample, Sized) else 1
