"""Divides a job's samples into the same steps and epochs as plain transformers with equally many processes.

In this file, a *round* is one microbatch on every process. transformers pads an epoch's incomplete last round
with the epoch's first samples, or drops it. The epoch's last step may then have fewer rounds than the others.
fthsdp needs the same number of sample indices (*places*) in every step, so it pads that step with empty ones.
"""

import copy
import math
import os
from collections.abc import Callable, Iterator
from itertools import count, cycle, islice
from typing import Any, Final

from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import BatchSampler, DistributedSampler, IterableDataset, RandomSampler

from ftruntime.train import ConfigError, job_size
from ftruntime.train.feeds._sampler_shares import confirmed
from ftruntime.train.feeds.samplers import _shares_of

_PHASES: Final = count()  # numbers the trainers of one script, each of which has a layout of its own


class Epochs:
    """Builds the whole job's data ``loader`` from transformers' per-process one, with the same epochs.

    steps:        the number of steps to train
    state:        how samples are divided into steps; it is checkpointed, so that a resumed job does the same
    differences:  sentences that say how the job differs from a run without fthsdp
    """

    _places: int  # of an epoch, with its gaps
    _filled: int  # those of its rounds that have samples

    def __init__(self, loader: Any, args: Any, stored_values: Callable[[str], list[dict[str, str]]]) -> None:
        self._args = args
        self.loader = loader
        self._batch: int = job_size(loader, args.gradient_accumulation_steps).global_batch
        self._round: int = self._batch // args.gradient_accumulation_steps
        self.differences: list[str] = []
        # Every release has stored "train_loss", and only later ones "epochs".
        # They are read in this order, since a new job may store its first checkpoint in between.
        began = stored_values("train_loss")
        layouts = stored_values("epochs")
        self.is_earlier = bool(began and not layouts)  # a job of a release that had no short steps
        phase = next(_PHASES) if "FTHSDP_REPLICA" in os.environ else 0  # alone, each trainer is a job
        self._layout = {"phase": phase, "round": self._round, "step": self._batch}
        self.state = {} if self.is_earlier else {"epochs": self._layout}
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        if self.is_stream:
            if args.max_steps <= 0:
                raise ConfigError(f"max_steps is {args.max_steps}, and the data is a stream: set max_steps")
            self._places = self._filled = args.max_steps * self._batch
            self.differences.append("a stream that ends begins again within its step, without on_epoch_end")
        elif self.is_earlier:
            self._places = self._filled = len(_sampler_of(loader))
            self.differences.append("the job began with an earlier fthsdp, and keeps that order of samples")
        else:
            self._lay_out(layouts)
        self.per_epoch = math.ceil(self._places / self._batch)
        rounded = math.floor if self.is_earlier and args.dataloader_drop_last else math.ceil
        by_epochs = rounded(args.num_train_epochs * (self._places / self._batch))
        self.steps: int = args.max_steps if args.max_steps > 0 else by_epochs

    def _lay_out(self, layouts: list[dict[str, str]]) -> None:
        args = self._args
        sampler = _sampler_of(self.loader)
        if (shares := confirmed(_shares_of(self.loader))) is not None:
            sampler, shares.keeps_padding = shares, True  # as a stock run does
        self._layout["samples"] = len(sampler)
        for layout in layouts:  # the ledger counts places, so the gaps cannot move when the batch changes
            if all(layout.get(key) == repr(self._layout[key]) for key in ("phase", "samples")):
                self._layout.update(round=int(layout["round"]), step=int(layout["step"]))
        if (self._layout["round"], self._layout["step"]) != (self._round, self._batch):
            self.differences.append(
                f"epochs are padded as for the job's first batch, {self._layout['step']}; the steps so far "
                f"count as ones of {self._batch} samples, so the last step need not end an epoch"
            )
        if isinstance(sampler, RandomSampler) and args.accelerator_config.use_seedable_sampler:
            # accelerate makes this swap when it prepares a loader, and the order follows from it.
            sampler = SeedableRandomSampler(
                sampler.data_source, sampler.replacement, sampler.num_samples, data_seed=args.data_seed
            )
        batches = self.loader.batch_sampler
        of_batches = not (batches is None or type(batches) is BatchSampler)
        gap: Any = [] if of_batches else None  # what leaves a place empty (docs/data.md)
        padded = _Padded(sampler, self._layout["round"], self._layout["step"], self._short_round(), gap)
        self._places = len(padded)
        self._filled = padded.filled
        if not self._places:
            raise ConfigError(f"dataloader_drop_last leaves none of {len(sampler)} samples: lower the batch")
        self.loader = copy.copy(self.loader)  # a subclass may have any constructor
        if of_batches:
            vars(self.loader).update(batch_sampler=padded)
        elif batches is None:
            vars(self.loader).update(sampler=padded)
        else:
            vars(self.loader).update(batch_sampler=BatchSampler(padded, batches.batch_size, False))

    def _short_round(self) -> str:
        """Return what accelerate does if an epoch's last samples do not fill a microbatch on every process:
        "drop", "complete" or "keep"."""
        if getattr(self.loader.batch_sampler, "drop_last", False):
            return "drop"
        if job_size().data_ranks > 1 and self._args.accelerator_config.even_batches:
            return "complete"
        return "keep"

    @property
    def whole_epochs(self) -> int | None:
        """Return the number of epochs to train, or None if training may end in the middle of an epoch."""
        args = self._args
        if args.max_steps > 0 or args.num_train_epochs % 1 or (self.is_earlier and args.dataloader_drop_last):
            return None
        return int(args.num_train_epochs)

    @property
    def rounds(self) -> int:
        """The number of microbatches per process in an epoch, which is a loader's length without fthsdp."""
        return math.ceil(self._filled / self._round)

    def epoch_at(self, step: int) -> float:
        """Return transformers' ``state.epoch`` after so many steps."""
        epoch, place = divmod(step * self._batch, self._places)
        return epoch + min(place / self._filled, 1)

    def rounds_in(self, step: int) -> int:
        """Return the microbatches per process in ``step``. The last step of an epoch may have fewer."""
        most = self._batch // self._round
        if self.is_earlier or self._layout["step"] != self._batch:
            return most
        return min(most, math.ceil((self._filled - step * self._batch % self._places) / self._round))


def _sampler_of(loader: Any) -> Any:
    """Return the loader's sampler or batch sampler. A DistributedSampler is rebuilt to cover all data."""
    batches = loader.batch_sampler
    sampler = loader.sampler if batches is None else batches
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    if type(sampler) is DistributedSampler:
        return DistributedSampler(sampler.dataset, 1, 0, sampler.shuffle, sampler.seed)
    return sampler


class _Padded:
    """Yields an epoch of ``sampler``, padded with the item ``gap`` to a multiple of ``step`` items.

    A round is one microbatch on every process, which is ``per_round`` items.

    end:     whether to ``drop`` a short last round, ``complete`` it with the first items, or ``keep`` it
    filled:  the total size of the rounds that contain at least one real item
    """

    def __init__(self, sampler: Any, per_round: int, step: int, end: str, gap: Any) -> None:
        self.sampler = sampler  # the job calls its set_epoch
        self._round = per_round
        self._step = step
        self._end = end
        self._gap = gap
        rounded = math.floor if end == "drop" else math.ceil
        self.filled = rounded(len(sampler) / per_round) * per_round

    def __len__(self) -> int:
        return self.filled + -self.filled % self._step

    def __iter__(self) -> Iterator[Any]:
        items = list(self.sampler)
        if self._end == "drop":
            del items[len(items) - len(items) % self._round :]
        elif self._end == "complete":
            items += list(islice(cycle(items), -len(items) % self._round))
        return iter(items + [self._gap] * (-len(items) % self._step))
