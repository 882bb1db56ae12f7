"""Follows the ``weights`` and ``indices`` that a script gives its sampler while it trains.

A plain loop reads them when an epoch begins. The job reads them in the epoch's first steps, up to the first
that has no sample of the epoch before: that is the first in which all replicas are in the new epoch.
"""

import copy
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import torch

from ._epoch_marks import hash_of
from ._pass_order import PassOrder

_NAMES: Final = ("weights", "indices", "num_samples")
_EPOCHS_KEPT: Final = 4  # to which a lagging stream or a rollback may return
_Key = tuple[int, str]  # the depth of a sampler within the loader's, and its attribute; "" for a plain list


def _values_of(sampler: Any) -> dict[_Key, Any]:
    if isinstance(sampler, list | tuple):
        return {(0, ""): sampler}
    held = (getattr(one, "__dict__", {}) for one in (sampler, getattr(sampler, "sampler", None)))
    found = {(depth, name): one[name] for depth, one in enumerate(held) for name in _NAMES if name in one}
    return found if any(name != "num_samples" for _, name in found) else {}


def has_values(sampler: Any) -> bool:
    return bool(_values_of(sampler))


class Values(NamedTuple):
    """Copies of a sampler's values at one time, and their hashes."""

    copies: dict[_Key, Any]
    hashes: dict[_Key, str]

    def given_to(self, sampler: Any) -> Any:
        """Return a shallow copy of ``sampler`` that has these values."""
        if (0, "") in self.copies:
            return self.copies[0, ""]
        own = copy.copy(sampler)
        if any(depth for depth, _ in self.copies):
            own.sampler = copy.copy(sampler.sampler)
        for (depth, name), value in self.copies.items():
            vars(own.sampler if depth else own)[name] = value
        return own


class SamplerValues:
    """Keeps the values of the script's ``sampler`` for each epoch. ``present`` are those that apply now.

    used:   returns a copy of the sampler before and after it has listed an epoch. What differs is the
            sampler's own doing, and is not followed: the script may use its sampler in one replica only
    order:  compares the values between processes, if other ones would repeat and leave out rows
    """

    order: PassOrder | None = None

    def __init__(self, sampler: Any, dataset: Any, used: Callable[[int], tuple[Any, Any]] | None) -> None:
        self._sampler, self._dataset, self._used = sampler, dataset, used
        self._keys = set(_values_of(sampler))
        self.present = self._copied(self._hashes(sampler))
        self._first = self.present.hashes  # a sampler may begin with random values that it never uses
        self._of_epochs: dict[int, Values] = {}

    def is_due(self, epoch: int) -> bool:
        return self._of_epochs.get(epoch) is not self.present

    def enter(self, epoch: int, is_final: bool) -> bool:
        """Make the values of ``epoch`` the present ones, and return whether they are others. Unless this look
        ``is_final``, the next step may still change them. Raises ConfigError."""
        before = self.present
        self.present = self._of_epochs.get(epoch) or self._look(epoch)
        if is_final and epoch not in self._of_epochs:
            self._of_epochs = dict([*self._of_epochs.items(), (epoch, self.present)][-_EPOCHS_KEPT:])
            if self.order is not None:
                self.order.compare(epoch, 0, sorted(self.present.hashes.items() - self._first.items()))
        return self.present.hashes != before.hashes

    def _look(self, epoch: int) -> Values:
        hashes = self._hashes(self._sampler)
        if self._used is not None and not hashes.items() <= self.present.hashes.items():
            before, after = map(self._hashes, self._used(epoch))
            self._keys -= {key for key in self._keys if before.get(key) != after.get(key)}
            hashes = self._hashes(self._sampler)
        if hashes.items() <= self.present.hashes.items():
            return self.present
        new = self._copied(hashes)
        return Values(self.present.copies | new.copies, self.present.hashes | new.hashes)

    def _hashes(self, sampler: Any) -> dict[_Key, str]:
        values = _values_of(sampler)
        return {key: hash_of(values[key], self._dataset) for key in self._keys & values.keys()}

    def _copied(self, hashes: dict[_Key, str]) -> Values:
        values = _values_of(self._sampler)
        return Values({key: _copy(values[key]) for key in hashes}, hashes)


def _copy(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, torch.Tensor) else copy.copy(value)
