"""Converts a DataLoader's sampler into a sample order that any rank can evaluate at any position."""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch

from ftruntime.data.order import random_bits, shuffled
from ftruntime.protocol.errors import ConfigError

from ._sampler_shares import AllShares, all_shares, batches_of
from ._whole_batches import WholeBatches
from .content import fingerprint
from .custom_sampler import ReplayedOrder

_LIBRARIES = ("torch.utils.data.", "torchdata.stateful_dataloader.")


class Order(NamedTuple):
    """The order of samples in an epoch of ``size`` positions. ``index_at(key, position)`` returns the dataset
    index at a position, where ``key`` is the random key of the epoch."""

    name: str
    size: int
    seed: int
    index_at: Callable[[int, int], int | None]
    of_batches: bool = False

    def total(self, epochs: int) -> int:
        return epochs * self.size

    def epoch_of(self, number: int) -> int:
        return number // self.size

    def locate(self, number: int) -> tuple[int, int | None]:
        """Return the epoch and the dataset index of the job's sample ``number``; None for an empty place."""
        epoch, place = divmod(number, self.size)
        index = self.index_at(random_bits(self.seed, epoch), place)
        return epoch, None if index is None else int(index)


def _generator_of(loader: Any) -> Any:
    """Return the ``generator=`` of ``loader`` or of its sampler, or None."""
    if (sampler := sampler_of(loader)) is loader.batch_sampler:
        return loader.generator
    # torchdata's samplers make themselves an unseeded generator.
    own = None if type(sampler).__module__.startswith("torchdata") else getattr(sampler, "generator", None)
    return own or loader.generator


def _shares_of(loader: Any) -> AllShares | None:
    """Return all shares of the loader's sampler, if it is the script's own and seems to split by rank."""
    if (sampler := sampler_of(loader)) is loader.batch_sampler:
        return all_shares(sampler, loader.dataset, 0)
    batch = getattr(loader.batch_sampler, "batch_size", 1)
    return None if _library_class(sampler) else all_shares(sampler, loader.dataset, batch)


def order_of(loader: Any, seed: int = 0, shares: AllShares | None = None) -> Order | ReplayedOrder:
    """Return the sample order that the sampler of ``loader``, or else its ``shares``, define for the whole
    job, with ``seed`` unless it has its own. Raises ConfigError for a sampler that cannot be replayed."""
    if generator := _generator_of(loader):
        seed = generator.initial_seed()
    sampler = sampler_of(loader)
    of_batches = sampler is loader.batch_sampler
    if not of_batches and (order := known_order(sampler, seed)) is not None:
        return order
    listed = sampler if shares is None else shares
    return ReplayedOrder(listed, loader.dataset, seed, of_batches, whole_batches_of(loader))


def sampler_of(loader: Any) -> Any:
    """Return the loader's batch sampler if it is the script's own, and otherwise its sampler."""
    batches = loader.batch_sampler
    if batches is None:
        return loader.sampler
    return batches.sampler if _library_class(batches) == "BatchSampler" else batches


def whole_batches_of(loader: Any) -> WholeBatches | None:
    """Return the layout that keeps the batches of the script's own sampler, or of its list of indices."""
    sampler, batches = sampler_of(loader), loader.batch_sampler
    if batches is None or batches is sampler or batches.batch_size == 1:
        return None
    is_own = not (_library_class(sampler) or isinstance(sampler, range))
    return WholeBatches(0, batches.batch_size, bool(batches.drop_last)) if is_own else None


def known_order(sampler: Any, seed: int, layout: WholeBatches | None = None) -> Order | None:
    """Return the order of one of torch's samplers, or of a list with this ``layout``, and else None."""
    match _library_class(sampler):
        case "SequentialSampler":
            return _listed(range(len(sampler)), seed, shuffle=False)
        case "DistributedSampler" | "StatefulDistributedSampler":
            return _listed(range(len(sampler.dataset)), sampler.seed, sampler.shuffle)
        case "SubsetRandomSampler":
            return _listed(sampler.indices, seed, shuffle=True)
        case "RandomSampler":
            rule = _uniform if sampler.replacement else _permuted
            name = "drawn" if sampler.replacement else "shuffled"
            return Order(name, len(sampler), seed, partial(rule, range(len(sampler.data_source))))
        case "WeightedRandomSampler":
            name = f"weighted {fingerprint([sampler.weights, sampler.replacement])}"
            return Order(name, len(sampler), seed, _Weighted(sampler))
    if not isinstance(sampler, list | tuple | range):
        return None
    if layout is not None:
        sampler = layout.places(layout.kept(batches_of(list(sampler), layout.batch)), 0)
    return _listed(sampler, seed, shuffle=False)


def seed_advice(loader: Any) -> str:
    """Return a sentence for an error about another order, if the script chooses the seed of that order."""
    sampler = sampler_of(loader)
    name = type(sampler).__name__
    if hasattr(sampler, "sampler"):
        name += f" or its {type(sampler.sampler).__name__}"
    if _library_class(sampler) and _generator_of(loader) is not None:
        return f"If the generator of the sampler {name} gets a new seed at each start, give it a fixed seed. "
    if _library_class(sampler) and not hasattr(sampler, "seed"):
        return ""
    return f"If the sampler {name} gets a new seed at each start, give it a fixed seed. "


def _library_class(sampler: object) -> str:
    """Return the class name of a sampler from torch or torchdata, and "" for any other. A user's subclass
    counts as unknown, because it may order samples in any way."""
    return type(sampler).__name__ if type(sampler).__module__.startswith(_LIBRARIES) else ""


def _listed(indices: Sequence[int], seed: int, shuffle: bool) -> Order:
    name = f"{'shuffled' if shuffle else 'in order'} {fingerprint(indices)}"
    return Order(name, len(indices), seed, partial(_permuted if shuffle else _sequential, indices))


def _sequential(indices: Sequence[int], key: int, place: int) -> int:
    return indices[place]


def _permuted(indices: Sequence[int], key: int, place: int) -> int:
    turn, place = divmod(place, len(indices))
    return indices[shuffled(place, len(indices), key + turn)]


def _uniform(indices: Sequence[int], key: int, place: int) -> int:
    return indices[random_bits(key, place) % len(indices)]


class _Weighted:
    def __init__(self, sampler: Any) -> None:
        self.weights = torch.as_tensor(sampler.weights).cpu()
        self.size = len(sampler)
        self._replacement = sampler.replacement
        needed = 1 if self._replacement else self.size
        if not (self.weights.isfinite() & (self.weights >= 0)).all() or self.weights.count_nonzero() < needed:
            raise ConfigError(
                f"the sampler's weights must be finite and not negative, {needed} or more above 0"
            )
        self._bounds = np.cumsum(self.weights.numpy())

    def __call__(self, key: int, place: int) -> int:
        if not self._replacement:
            return int(_without_replacement(self, key)[place])
        point = (random_bits(key, place) >> 12) / 2**52 * self._bounds[-1]
        return int(np.searchsorted(self._bounds, point, side="right"))


@lru_cache(maxsize=2)  # a lagging stream may still be in the previous epoch
def _without_replacement(weighted: _Weighted, key: int) -> torch.Tensor:
    return torch.multinomial(weighted.weights, weighted.size, generator=torch.Generator().manual_seed(key))
