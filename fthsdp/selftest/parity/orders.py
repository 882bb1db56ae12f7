"""The settings passed to the real processes of a parity job."""

from __future__ import annotations

import msgspec

from ftruntime.protocol.config import JobConfig

from .deaths import Death

ELEMENTS = 32  # float32 of a gradient bucket


class Orders(msgspec.Struct, frozen=True):
    """The job, its last step, and the scheduled deaths."""

    config: JobConfig
    steps: int
    deaths: tuple[Death, ...]
