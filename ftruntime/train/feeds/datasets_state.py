"""Makes the ``state_dict`` of a stream of the library datasets exact, which leaves out shuffle buffers.

The rows keep the library's order, which differs between its releases 5.0 and 5.2. If the installed one
shuffles in a third way, nothing is changed.
"""

import copy
import pickle
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any, Final

import numpy as np
import pyarrow as pa
from datasets.iterable_dataset import (
    ArrowExamplesIterable,
    BufferShuffledExamplesIterable,
    ExamplesIterable,
    FormattedExamplesIterable,
    MappedExamplesIterable,
    RebatchedArrowExamplesIterable,
)

from .content import fingerprint, unpickled

_DRAWS: Final = 1000  # the library draws so many slots of the buffer at a time


def with_exact_state(dataset: Any) -> Any:
    """Return a copy of the stream ``dataset`` whose state includes its shuffle buffers."""
    if getattr(dataset, "_starting_state_dict", None) or (kind := _kind_with_same_order()) is None:
        return dataset
    dataset = copy.copy(dataset)
    dataset._ex_iterable = _converted(dataset._ex_iterable, kind)
    return dataset


def _converted(stage: Any, kind: type) -> Any:
    stage = copy.copy(stage)
    if hasattr(stage, "ex_iterable"):
        stage.ex_iterable = _converted(stage.ex_iterable, kind)
    if hasattr(stage, "ex_iterables"):
        stage.ex_iterables = [_converted(part, kind) for part in stage.ex_iterables]
    if type(stage) is BufferShuffledExamplesIterable:
        stage.__class__ = kind
    if isinstance(stage, MappedExamplesIterable) and isinstance(stage.ex_iterable, FormattedExamplesIterable):
        # The state would count a whole Arrow table as read once its first row is.
        source = stage.ex_iterable.ex_iterable
        if source.iter_arrow and type(source) not in (RebatchedArrowExamplesIterable, _SavedBuffer):
            stage.ex_iterable.ex_iterable = RebatchedArrowExamplesIterable(source, batch_size=1)
    return stage


@cache
def _kind_with_same_order() -> type | None:
    """Return the class of this file that shuffles as the installed library does."""
    numbers = range(_DRAWS + 20)
    for kind in (_SavedHalves, _SavedBuffer):
        with suppress(Exception):
            rows = ExamplesIterable(lambda: ((number, {}) for number in numbers), {})
            tables = ArrowExamplesIterable(lambda: ((n, pa.table({"n": [n]})) for n in numbers[:20]), {})
            plain, arrow = (
                BufferShuffledExamplesIterable(source, 7, np.random.default_rng(0))
                for source in (rows, tables)
            )
            if list(plain) == list(_converted(plain, kind)) and (
                not arrow.iter_arrow or list(arrow.iter_arrow()) == list(_converted(arrow, kind).iter_arrow())
            ):
                return kind
    return None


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
        return _converted(super().shuffle_data_sources(*args, **named), type(self))

    def shard_data_sources(self, *args: Any, **named: Any) -> Any:
        return _converted(super().shard_data_sources(*args, **named), type(self))

    def shift_rngs(self, *args: Any, **named: Any) -> Any:
        return _converted(super().shift_rngs(*args, **named), type(self))

    def __iter__(self) -> Iterator[Any]:
        return self._resumed(self.ex_iterable.__iter__)

    def _iter_arrow(self) -> Iterator[Any]:
        return self._resumed(self.ex_iterable.iter_arrow)

    def _resumed(self, read: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        state = self._state_dict or self._init_state_dict()
        for row in islice(self._shuffled(read, state), state["given"], None):
            state["given"] += 1
            yield row

    def _restored(self, state: dict[str, Any]) -> tuple[list[Any], Any, str]:
        """Put the source where the snapshot was made, and return the buffer, the generator, and the digest of
        the source's next row."""
        if not state["snapshot"]:
            return [], copy.deepcopy(self.generator), ""
        buffer, generator, source, following = unpickled(state["snapshot"])
        self.ex_iterable.load_state_dict(source)
        return buffer, generator, following

    def _shuffled(self, read: Callable[[], Iterator[Any]], state: dict[str, Any]) -> Iterator[Any]:
        """Yield the rows from the snapshot in ``state`` on, and store newer snapshots there."""
        buffer, generator, following = self._restored(state)
        rows, source = read(), None
        buffer += islice(rows, self.buffer_size - len(buffer))
        slots = self._iter_random_indices(generator, self.buffer_size)
        period = -(-self.buffer_size // _DRAWS) * _DRAWS
        for count, row in enumerate(_beginning_with(following, rows)):
            if count and count % period == 0:
                _store(state, buffer, generator, source, row)
            if (count + 1) % period == 0:
                source = self.ex_iterable.state_dict()
            slot = next(slots)
            yield buffer[slot]
            buffer[slot] = row
        generator.shuffle(buffer)
        yield from buffer


class _SavedHalves(_SavedBuffer):
    """The buffer of release 5.2, which is shuffled whenever it is full, and then keeps half of its size.

    In Arrow's format it takes and gives tables of many rows.
    """

    def _shuffled(self, read: Callable[[], Iterator[Any]], state: dict[str, Any]) -> Iterator[Any]:
        buffer, generator, following = self._restored(state)
        held, unsaved, source = sum(map(_length, buffer)), 0, None
        for row in _beginning_with(following, read()):
            if source is not None:
                _store(state, buffer, generator, source, row)
                unsaved, source = 0, None
            buffer.append(row)
            held += _length(row)
            if held >= self.buffer_size:
                keep = self.buffer_size // 2
                given, buffer = _mixed(buffer, generator, held - keep)
                held, unsaved = keep, unsaved + held - keep
                if unsaved >= _DRAWS:
                    source = self.ex_iterable.state_dict()
                yield from given
        if held:
            yield from _mixed(buffer, generator, held)[0]


def _mixed(buffer: list[Any], generator: Any, count: int) -> tuple[list[Any], list[Any]]:
    """Shuffle the rows of ``buffer``, and return the first ``count`` and the others."""
    key, content = buffer[-1]
    if isinstance(content, pa.Table):
        table = pa.concat_tables([part for _, part in buffer])
        table = table.take(generator.permutation(len(table)))
        return [(key, table[:count])], [(key, table[count:])]
    rows = [buffer[index] for index in generator.permutation(len(buffer))]
    return rows[:count], rows[count:]


def _length(row: Any) -> int:
    return len(row[1]) if isinstance(row[1], pa.Table) else 1


def _beginning_with(digest: str, rows: Iterator[Any]) -> Iterator[Any]:
    """Yield ``rows``, whose first must have the ``digest``, unless that is empty. The next batch comes from
    the buffer, so it cannot show that the source resumed elsewhere."""
    if digest:
        if (first := next(rows, None)) is None or _digest(first) != digest:
            raise ValueError("the source of a shuffle buffer has resumed at another row")
        yield first
    yield from rows


def _store(state: dict[str, Any], buffer: list[Any], generator: Any, source: Any, following: Any) -> None:
    with suppress(pickle.PicklingError, TypeError, AttributeError):
        snapshot = list(map(_compact, buffer)), generator, source, _digest(following)
        state.update(snapshot=pickle.dumps(snapshot), given=0)


def _compact(row: Any) -> Any:
    """Copy a row out of its Arrow table, all of which would be pickled with it."""
    key, content = row
    return (key, content.take(np.arange(len(content)))) if hasattr(content, "take") else row


def _digest(row: Any) -> str:
    _, content = row
    return fingerprint(content.to_pylist() if hasattr(content, "to_pylist") else content)
