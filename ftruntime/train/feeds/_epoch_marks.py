"""Stores where the epochs of a custom sampler begin, so that a restart need not list the earlier ones.

A restart lists the marked epoch directly, on a new copy of the sampler. It goes on from there only if that
gives the stored order, and leaves the sampler in the stored state. The order alone would not show a counter
that changes only later epochs, nor that an earlier epoch has changed the dataset for good.
"""

import math
import pickle
from collections.abc import Iterable
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import xxhash

from ._sampler_shares import AllShares
from .bookmarks import Bookmark, Bookmarks
from .content import fingerprint

_DEPTH: Final = 4  # of samplers within samplers, which may refer to each other
_PLAIN: Final = frozenset({int, float, str, type(None)})


class EpochMark(NamedTuple):
    """Says that ``epoch`` begins at sample ``start`` of the job. ``digest`` hashes its order, and what the
    sampler holds after it."""

    epoch: int
    start: int
    digest: str


class EpochMarks:
    """Keeps the marks as bookmarks, one for each epoch. All ranks read them, and only some need to write."""

    def __init__(self, folder: Path | None, bucket: Path | None, writes: bool) -> None:
        self._bookmarks = Bookmarks(folder, 1, bucket)
        self.writes = writes and bool(self._bookmarks.places)

    def save(self, mark: EpochMark) -> None:
        self._bookmarks.save(Bookmark(mark.epoch, mark.epoch, 0, b"%d" % mark.start, mark.digest))

    def before(self, number: int, epochs: float = math.inf) -> EpochMark | None:
        """Return the newest mark of the first ``epochs`` that is at or before the job's sample ``number``."""
        found = self._bookmarks.newest(epochs - 1)
        while found is not None and int(found.state) > number:
            found = self._bookmarks.newest(found.number - 1)
        return None if found is None else EpochMark(found.epoch, int(found.state), found.fingerprint)


def attribute_hashes(sampler: Any, dataset: Any, depth: int = _DEPTH) -> dict[str, str]:
    """Hash each attribute of ``sampler`` and of the samplers within it. Raises whatever pickling does."""
    state = object.__getstate__(sampler)
    parts: Iterable[tuple[Any, Any]] = state.items() if isinstance(state, dict) else [("slots", state)]
    if isinstance(sampler, AllShares):
        parts = ((f"share {number} of the sampler", one) for number, one in enumerate(sampler.each_share()))
    found: dict[str, str] = {}
    for name, value in parts:
        is_sampler = isinstance(value, torch.utils.data.Sampler) or name.endswith("sampler")
        if depth and is_sampler and hasattr(value, "__dict__"):
            inner = attribute_hashes(value, dataset, depth - 1)
            found |= {f"{name}.{inner_name}": digest for inner_name, digest in inner.items()}
        else:
            found[name] = hash_of(value, dataset)
    return found


def hash_of(value: Any, dataset: Any) -> str:
    """Hash all that can be reached from ``value``, except ``dataset``."""
    digest = xxhash.xxh3_128()
    pickler = _ContentPickler(SimpleNamespace(write=digest.update), protocol=4)
    pickler.memo = {id(dataset): (0, dataset)}
    pickler.dump(with_plain_indices(value, dataset))
    return digest.hexdigest()


def with_plain_indices(value: Any, dataset: Any) -> Any:
    """Replace NumPy's and torch's indices in ``value`` by Python's, which are many times quicker to hash."""
    kind = type(value)
    if kind is torch.Tensor:
        return value if value.dim() else value.item()
    if value is dataset:
        return value
    if kind is dict:
        return dict(zip(value, with_plain_indices(list(value.values()), dataset), strict=True))
    if kind in (list, tuple) and not _PLAIN.issuperset(map(type, value)):
        return [
            int(one) if isinstance(one, np.integer) else with_plain_indices(one, dataset) for one in value
        ]
    return value


class _ContentPickler(pickle.Pickler):
    """Writes bytes that only serve to be hashed. A tensor's own pickle would hold its address, and a local
    class or a lambda has none."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return str, (fingerprint(value) if value.dim() else value.item(),)
        if isinstance(value, type | FunctionType) and value is not str:
            return str, (value.__name__,)
        return NotImplemented
