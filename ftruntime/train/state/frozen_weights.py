"""Leaves frozen parameters out of a copy of the state, if the job's checkpoints hold them already.

Whether one has changed is decided for each copy, by a checksum of all its bytes. ``requires_grad`` only says
which to examine, and version counters miss a hook that writes through ``.data``.
"""

import bisect
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from ftruntime.driver.checksums import range_check
from ftruntime.driver.compute_memory import ComputeMemory, OnHost, block_check, host_copy
from ftruntime.system.memory import Bytes, mapped
from ftruntime.train.model.tensor_memory import bytes_of, local

from .state_sample import stride_of
from .state_tensor import Part
from .training_state import State

# Fewer frozen bytes are not worth a file on which all checkpoints depend.
LEAST_BYTES: Final = 256 << 10
LEAST_SHARE: Final = 0.1


class Fingerprint(NamedTuple):
    """Identifies the bytes of one view of the state. ``sample`` has those that a ``StateSampler`` reads.

    ``checksum`` is the hash that names stored files. ``device_sums`` is the checksum by which replicas
    compare their states, for which the bytes stay on the GPU.
    """

    size: int
    checksum: bytes
    sample: Bytes
    device_sums: bytes = b""

    @classmethod
    def of(cls, view: Any, memory: ComputeMemory) -> Fingerprint:
        """Identify ``view``, which lies in ``memory`` or is a host copy of one that does."""
        home = OnHost() if isinstance(view, np.ndarray) else memory
        sample = home.fetch(view[:: stride_of(len(view))]).copy()
        return cls(len(view), block_check(home, view, None), sample, _device_sums(memory, view))


def _device_sums(memory: ComputeMemory, view: Any, after: Any = None) -> bytes:
    """Return b"" on a CPU, and on a GPU that is too full, as it may be in the save after an error."""
    checksums = getattr(memory, "checksums", None)
    try:
        return checksums([view], after or memory.mark()) if checksums else b""
    except torch.OutOfMemoryError:
        return b""


class PartialCopy:
    """A copy of the state, as one of ``pieces`` for each view. ``frozen`` identifies the views that
    checkpoints share, whose pieces may be None.

    Within a view it is sliced like a whole copy. A missing piece then gives its sample, or else zeros that
    take no memory and only serve for their shape (!).
    """

    def __init__(self, pieces: Sequence[Bytes | None], frozen: Mapping[int, Fingerprint]) -> None:
        self.pieces = pieces
        self.frozen = frozen
        sizes = [frozen[at].size if piece is None else len(piece) for at, piece in enumerate(pieces)]
        self._starts = [0, *itertools.accumulate(sizes)]

    @cached_property
    def _zeros(self) -> Bytes:
        return np.frombuffer(mapped(max(one.size for one in self.frozen.values())), np.uint8)

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, place: slice) -> Bytes:
        start, stop, stride = place.indices(len(self))
        view = bisect.bisect_right(self._starts, start, hi=len(self.pieces)) - 1
        if (piece := self.pieces[view]) is not None:
            return piece[start - self._starts[view] : stop - self._starts[view] : stride]
        return self._zeros[: stop - start] if place.step is None else self.frozen[view].sample


class FrozenWeights:
    """Knows which frozen parameters of ``state`` are in checkpoints. Any thread may use it.

    recall:   yields the bytes of a part as each checkpoint has them. Without it, nothing is left out
    parts:    the frozen parameters by view, or none if they are too few
    stored:   those that checkpoints hold. One that a checkpoint shows changed is dropped for good
    swapped:  the views that the script has changed in a pause, so that later pauses copy them
    """

    def __init__(
        self, state: State, memory: ComputeMemory, recall: Callable[[Part], Iterator[Bytes]] | None = None
    ) -> None:
        self._state = state
        self._memory = memory
        self._recall = recall
        self.parts = {} if recall is None or state.stand_ins else _frozen_parts(state)
        self.stored: Mapping[int, Fingerprint] = {}
        self.swapped: set[int] = set()
        self._is_noted = False

    def note_stored(self, frozen: Mapping[int, Fingerprint]) -> None:
        """Take in that a checkpoint holds ``frozen``."""
        self.stored = {at: one for at, one in frozen.items() if at in self.stored or not self._is_noted}
        self._is_noted = True

    def fingerprints(self) -> dict[int, Fingerprint]:
        views = self._state.views() if self.parts else []
        return {at: Fingerprint.of(views[at], self._memory) for at in self.parts}

    def copy(
        self,
        views: Sequence[Any],
        copy_views: Callable[[Sequence[Any]], Bytes],
        after: Any = None,
        wanted: Collection[int] = (),
    ) -> PartialCopy:
        """Copy ``views``, except for stored ones that are unchanged after the device event ``after`` and not
        ``wanted``. ``copy_views`` gets all others first, because an update waits for those."""
        stored = self.stored
        pieces = _copied(views, stored.keys() - set(wanted), copy_views)
        frozen = {at: one for at, one in stored.items() if self.fits(views[at], one, after)}
        for at in stored:
            if pieces[at] is None and at not in frozen:
                pieces[at] = self._private(views[at], after)
        return PartialCopy(pieces, frozen)

    def at_rest(self, views: Sequence[Any]) -> PartialCopy:
        """Return a copy of ``views`` that is valid for as long as they do not change."""
        pieces = _copied(views, self.parts, lambda rest: host_copy(self._memory, rest))
        for at in self.parts if self._memory.on_cpu else ():
            pieces[at] = self._memory.fetch(views[at])
        return PartialCopy(pieces, self.fingerprints())

    def split(self, whole: Bytes) -> PartialCopy:
        """Find the views that checkpoints can share in a ``whole`` copy."""
        sizes = (local(part.tensor).nbytes for part in self._state.stored)
        # What follows the parameters stays one piece: an update may be rebuilding the optimizer's parts.
        of_parameters = itertools.islice(filter(None, sizes), max(self.parts, default=-1) + 1)
        pieces = np.split(whole, list(itertools.accumulate(of_parameters)))
        if not self._is_noted:
            return PartialCopy(pieces, {at: Fingerprint.of(pieces[at], self._memory) for at in self.parts})
        same = {at: one for at, one in self.stored.items() if range_check(pieces[at]) == one.checksum}
        return PartialCopy(pieces, same)

    def fits(self, view: Any, expected: Fingerprint, after: Any = None) -> bool:
        if expected.device_sums and (found := _device_sums(self._memory, view, after)):
            return (len(view), found) == (expected.size, expected.device_sums)
        return len(view) == expected.size and block_check(self._memory, view, after) == expected.checksum

    def piece(self, copy: PartialCopy, view: int) -> Bytes:
        """Return a view of ``copy``. One that it has left out comes from the model, or from a checkpoint if
        the script has changed it since. Raises OSError."""
        if (piece := copy.pieces[view]) is not None:
            return piece
        assert self._recall is not None
        part = self.parts[view]
        for found in itertools.chain([self._private(bytes_of(part.tensor))], self._recall(part)):
            if range_check(found) == copy.frozen[view].checksum:
                return found
        self.stored = {}
        raise OSError(f"the script has changed {part.name}, and no readable checkpoint has its earlier value")

    def _private(self, view: Any, after: Any = None) -> Bytes:
        fetched = self._memory.fetch(view, after)
        return fetched.copy() if self._memory.on_cpu else fetched


def _copied(
    views: Sequence[Any], omitted: Collection[int], copy_views: Callable[[Sequence[Any]], Bytes]
) -> list[Bytes | None]:
    rest = [view[:0] if at in omitted else view for at, view in enumerate(views)]
    pieces = np.split(copy_views(rest), list(itertools.accumulate(map(len, rest[:-1]))))
    return [None if at in omitted else piece for at, piece in enumerate(pieces)]


def _frozen_parts(state: State) -> dict[int, Part]:
    parts = [part for part in state.parts if local(part.tensor).numel()]
    frozen = {at: part for at, part in enumerate(parts) if part.path in state.frozen_paths}
    size, total = (sum(local(part.tensor).nbytes for part in some) for some in (frozen.values(), parts))
    return frozen if size >= max(LEAST_BYTES, LEAST_SHARE * total) else {}
