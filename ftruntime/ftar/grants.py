"""Tracks which memory of this rank other members may still write to (``transport/wire.py`` has the rules).

receive slots  become    when
-------------  --------  --------------------------------------------------------
free           granted   a round begins
granted        free      the writer has no write of that round under way
               reserved  the next round cannot wait for that; spare ones are used
reserved       spare     the writer has no such write under way, or is dead;
                             on another host: has been dead for ``DRAIN_S``

A writer that stalls for good never releases its slots, and only a new process is safe from its writes. So a
rank exits when ``RESERVED_BYTES`` are reserved.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import torch

from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.ids import MemberId, Round

from .device.engine import Engine
from .waiting import failure

DRAIN_S: Final = 60.0  # a network may still deliver bytes of a peer that was reported dead
# Writes on a connection that a live peer gave up may land for as long as TCP retransmits them.
CUT_DRAIN_S: Final = 1200.0
RESERVED_BYTES: Final = 2 << 30
RESERVED_SETS: Final = 4  # this many sets of slots may be reserved, whatever their size


class Writer(NamedTuple):
    peer: MemberId
    round: Round


class Grants:
    """Tracks which peers may still write remotely into this rank's receive slots and output buffers.

    current:  the peer and round that may write into the slots in use, or None if they are free
    """

    def __init__(self, engine: Engine, clock: Callable[[], float]) -> None:
        self._engine = engine
        self._clock = clock
        self.current: Writer | None = None
        self.reserved: dict[Writer, torch.Tensor] = {}
        self.spare = [engine.allocate_slots()]  # so that a failure allocates nothing
        self._sums: dict[Writer, Sequence[torch.Tensor]] = {}  # these views keep their buffer out of use
        self.draining: dict[Writer, float] = {}  # dead writers, and when their memory is free

    def grant(self, writer: Writer, sums: Sequence[torch.Tensor]) -> None:
        assert self.current is None, "the slots are granted already"
        self.current = writer
        self._sums[writer] = sums
        for dead in [dead for dead, at in self.draining.items() if at <= self._clock()]:
            self.release(dead)

    def revoke(self) -> None:
        """Switch to spare receive slots, and set the current ones aside because a peer's delayed writes may
        still reach them. Raises Failure if too many are set aside already."""
        assert self.current is not None, "the slots are free"
        if len(self.reserved) >= max(RESERVED_SETS, RESERVED_BYTES // self._engine.received.nbytes):
            peers = ", ".join(map(str, sorted({writer.peer for writer in self.reserved})))
            reason = f"{len(self.reserved)} sets of slots are reserved for late writes of {peers}"
            raise failure(ErrorClass.LOCAL_FATAL, f"{reason}: end those processes, or check their links")
        fresh = self.spare.pop(0) if self.spare else self._engine.allocate_slots()
        self.reserved[self.current] = self._engine.swap_receive_slots(fresh)
        self.current = None

    def release(self, writer: Writer) -> None:
        """Free the memory that was granted to ``writer``, none of whose writes can land here any more."""
        self._sums.pop(writer, None)
        self.draining.pop(writer, None)
        if writer == self.current:
            self.current = None
        elif writer in self.reserved:
            self.spare.append(self.reserved.pop(writer))

    def release_dead(self, peer: MemberId, local: bool) -> None:
        for writer in [writer for writer in self.reserved if writer.peer == peer]:
            if local:
                self.release(writer)
            else:
                self.draining.setdefault(writer, self._clock() + DRAIN_S)

    @property
    def awaited(self) -> set[Writer]:
        """The (peer, round) pairs whose delayed writes still keep slots out of use, except dead peers."""
        return self.reserved.keys() - self.draining.keys()

    def is_exposed(self, buffer: torch.Tensor) -> bool:
        """Whether a peer's write from an earlier round may still reach the output buffer ``buffer``."""
        held = self._sums.values()
        return any(sums[0].untyped_storage().data_ptr() == buffer.data_ptr() for sums in held if sums)
