"""The settings of one process: its identity, the store's address, and the job's configuration."""

from __future__ import annotations

from pathlib import Path

import msgspec

from ftruntime.observe import Observe
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import Position, Replica
from ftruntime.protocol.shrink import ShrunkLayout
from ftruntime.stores import Where


class Settings(msgspec.Struct, frozen=True):
    """Describes one rank's process to its driver.

    life:         how often its launcher has started this replica before
    interface:    where it listens and dials from (``wire.local_address``); "": where it reaches the store
    bulk_bps:     bytes a second that catch-up may take at most; 0: no limit
    journal:      file for the event log of this process; None: none is written
    audit:        write digests, gradients and sums into the journal, for the checker; for small models
    checkpoints:  folder of checkpoints; None: none are written
    observe:      the settings for its logs, metrics and status reports
    positions:    the positions that run, if ranks that behave alike are run only once; empty: all
    layout:       the layout of its replica, if that has shrunk because it lacks GPUs
    description:  the encoded settings that other processes see (``protocol/description.py``); by default they
                  are those of ``config``
    stateless:    the trainee does not hold the job's initial state, so the replica fetches or restores one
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
