"""Follows what the listings of a custom sampler do to its dataset, which all copies of the sampler share.

A restart tries a marked epoch without the earlier ones (``_epoch_marks.py``). A mark can show whether that
gives the same numbers and strings in the dataset, and they can be put back if it does not. Neither holds for
a new object, which may be made from the last one and too large to hash, or for a change in place. That
shows only in a few entries of each dict, list and array of indices, since a dataset may be of any size.

A process may enter an epoch several times: at its start, in a step that spans two epochs, for a stream that
lags, and after a rollback. If each entry changed the dataset further, as a shuffle in place does, replicas
would read different rows at one index. So a new job refuses that (``confirm_repeat``).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import PurePath
from types import ModuleType
from typing import Any, Final

import numpy as np
from torch import Tensor, strided

from ftruntime.protocol.errors import ConfigError

from .content import seeded

_DEPTH: Final = 2  # of objects within a dataset, as in ``subset.dataset.transform.size``
_ENTRIES: Final = 16  # that are compared of each dict, list or array
_PLAIN: Final = (int, float, str, type(None))


class DatasetChanges:
    """Watches what a sampler does to ``dataset``."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._assigned: set[str] = set()
        self._can_mark = True

    @contextmanager
    def listing(self, epoch: int) -> Iterator[None]:
        """Note what the block changes, which lists ``epoch``."""
        before = _attributes_in(self._dataset)
        entries = {name: _entries_of(value) for name, value in before.items()}
        yield
        for name, value in _attributes_in(self._dataset).items():
            if value is not before.get(name):
                self._assigned.add(name)
                self._can_mark &= not epoch or isinstance(value, _PLAIN)  # every start lists the first epoch
            elif epoch and not _are_same(entries.get(name, []), _entries_of(value)):
                self._can_mark = False

    def for_mark(self) -> list[str] | None:
        """Describe the attributes that listings have assigned, or return None if no mark can."""
        held = _attributes_in(self._dataset)
        plain = (name for name in sorted(self._assigned) if isinstance(held.get(name), _PLAIN))
        return [f"{name} = {held.get(name)}" for name in plain] if self._can_mark else None

    @contextmanager
    def trial(self) -> Iterator[None]:
        """Undo the block's changes if it raises, since the tried epoch will be listed again."""
        undo = self.undoing()
        try:
            yield
        except Exception:
            undo()
            raise

    def undoing(self) -> Callable[[], None]:
        """Return a function that takes back what is changed from now on, as far as ``listing`` sees it."""
        values = [self._dataset, *_attributes_in(self._dataset).values()]
        owners = [*values, *(entry for value in values for entry in _entries_of(value))]
        parts = [*values, *map(variables_of, owners)]
        saved = [(part, content) for part in parts if (content := _content_of(part)) is not None]
        noted = set(self._assigned), self._can_mark

        def undo() -> None:
            for part, content in saved:
                _put_back(part, content)
            self._assigned, self._can_mark = noted

        return undo


def glimpse(dataset: Any) -> dict[str, Any]:
    """Return a few of the numbers and strings in each attribute of ``dataset``, by its dotted name."""
    return {name: _glimpse_of(value, _DEPTH) for name, value in _attributes_in(dataset).items()}


def is_plain(value: Any) -> bool:
    return type(value) is Tensor and value.is_cpu and value.layout == strided and not value.is_nested


def confirm_repeat(dataset: Any, epoch: int, enter: Callable[[int], object], owner: str) -> None:
    """Raise ConfigError unless ``dataset``, which is in ``epoch``, is the same after it has entered the one
    before and then this one again. ``owner`` names what makes the changes."""
    expected = glimpse(dataset)
    enter(max(epoch - 1, 0))
    enter(epoch)
    for name, found in glimpse(dataset).items():
        if found != expected.get(name):
            raise ConfigError(
                f"{owner} leaves another value in the dataset's {name!r} each time that epoch {epoch} "
                "begins. If the rows depend on it, replicas would repeat and skip rows: compute it in "
                "set_epoch from the epoch alone, as in rows = random.Random(epoch).sample(all_rows, "
                'len(all_rows)). If they do not, or may differ, pass config={"same_data": False}'
            )


def confirm_own_epoch(dataset: Any, epoch: int, set_epoch: Callable[[int], object]) -> None:
    """Do ``confirm_repeat`` for the dataset's own ``set_epoch``. That may close files or write to large
    arrays, which nothing could undo, so ``epoch`` must be the one that is read next."""
    with seeded():
        for number in range(epoch + 1):
            set_epoch(number)
        confirm_repeat(dataset, epoch, set_epoch, "set_epoch")


def _glimpse_of(value: Any, depth: int) -> Any:
    if isinstance(value, (*_PLAIN, np.generic, PurePath)):
        return value if isinstance(value, str) else repr(value)  # NaN differs from itself
    if type(value).__module__.startswith("pandas") and hasattr(value, "iloc"):
        value = value.iloc[_spread(value)].to_numpy().tolist()
    if (is_plain(value) or type(value) is np.ndarray) and all(value.shape):
        middle = (size // 2 for size in value.shape[1:])
        value = value[_spread(value), *middle].tolist() if value.ndim else [value.item()]
    entries = _entries_of(list(value[_spread(value)]) if isinstance(value, tuple) else value) if depth else []
    return [_glimpse_of(entry, depth - 1) for entry in entries]


def _spread(values: Any) -> slice:
    return slice(None, None, len(values) // (_ENTRIES + 1) + 1)


def _content_of(part: Any) -> Any:
    """Return a shallow copy of a dict, a list or an array of indices, and None for anything else."""
    if issubclass(type(part), dict):
        return dict(dict.items(part))
    is_array = type(part) is np.ndarray and part.ndim == 1 and part.dtype.kind in "iu"
    return part.copy() if is_array or type(part) is list else None


def _put_back(part: Any, content: Any) -> None:
    """Write only what differs, since an array may be read-only, and other threads may use a dict."""
    if isinstance(content, dict):
        for key in dict.keys(part) - content.keys():
            del part[key]
        for key, value in content.items():
            if key not in part or dict.get(part, key) is not value:
                part[key] = value
    elif isinstance(content, list) or not np.array_equal(part, content):
        part[:] = content


def variables_of(owner: Any) -> Any:
    with suppress(AttributeError):
        return None if isinstance(owner, ModuleType) else object.__getattribute__(owner, "__dict__")
    return None


def _attributes_in(owner: Any, depth: int = _DEPTH) -> dict[str, Any]:
    """Return the attributes of ``owner``, and of the objects in these, by their dotted names."""
    found: dict[str, Any] = {}
    for name, value in list((variables_of(owner) or {}).items()):
        found[name] = value
        if depth:
            found |= {f"{name}.{inner}": one for inner, one in _attributes_in(value, depth - 1).items()}
    return found


def _entries_of(value: Any) -> list[Any]:
    """Return a few entries of a dict, a list or an array of indices, and their attributes."""
    if issubclass(type(value), dict):  # a proxy of one would pass isinstance
        entries = list(islice(dict.values(value), _ENTRIES))
    elif type(value) is list:
        entries = value[_spread(value)]
    elif type(value) is np.ndarray and value.ndim == 1 and value.dtype.kind in "iu":
        entries = value[_spread(value)].tolist()
    else:
        return []
    return entries + [inner for one in entries for inner in _attributes_in(one, 0).values()]


def _are_same(before: list[Any], after: list[Any]) -> bool:
    return len(before) == len(after) and all(
        old is new or (isinstance(old, _PLAIN) and isinstance(new, _PLAIN) and old == new)
        for old, new in zip(before, after, strict=True)
    )
