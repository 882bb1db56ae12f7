"""Splits the time from a replica's failure to its first gradient into phases (docs/operate.md)."""

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

PHASES: Final = ("restart", "script", "warm-up", "join", "catch-up", "gradient")
_PHASE_WORDS: Final = {
    "restart": "backoff and process start",
    "script": "script setup",
    "join": "rendezvous",
    "catch-up": "state transfer",
    "gradient": "first gradient",
}


class StartPhases:
    """Times the ``PHASES`` of this process's start. It is made when the script has built its Trainer.

    failed_at:  the Unix time at which the launcher saw the replica's previous life fail; 0 if it has not
    seconds:    the time of each phase that is over
    """

    def __init__(self, failed_at: float, wall: Callable[[], float]) -> None:
        self._wall = wall
        self._since = wall()
        age_s = _process_age_s()
        self.seconds = {"restart": round(max(0.0, self._since - age_s - failed_at), 3)} if failed_at else {}
        self.seconds["script"] = round(age_s, 3)

    def ended(self, phase: str) -> bool:
        """Record how long ``phase`` took and return True, or return False if it is not the current phase."""
        if phase in self.seconds or PHASES[PHASES.index(phase) - 1] not in self.seconds:
            return False
        now = self._wall()
        self.seconds[phase] = round(now - self._since, 3)
        self._since = now
        return True


def failed_at() -> float:
    """Return the Unix time at which this replica's previous life failed, as the launcher says, or 0."""
    try:
        return float(os.environ.get("FTHSDP_FAILED_AT", ""))
    except ValueError:
        return 0.0


def describe_return(replica: int, seconds: Mapping[str, float]) -> str:
    phases = ", ".join(f"{_PHASE_WORDS.get(phase, phase)} {value:.1f} s" for phase, value in seconds.items())
    return f"replica {replica} recovered in {sum(seconds.values()):.1f} s: {phases}"


def _process_age_s() -> float:
    try:
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    except OSError:
        return 0.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))
