"""Reads ``job.json``, to which leaders write their ``JobConfig``, beside the ranks' logs (*journals*)."""

from pathlib import Path
from typing import Final

import msgspec

from ftruntime.protocol.config import JobConfig

CONFIG: Final = "job.json"


def has_config(journals: Path) -> bool:
    """Whether the folder ``journals`` has ``job.json``, which shows that a rank has made its Trainer."""
    return (journals / CONFIG).exists()


def noted_config(journals: Path) -> JobConfig | None:
    """Return the job configuration in ``journals``/job.json, or None if that is missing or unreadable."""
    try:
        return msgspec.json.decode((journals / CONFIG).read_bytes(), type=JobConfig)
    except OSError, msgspec.MsgspecError:
        return None
