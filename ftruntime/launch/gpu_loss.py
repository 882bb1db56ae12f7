"""``--on-gpu-loss shrink``: which GPUs are lost, and with which ranks a replica starts (docs/shrink.md).

    event                                      reaction
    -----------------------------------------  ------------------------------------------------------
    a rank is killed, or its GPU has an error  the GPU gets a file in ``lost-gpus``
    a life starts                              on spares if there are any; else without the lost GPUs
    the model has no layout for the rest       it starts whole; if it joins, those GPUs count as repaired
    two shrunk lives in a row fail             the same, unless all whole replicas are still starting
    a file is deleted, or a node joins         a replica that can have more ranks is told to grow

The files are the only record, so a health check may create and delete them, and they outlive the launcher.
"""

from __future__ import annotations

import contextlib
import re
import signal
from collections import Counter
from pathlib import Path
from typing import Final, Protocol

from ftruntime.observe import say
from ftruntime.protocol.ids import Position, Replica
from ftruntime.shrink_rules import read_rules

LAYOUTS: Final = "layouts"  # in the job's folder
TRIES: Final = 2
GPU_ERROR: Final = re.compile(
    "uncorrectable (ECC|NVLink)|unspecified launch failure|busy or unavailable|GPU is lost|fallen off the bus"
    "|invalid device ordinal|CUDA unknown error"
)


class Gpus(Protocol):
    """Names of GPUs, which are also names of files."""

    def gpu(self, replica: Replica, position: Position) -> str:
        """Of a rank of the present life; "" if its whole host is gone."""

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        """For each position of the next life; "" where there is no host."""


class LocalGpus:
    """``Gpus`` of replicas that all run on this machine, numbered as LOCAL_RANK."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks

    def gpu(self, replica: Replica, position: Position) -> str:
        return f"gpu{replica * self._ranks + position}"

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        return [self.gpu(replica, position) for position in range(self._ranks)]


def is_gpu_loss(status: int, error: str) -> bool:
    """The other ranks of its replica fail too, but of a broken connection."""
    return status == -signal.SIGKILL or GPU_ERROR.search(error) is not None


class GpuLoss:
    """Of the job in ``folder``. ``lost``: the GPUs that had a file at the last look. Raises OSError."""

    def __init__(self, folder: Path, gpus: Gpus) -> None:
        self._files, self._layouts, self._gpus = folder / "lost-gpus", folder / LAYOUTS, gpus
        self._files.mkdir(parents=True, exist_ok=True)
        self._failures: Counter[Replica] = Counter()  # of shrunk lives, in a row
        self._refused: dict[Replica, str] = {}
        self._on_trial: dict[Replica, list[str]] = {}  # lost GPUs that a whole life uses
        self.lost: frozenset[str] = frozenset()

    def lose(self, replica: Replica, position: Position, reason: str) -> None:
        """Record that the GPU of this rank is lost."""
        if not (gpu := self._gpus.gpu(replica, position)):
            return
        path = self._files / gpu
        try:
            self._files.mkdir(exist_ok=True)
            path.write_text(f"rank {replica}/{position} {reason}\n")
        except OSError as error:
            say(
                f"the GPU of rank {replica}/{position} is used again, as its loss cannot be recorded: {error}"
            )
        else:
            say(f"the GPU of rank {replica}/{position} counts as lost: delete {path} when it works again")

    def shrunk_life_ended(self, replica: Replica, by_error: bool) -> None:
        self._failures[replica] = self._failures[replica] + 1 if by_error else 0

    def whole_life_joined(self, replica: Replica) -> None:
        """It has run a warm-up step on all of its GPUs."""
        del self._failures[replica]
        for gpu in self._on_trial.pop(replica, ()):
            with contextlib.suppress(OSError):
                (self._files / gpu).unlink()

    def missing(self, replica: Replica, first: bool) -> tuple[Position, ...]:
        """The positions that get no process in the life that is about to start.

        first:  under this launcher. Its nodes may still be joining, which is no loss to report
        """
        self._on_trial.pop(replica, None)
        unusable = self._unusable(replica)
        try:
            missing = self._left_out(replica, unusable)
        except ValueError as refusal:
            if all(unusable.values()) or not first:
                self._start_whole(replica, unusable, str(refusal))
            return ()
        self._refused.pop(replica, None)
        return missing

    def can_grow(self, replica: Replica, missing: int) -> bool:
        """Whether the next life would lack fewer positions than ``missing``."""
        try:
            return len(self._left_out(replica, self._unusable(replica))) < missing
        except ValueError:
            return False

    def _unusable(self, replica: Replica) -> dict[Position, str]:
        with contextlib.suppress(OSError):  # a file system that is away has repaired nothing
            self._files.mkdir(exist_ok=True)
            self.lost = frozenset(path.name for path in self._files.iterdir())
        gpus = self._gpus.next_gpus(replica, self.lost)
        return {position: gpu for position, gpu in enumerate(gpus) if not gpu or gpu in self.lost}

    def _left_out(self, replica: Replica, unusable: dict[Position, str]) -> tuple[Position, ...]:
        if unusable and self._failures[replica] >= TRIES:
            raise ValueError(f"{TRIES} shrunk lives in a row have failed")
        return read_rules(self._layouts).left_out(unusable) if unusable else ()

    def _start_whole(self, replica: Replica, unusable: dict[Position, str], refusal: str) -> None:
        if self._refused.get(replica) != refusal:  # it is asked again and again while it waits for nodes
            say(f"replica {replica} cannot shrink, and starts with all ranks: {refusal}")
        self._refused[replica] = refusal
        if all(unusable.values()):
            del self._refused[replica], self._failures[replica]
            self._on_trial[replica] = list(unusable.values())
