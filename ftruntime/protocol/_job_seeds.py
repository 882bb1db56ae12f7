"""Keeps the script's seed in ``JobConfig.initial_digest``.

There it names the run, keeps out a replica with another seed, and is stored wherever the settings are.
"""

import re
from typing import NamedTuple

from .config import JobConfig


class JobSeeds(NamedTuple):
    """The seeds of a job's ``order`` of samples, and of its other ``draws``. Both are 0 for an unseeded
    script, and for a job that began before release 0.9."""

    order: int = 0
    draws: int = 0

    @classmethod
    def of(cls, config: JobConfig) -> JobSeeds:
        found = re.search(r"-seeds-(\d+)-(\d+)-", config.initial_digest)
        return cls(int(found[1]), int(found[2])) if found else cls()

    @property
    def tag(self) -> str:
        """The text that stands between the digest of the state and that of the data."""
        return f"-seeds-{self.order}-{self.draws}-" if any(self) else ""
