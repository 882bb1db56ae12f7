"""The settings passed to the real processes of a parity job."""

from __future__ import annotations

from typing import Any

import msgspec

from ftruntime.protocol.config import JobConfig

ELEMENTS = 32  # float32 of a gradient bucket


class Orders(msgspec.Struct, frozen=True):
    """The job, its last step, and the faults as the schedule has them."""

    config: JobConfig
    steps: int
    faults: tuple[dict[str, Any], ...]
