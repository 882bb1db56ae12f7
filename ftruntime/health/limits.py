"""Reads the per-process limits that an operator sets in the environment (docs/operate.md). Each function
raises ConfigError for an invalid value.
"""

import contextlib
import math
import os
from collections.abc import Mapping
from typing import Final

from ftruntime.protocol.errors import ConfigError

NOTICE_S: Final = 25.0  # torchrun and Kubernetes kill 30 s after SIGTERM
HANG_S: Final = 600.0
LOG_MB: Final = 64.0
COMPILE_CACHE_MB: Final = 2000.0
LIVES_KEPT: Final = 16  # of a rank, whose journals and error output stay on disk


def notice_seconds(variables: Mapping[str, str] = os.environ) -> float:
    """Return how long a process may take to exit after SIGTERM, unless it saves. With 0 it exits at once."""
    return _amount(variables, "FTHSDP_NOTICE_SECONDS", NOTICE_S, "seconds")


def hang_seconds(variables: Mapping[str, str] = os.environ) -> float:
    """How long a process may hang, or wait to join its job. The value 0 gives infinity."""
    return _amount(variables, "FTHSDP_HANG_SECONDS", HANG_S, "seconds") or math.inf


def full_limit_s(hang_s: float, step_s: float) -> float:
    """Return the limit ``hang_s`` for a job with steps of ``step_s``. A lowered one does not grow."""
    return max(hang_s, 2 * step_s) if hang_s >= HANG_S else hang_s


def last_save_seconds() -> float:
    """Return for how long a last save is tried if no SIGTERM has come. That is never for ever."""
    return hang_seconds() if hang_seconds() < math.inf else HANG_S


def log_bytes(variables: Mapping[str, str] = os.environ) -> float:
    """The size at which a log or journal is rotated. The value 0 gives infinity."""
    return _amount(variables, "FTHSDP_LOG_MB", LOG_MB, "megabytes") * 1e6 or math.inf


def compile_cache_bytes(variables: Mapping[str, str] = os.environ) -> int:
    """How much of other hosts' compile caches a spare copies. With 0 a node neither copies nor serves any."""
    return int(_amount(variables, "FTHSDP_COMPILE_CACHE_MB", COMPILE_CACHE_MB, "megabytes") * 1e6)


def _amount(variables: Mapping[str, str], name: str, default: float, unit: str) -> float:
    given = variables.get(name) or str(default)
    with contextlib.suppress(ValueError):
        if 0 <= float(given) < 1e6:
            return float(given)
    raise ConfigError(f"{name} is {given!r}: it must be a number of {unit}, from 0 to 999999")
