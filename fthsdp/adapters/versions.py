"""Refuses releases of a framework that its adapter was not tested with, since adapters use private names."""

from __future__ import annotations

import os
import re
from importlib import metadata
from typing import Final

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.membership.failure_report import FailureReport

# The oldest and the newest release series of each package, and the extra that installs it.
TESTED: Final = {
    "transformers": ((5, 27), (5, 27), "huggingface"),
    "trl": ((1, 20), (1, 20), "huggingface"),
    "megatron-core": ((0, 16), (0, 21), "megatron"),
    "torchtitan": ((0, 3), (0, 4), "torchtitan"),
}


def require(package: str) -> tuple[int, ...]:
    """Return the release series of ``package``. Raises ConfigError if it is absent or untested.

    From then on, a refusal that the script does not catch is printed as one line.
    """
    FailureReport()
    oldest, newest, extra = TESTED[package]
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        raise ConfigError(f"{package} is not installed: install fthsdp[{extra}]") from None
    series = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if not oldest <= series <= newest and package not in os.environ.get("FTHSDP_UNTESTED", "").split(","):
        tested = " to ".join(dict.fromkeys(f"{major}.{minor}" for major, minor in (oldest, newest)))
        raise ConfigError(
            f"{package} is {version}, and its adapter is tested with {tested}: install fthsdp[{extra}], or "
            f"set FTHSDP_UNTESTED={package} and run the crash test"
        )
    return series
