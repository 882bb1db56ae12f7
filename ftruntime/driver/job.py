"""The settings of one process: its identity, the store's address, and the job's configuration."""

from pathlib import Path

import msgspec

from ftruntime.observe import Observe
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import Position, Replica
from ftruntime.protocol.proximity import Place
from ftruntime.protocol.shrink import ShrunkLayout
from ftruntime.stores import Where


class Settings(msgspec.Struct, frozen=True):
    """Describes one rank's process to its driver.

    life:         how many times the launcher has started this replica before
    interface:    the network interface to listen and dial on (``wire.local_address``); "" selects the one
                  that reaches the store
    bulk_bps:     the bandwidth limit for catch-up, in bytes per second; 0 means no limit
    journal:      the file for this process's event log, or None to write no log
    audit:        whether the journal includes digests, gradients and sums for the checker; for small models
    checkpoints:  the checkpoint folder, or None to write no checkpoints
    observe:      the settings for logs, metrics and status reports
    positions:    the positions that run, if ranks that behave alike are run only once; empty means all
    layout:       the replica's layout, if the replica has shrunk because it lacks GPUs
    description:  the encoded settings that other processes see (``protocol/description.py``); by default they
                  are those of ``config``
    stateless:    whether the trainee lacks the job's initial state, so the replica must fetch or restore one
    place:        where the replica lies in the network (``protocol/proximity.py``)
    fallbacks:    the paths that the job may take in place of ``config.ftar.sums`` (``ftar/choice.py``)
    saves_initial: whether the initial state is stored, so that the job can roll back to it
    """

    config: JobConfig
    replica: Replica
    position: Position
    life: int
    store: Where
    token: str
    interface: str = ""
    bulk_bps: float = 0.0
    journal: Path | None = None
    audit: bool = False
    checkpoints: Path | None = None
    observe: Observe = Observe()
    positions: tuple[Position, ...] = ()
    layout: ShrunkLayout | None = None
    description: bytes = b""
    stateless: bool = False
    place: Place = ()
    fallbacks: tuple[str, ...] = ()
    saves_initial: bool = True
