"""Puts the virtual operating system in place of the real one. This cannot be undone.

It must happen before the runtime is imported, because modules keep what they find then, such as a clock in a
default argument. Native libraries should be imported earlier.
"""

import os
import random
import tempfile
from typing import Any, Final

from . import bucket, console, files, libc, network, processes, signals, threads
from .disk import ROOT, Folder, disk
from .kernel import kernel
from .memory import memory

TEMPORARY: Final = f"{ROOT}/tmp"
_seed: Final = random.Random.seed


def _seed_from_entropy(generator: random.Random, a: Any = None, version: int = 2) -> None:
    _seed(generator, kernel.entropy.getrandbits(64) if a is None else a, version)


_ENTROPY: Final[dict[Any, dict[str, Any]]] = {
    os: {"urandom": kernel.entropy.randbytes},
    random: {"_urandom": kernel.entropy.randbytes},
    random.Random: {"seed": _seed_from_entropy},
}


def install() -> None:
    parts = (threads, network, files, libc, console, signals, processes)
    for calls in (_ENTROPY, *(part.CALLS for part in parts)):
        for owner, replacements in calls.items():
            for name, replacement in replacements.items():
                setattr(owner, name, replacement)
    bucket.install()
    kernel.on_switch.append(memory.load)


def boot(seed: int) -> None:
    """Begin a simulation, with no host, no process and an empty disk."""
    kernel.boot(seed)
    random.seed(seed)
    for part in (network.network, disk, console.console, processes.interpreter):
        part.boot()
    disk.put(TEMPORARY, Folder())
    tempfile.tempdir = TEMPORARY
