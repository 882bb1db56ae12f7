"""Says what an older torch lacks, and refuses what needs a newer one, without importing it.

pyproject.toml has the lowest version for scripts without a Trainer, and this file that for everything else.
The private names of torch that differ between versions are in ``train/torch_internals.py``.
"""

from __future__ import annotations

import importlib.util
import os
import re
import runpy
import sys
from pathlib import Path
from typing import Final

# FSDP's streams differ between releases, so lower it only once ``.ci/oldest`` passes on the new one.
OLDEST_FOR_TRAINER: Final = (2, 11)
# The options that an older torchrun lacks, by their names in its parser, with the values by which it acts.
LATER_TORCHRUN_OPTIONS: Final = {
    "duplicate_stderr_filters": (),
    "duplicate_stdout_filters": (),
    "shutdown_timeout": None,
    "signals_to_handle": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
}


def torch_version() -> str:
    """Return the version of the torch that this process would import, or "" if there is none."""
    if version := getattr(sys.modules.get("torch.version"), "__version__", ""):
        return version
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return ""
    return str(runpy.run_path(str(Path(spec.origin).with_name("version.py")))["__version__"])


def _is_before(release: tuple[int, int]) -> bool:
    """A prerelease, which NVIDIA's builds are, counts as its release."""
    found = re.match(r"(\d+)\.(\d+)", torch_version())
    return found is not None and (int(found[1]), int(found[2])) < release


def is_torch_old() -> bool:
    """Return whether this torch runs only scripts without a Trainer."""
    return _is_before(OLDEST_FOR_TRAINER)


def recorder_variables() -> dict[str, str]:
    """Return the defaults that turn on gloo's flight recorder, which names the rank that hangs. It is off in
    torch 2.9. The user's size under its older name stands."""
    is_off = is_torch_old() and "TORCH_NCCL_TRACE_BUFFER_SIZE" not in os.environ
    return {"TORCH_FR_BUFFER_SIZE": "2000"} if is_off else {}  # as in later versions


def require_torch(subject: str) -> None:
    """Raise ConfigError if this torch is too old for ``subject``, which needs the Trainer or mock GPUs."""
    if is_torch_old():
        from ftruntime.protocol.errors import ConfigError  # lazy packages import this file, and stay light

        oldest = ".".join(map(str, OLDEST_FOR_TRAINER))
        raise ConfigError(
            f"{subject} needs torch {oldest} or newer, not {torch_version()}: "
            "upgrade torch, or launch one replica of a script without fthsdp's Trainer"
        )
