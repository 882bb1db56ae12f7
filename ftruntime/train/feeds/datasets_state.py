"""Makes the ``state_dict`` of a stream of the library datasets exact, which leaves out shuffle buffers.

The rows keep the library's order. If the installed version shuffles in another way, nothing is changed.
"""

import copy
import pickle
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any, Final

import numpy as np
from datasets.iterable_dataset import (
    BufferShuffledExamplesIterable,
    ExamplesIterable,
    FormattedExamplesIterable,
    MappedExamplesIterable,
    RebatchedArrowExamplesIterable,
)

from .content import fingerprint

_DRAWS: Final = 1000  # the library draws so many slots of the buffer at a time


def with_exact_state(dataset: Any) -> Any:
    """Return a copy of the stream ``dataset`` whose state includes its shuffle buffers."""
    if getattr(dataset, "_starting_state_dict", None) or not _has_same_order():
        return dataset
    dataset = copy.copy(dataset)
    dataset._ex_iterable = _converted(dataset._ex_iterable)
    return dataset


def _converted(stage: Any) -> Any:
    stage = copy.copy(stage)
    if hasattr(stage, "ex_iterable"):
        stage.ex_iterable = _converted(stage.ex_iterable)
    if hasattr(stage, "ex_iterables"):
        stage.ex_iterables = list(map(_converted, stage.ex_iterables))
    if type(stage) is BufferShuffledExamplesIterable:
        stage.__class__ = _SavedBuffer
    if isinstance(stage, MappedExamplesIterable) and isinstance(stage.ex_iterable, FormattedExamplesIterable):
        # The state would count a whole Arrow table as read once its first row is.
        source = stage.ex_iterable.ex_iterable
        if source.iter_arrow and not isinstance(source, RebatchedArrowExamplesIterable | _SavedBuffer):
            stage.ex_iterable.ex_iterable = RebatchedArrowExamplesIterable(source, batch_size=1)
    return stage


@cache
def _has_same_order() -> bool:
    with suppress(Exception):
        rows = ExamplesIterable(lambda: ((number, {}) for number in range(_DRAWS + 20)), {})
        theirs = BufferShuffledExamplesIterable(rows, 7, np.random.default_rng(0))
        return list(theirs) == list(_converted(theirs))
    return False


class _SavedBuffer(BufferShuffledExamplesIterable):  # type: ignore[misc]
    """A shuffle buffer whose state is a recent ``snapshot`` and the number of rows ``given`` since then.

    Later stages copy the state for every row, so the snapshot is bytes, made once in a buffer's length.
    """

    def _init_state_dict(self) -> dict[str, Any]:
        self.ex_iterable._init_state_dict()
        self._state_dict: dict[str, Any] = {"snapshot": b"", "given": 0}
        return self._state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        self._state_dict.update(state_dict)
        return self._state_dict

    def shuffle_data_sources(self, *args: Any, **named: Any) -> Any:
        return _converted(super().shuffle_data_sources(*args, **named))

    def shard_data_sources(self, *args: Any, **named: Any) -> Any:
        return _converted(super().shard_data_sources(*args, **named))

    def shift_rngs(self, *args: Any, **named: Any) -> Any:
        return _converted(super().shift_rngs(*args, **named))

    def __iter__(self) -> Iterator[Any]:
        return self._resumed(self.ex_iterable.__iter__)

    def _iter_arrow(self) -> Iterator[Any]:
        return self._resumed(self.ex_iterable.iter_arrow)

    def _resumed(self, read: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        state = self._state_dict or self._init_state_dict()
        for row in islice(self._shuffled(read, state), state["given"], None):
            state["given"] += 1
            yield row

    def _shuffled(self, read: Callable[[], Iterator[Any]], state: dict[str, Any]) -> Iterator[Any]:
        """Yield the rows from the snapshot in ``state`` on, and store newer snapshots there."""
        buffer: list[Any] = []
        generator, source, following = copy.deepcopy(self.generator), None, ""
        if state["snapshot"]:
            buffer, generator, source, following = pickle.loads(state["snapshot"])
            self.ex_iterable.load_state_dict(source)
        rows = read()
        buffer += islice(rows, self.buffer_size - len(buffer))
        slots = self._iter_random_indices(generator, self.buffer_size)
        period = -(-self.buffer_size // _DRAWS) * _DRAWS
        for count, row in enumerate(rows):
            # The next batch comes from the buffer, so it cannot show that the source resumed elsewhere.
            if following and following != _digest(row):
                break
            following = ""
            if count and count % period == 0:
                with suppress(pickle.PicklingError, TypeError, AttributeError):
                    snapshot = list(map(_compact, buffer)), generator, source, _digest(row)
                    state.update(snapshot=pickle.dumps(snapshot), given=0)
            if (count + 1) % period == 0:
                source = self.ex_iterable.state_dict()
            slot = next(slots)
            yield buffer[slot]
            buffer[slot] = row
        if following:
            raise ValueError("the source of a shuffle buffer has resumed at another row")
        generator.shuffle(buffer)
        yield from buffer


def _compact(row: Any) -> Any:
    """Copy a row out of its Arrow table, all of which would be pickled with it."""
    key, content = row
    return (key, content.take(np.arange(len(content)))) if hasattr(content, "take") else row


def _digest(row: Any) -> str:
    _, content = row
    return fingerprint(content.to_pylist() if hasattr(content, "to_pylist") else content)
