"""Makes a plain PyTorch script and its port to the Trainer use the same data order and random seeds.

The Trainer shuffles in another order than torch's samplers, and it seeds each sample and microbatch anew. For
a comparison, every random sampler therefore gives one fixed order, in each epoch. A script that does not
shuffle keeps its own order, and so differs from one that does. Both scripts seed from the index of each
sample while they read it, and from the content of each batch while they train it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils import data

from .tensors import row_digests
from .training import TrainingProbe, wrap

SAMPLER_MODULES: Final = (
    "torch.utils.data.sampler",
    "torch.utils.data.distributed",
    "torchdata.stateful_dataloader.sampler",
)


class Alignment:
    """Aligns the samplers and loaders of this process."""

    def __init__(self, training: TrainingProbe) -> None:
        self._training = training
        self._undo_peeks: Callable[[], None] | None = None
        self._seeded_classes: set[type] = set()

    def install(self) -> None:
        for name in ("randperm", "randint", "multinomial"):
            setattr(torch, name, _fixed_in_samplers(getattr(torch, name)))
        wrap(data.DataLoader, "__init__", self._create)
        wrap(data.dataloader._BaseDataLoaderIter, "__init__", self._read)
        wrap(data.dataloader._BaseDataLoaderIter, "__next__", self._next)
        register_module_parameter_registration_hook(lambda *_: self._forget_peeks())

    def _create(self, create: Callable[..., None], loader: Any, /, *args: Any, **kwargs: Any) -> None:
        create(loader, *args, **kwargs)
        self._seed_samples(loader.dataset)

    def _seed_samples(self, dataset: Any) -> None:
        """Let random augmentations follow the index of their sample."""
        kind = type(dataset)
        if kind is data.Subset or kind is data.ConcatDataset:
            for part in [dataset.dataset] if kind is data.Subset else dataset.datasets:
                self._seed_samples(part)
        elif not (isinstance(dataset, data.IterableDataset) or kind.__module__.startswith("ftruntime.")):
            is_python = hasattr(getattr(kind, "__getitem__", None), "__code__")
            if is_python and kind not in self._seeded_classes:
                self._seeded_classes.add(kind)
                wrap(kind, "__getitem__", _seeded_sample)

    def _read(self, read: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a loader. Before the first update, the script may only peek at a batch, and that must not
        change the initial values of the parameters that it creates afterwards."""
        if self._training.index >= 0:
            return read(*args, **kwargs)
        from ftruntime.train.state.seeds import saved_random_state

        self._undo_peeks = self._undo_peeks or saved_random_state(_device())
        try:
            return read(*args, **kwargs)
        finally:
            if not self._training.finder.optimizers:
                self._forget_peeks()

    def _next(self, fetch: Callable[[Any], Any], iterator: Any) -> Any:
        return self._read(lambda: _seeded(fetch(iterator)))

    def _forget_peeks(self) -> None:
        if self._undo_peeks is not None and not self._training.has_trained_a_batch:
            self._undo_peeks()
        self._undo_peeks = None


def align_trainer() -> None:
    """Give the Trainer the samplers' fixed order, and reseed after each microbatch that it yields."""
    from ftruntime.train.feeds import indexed, samplers
    from ftruntime.train.loop.step import Step

    def iterate(batches: Callable[..., Iterator[Any]], step: Any) -> Iterator[Any]:
        return map(_seeded, batches(step))

    wrap(Step, "__iter__", iterate)
    for module in (samplers, indexed):
        wrap(module, "known_order", _fixed_order)


def _fixed_in_samplers(draw: Callable[..., Any]) -> Callable[..., Any]:
    def fixed(*args: Any, **kwargs: Any) -> Any:
        if sys._getframe(1).f_globals.get("__name__") in SAMPLER_MODULES:
            kwargs["generator"] = _generator()
        return draw(*args, **kwargs)

    return fixed


def _fixed_order(known_order: Callable[..., Any], sampler: Any, seed: int, layout: Any = None) -> Any:
    from ftruntime.train.state.seeds import random_state_kept

    if type(sampler).__module__ in SAMPLER_MODULES:
        if isinstance(sampler, data.DistributedSampler) and sampler.shuffle:  # of all ranks together
            count = len(sampler.dataset)  # type: ignore[arg-type]
            return known_order(torch.randperm(count, generator=_generator()).tolist(), seed)
        if isinstance(sampler, data.SubsetRandomSampler) or hasattr(sampler, "replacement"):
            with random_state_kept(_device()):
                return known_order(list(sampler), seed)
    return known_order(sampler, seed, layout)


def _generator() -> torch.Generator:
    return torch.Generator().manual_seed(0)


def _device() -> torch.device:
    return torch.device("cuda" if torch.cuda.is_initialized() else "cpu")


def _seeded_sample(read: Callable[[Any, Any], Any], dataset: Any, index: Any) -> Any:
    from ftruntime.train.state.seeds import random_state_kept, seed_all

    if not isinstance(index, int):
        return read(dataset, index)
    with random_state_kept(host := torch.device("cpu")):
        seed_all(host, index)
        return read(dataset, index)


def _seeded(batch: Any) -> Any:
    from ftruntime.train.state.seeds import seed_all

    seed_all(_device(), *row_digests(batch))
    return batch
