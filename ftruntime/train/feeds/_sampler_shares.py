"""Joins the shares of a script's sampler that splits the data by rank, so that the job can split them anew.

The names of attributes only suggest how another rank's share might be listed. What decides is that each
rebuilt share equals what that rank's own sampler lists. Otherwise the sampler is taken as it is, and the job
is refused if its ranks list different samples.
"""

import copy
import os
from collections.abc import Iterator, Sized
from contextlib import ExitStack, contextmanager
from functools import cached_property
from itertools import chain, zip_longest
from numbers import Integral
from typing import Any, Final, NamedTuple

import torch

from ftruntime.train.model.replica_collectives import distinct

from .content import fingerprint, seeded

_RANKS: Final = ("rank", "dp_rank", "data_parallel_rank", "global_rank", "process_index", "shard_id")
_SIZES: Final = (
    *("num_replicas", "world_size", "dp_size", "dp_world_size", "data_parallel_size"),
    *("data_parallel_world_size", "num_processes", "num_shards"),
)
_COMPARED_EPOCHS: Final = 2  # the first may have been computed when the sampler was made
REMEDY: Final = (
    "if the sampler splits the data by rank, make it for a single rank, as with num_replicas=1, rank=0, or "
    "let its __iter__ take the share by self.rank and self.num_replicas"
)


class _Listed(NamedTuple):
    """Hashes of the first epochs: of the share that a rank's sampler lists, and of the next one, rebuilt."""

    share: int
    shares: int
    own: str
    following: str


class AllShares:
    """A sampler that yields a microbatch of each rank's share in turn, so that these are a plain loop's.

    batch:          the items in a microbatch; 0 if the sampler yields whole batches
    keeps_padding:  whether rows stay that the sampler repeats to make its shares equally long
    """

    keeps_padding = False

    def __init__(self, original: Any, dataset: Any, batch: int, listed: _Listed) -> None:
        self.original = original
        self.listed = listed
        self._dataset = dataset
        self._batch = batch

    @cached_property
    def _copies(self) -> list[Any]:
        """One for each share, since a sampler may carry state from epoch to epoch."""
        return [_copy(self.original, self._dataset) for _ in range(self.listed.shares)]

    def each_share(self) -> Iterator[Any]:
        """Yield the sampler of each share, which has that rank until the next one is taken."""
        for share, sampler in enumerate(self._copies):
            with _as_share(sampler, share, self.listed.shares):
                yield sampler

    def set_epoch(self, epoch: int) -> None:
        for sampler in self.each_share():
            set_epoch(sampler, epoch)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.joined(self.microbatches()))

    def microbatches(self) -> list[list[Any]]:
        """List the next epoch. Each microbatch of a batch sampler is a list of one batch."""
        # The ranks of a plain loop must shuffle alike before they split, so their generators are alike.
        key = int(torch.randint(1 << 62, (), device="cpu"))
        shares = []
        for sampler in self.each_share():
            with seeded(key):
                shares.append(batches_of(_items(sampler, self._batch), self._batch or 1))
        return [batch for turn in zip_longest(*shares) for batch in turn if batch is not None]

    def joined(self, microbatches: list[list[Any]]) -> list[Any]:
        items = list(chain.from_iterable(microbatches))
        return items if self.keeps_padding else self._without_padding(items)

    def each_row_once(self, microbatches: list[list[Any]]) -> list[list[Any]]:
        """Leave out the rows that only pad the shares. If all ``microbatches`` are full they stay so, since
        the script may need that, as for batch normalization or fixed shapes. For the same reason, no batch
        is cut to a single row."""
        if all(len(batch) == self._batch for batch in microbatches):
            return microbatches
        if len(self.joined(microbatches)) == sum(map(len, microbatches)):
            return microbatches
        seen: set[int] = set()
        kept = []
        for batch in microbatches:
            if rows := [row for row in dict.fromkeys(batch) if row not in seen]:
                pair = max(batch.index(rows[0]) - 1, 0)
                kept.append(rows if len(rows) > 1 else batch[pair : pair + 2])
                seen.update(rows)
        return kept

    def __len__(self) -> int:
        return self._length

    @cached_property
    def _length(self) -> int:
        fresh = AllShares(self.original, self._dataset, self._batch, self.listed)
        fresh.keeps_padding = self.keeps_padding
        with seeded():
            fresh.set_epoch(0)
            return sum(1 for _ in fresh)

    def _without_padding(self, items: list[Any]) -> list[Any]:
        """Drop repeats if they can only be padding: every row is listed, and the repeats fill less than one
        microbatch of each rank. A batch sampler's batches stay whole."""
        rows = _rows(items, self._batch)
        if not isinstance(self._dataset, Sized) or not all(isinstance(row, int) for row in rows):
            return items
        most = self.listed.shares * (self._batch or max(map(len, items), default=0))
        if not len(set(rows)) == len(self._dataset) < len(rows) < len(self._dataset) + most:
            return items
        if self._batch:
            return list(dict.fromkeys(items))
        return [list(batch) for batch in dict.fromkeys(map(tuple, items))]


def all_shares(sampler: Any, dataset: Any, batch: int) -> AllShares | None:
    """Return all shares of ``sampler``, or None unless it seems to list one of several. It asks no other
    rank, so the result needs ``confirmed``. ``batch`` is as in ``AllShares``."""
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    try:
        share, shares = _position(sampler) if ranks > 1 else (0, 1)
        if shares < 2 or ranks % shares or not has_length(sampler):
            return None
        own, following = (_epochs(sampler, dataset, batch, at) for at in (None, (share + 1) % shares))
    except Exception:  # the script's code may raise anything for another rank's number
        return None
    if set(map(repr, _rows(own[0], batch))) == set(map(repr, _rows(following[0], batch))):
        return None  # it ignores the rank, or each rank shuffles all of the data
    listed = _Listed(share, shares, fingerprint(own), fingerprint(following))
    return AllShares(sampler, dataset, batch, listed)


def with_shares(sampler: Any, dataset: Any, batch: int, shares: int) -> AllShares:
    """Return ``sampler`` as so many ranks might list it. None of them confirms that, so the caller must."""
    own = sampler.original if isinstance(sampler, AllShares) else sampler
    joined = AllShares(own, dataset, batch, _Listed(0, shares, "", ""))
    joined.keeps_padding = isinstance(sampler, AllShares) and sampler.keeps_padding
    return joined


def confirmed(joined: AllShares | None) -> AllShares | None:
    """Return ``joined`` if the ranks list different shares, as it does. All ranks must call it.

    Each rank has rebuilt one other share. The job then compares the ranks' whole first epochs.
    """
    held = [one.value for one in distinct(None if joined is None else joined.listed)]
    # In a dry run only some ranks run the script, so not every share need be there.
    present = {one.share: one for one in held if one is not None}
    if len(present) == len(held) == 1:
        note_single_share()
    if not 1 < len(present) == len(held) or len({one.shares for one in present.values()}) > 1:
        return None
    pairs = ((one, present.get((share + 1) % one.shares)) for share, one in present.items())
    return joined if all(after is None or one.following == after.own for one, after in pairs) else None


def note_single_share() -> None:
    """Called if all ranks list one and the same share of several, which then counts as all of the data. A dry
    run replaces it, since its ranks without the script might have listed others."""


def set_epoch(sampler: Any, epoch: int) -> None:
    """Call ``set_epoch`` of ``sampler`` and of the sampler within it, where they have one."""
    for one in (sampler, getattr(sampler, "sampler", None)):
        if one is not None and hasattr(one, "set_epoch"):
            one.set_epoch(epoch)


def batches_of(items: list[Any], size: int) -> list[list[Any]]:
    return [items[at : at + size] for at in range(0, len(items), size)]


def has_length(sampler: Any) -> bool:
    try:
        return isinstance(sampler, Sized) and len(sampler) >= 0
    except TypeError:  # a batch sampler around an endless sampler
        return False


def _epochs(original: Any, dataset: Any, batch: int, share: int | None) -> list[list[Any]]:
    """List the first epochs of ``share``, or for None of the unchanged sampler."""
    sampler, epochs = _copy(original, dataset), []
    with ExitStack() if share is None else _as_share(sampler, share, _position(sampler)[1]):
        for epoch in range(_COMPARED_EPOCHS):
            with seeded(epoch):
                set_epoch(sampler, epoch)
                epochs.append(_items(sampler, batch))
    return epochs


def _copy(sampler: Any, dataset: Any) -> Any:
    return copy.deepcopy(sampler, {id(dataset): dataset})


def _items(sampler: Any, batch: int) -> list[Any]:
    if not batch:
        return [list(map(int, item)) for item in sampler]
    return [int(item) if isinstance(item, Integral) else item for item in sampler]


def _rows(items: list[Any], batch: int) -> list[Any]:
    return items if batch else list(chain(*items))


def _numbers(sampler: Any, names: tuple[str, ...]) -> Iterator[tuple[Any, str, int]]:
    """Yield the whole numbers that ``sampler`` and those within it have under ``names``, each with its owner
    and its name."""
    inner = [sampler]
    for one in inner:
        if isinstance(one, AllShares):
            continue
        for name in chain(names, (f"_{name}" for name in names)):
            if isinstance(value := getattr(one, name, None), Integral):
                yield one, name, int(value)
        for name, value in getattr(one, "__dict__", {}).items():
            is_sampler = isinstance(value, torch.utils.data.Sampler) or name.endswith("sampler")
            if is_sampler and not any(value is known for known in inner):
                inner.append(value)


def _position(sampler: Any) -> tuple[int, int]:
    """Return the share that the attributes of ``sampler`` name, and the number of shares."""
    share = next((value for _, _, value in _numbers(sampler, _RANKS)), None)
    shares = next((value for _, _, value in _numbers(sampler, _SIZES)), 1)
    return (0, 1) if share is None else (share, shares)


@contextmanager
def _as_share(sampler: Any, share: int, shares: int) -> Iterator[None]:
    """Give ``sampler``, which must be a copy, the rank ``share``. The number of ``shares`` is set too, since
    a property may ask a process group, which a spawned worker lacks."""
    changes = []
    for names, old, new in zip((_RANKS, _SIZES), _position(sampler), (share, shares), strict=True):
        changes += [
            (owner, name, old, new) for owner, name, value in _numbers(sampler, names) if value == old
        ]
    with ExitStack() as undo:
        for owner, name, old, new in changes:
            if name in getattr(owner, "__dict__", {}):
                undo.callback(vars(owner).update, {name: old})
                vars(owner)[name] = new
            else:  # a property, which a subclass hides. It must not stay, since it cannot be pickled
                kind = type(owner)
                undo.callback(object.__setattr__, owner, "__class__", kind)
                object.__setattr__(
                    owner, "__class__", type(kind.__name__, (kind,), {name: new, "__slots__": ()})
                )
        yield
