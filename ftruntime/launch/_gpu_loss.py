"""Tracks lost GPUs for ``--on-gpu-loss shrink``, and the ranks that can run without them (docs/cluster.md).

    event                                      reaction
    -----------------------------------------  ------------------------------------------------------
    a rank is killed, or its GPU has an error  the GPU gets a file in ``lost-gpus``
    a life starts                              on spares if there are any; else without the lost GPUs
    the model has no layout for the rest       all ranks start; if they join, the GPUs count as repaired
    a shrunk life fails                        the next one has a size that needs no padding
    two shrunk lives in a row fail             all ranks start (``supervisor.py`` counts them)
    a file is deleted, or a node joins         a replica that can have more ranks is told to grow

The files are the only record, so a health check may create and delete them, and they outlive the launcher.
"""

import contextlib
from pathlib import Path

from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.control.shrink_rules import read_rules
from ftruntime.observe import say
from ftruntime.protocol.ids import Position, Replica

from .hosts import Hosts
from .ranks.local_ranks import LAYOUTS
from .rules.job_view import ReplicaView


class GpuLoss:
    """Keeps the files of lost GPUs for the job in ``folder``. Raises OSError.

    ``lost`` holds the GPUs that had a file when the folder was last read.
    """

    def __init__(self, folder: Path, hosts: Hosts) -> None:
        self._files = folder / "lost-gpus"
        self._layouts = folder / LAYOUTS
        self._hosts = hosts
        self._files.mkdir(parents=True, exist_ok=True)
        self._refused: dict[Replica, str] = {}
        self._on_trial: dict[Replica, list[str]] = {}  # lost GPUs that a whole life uses
        self.lost: frozenset[str] = frozenset()

    def lose(self, replica: Replica, position: Position, reason: str) -> None:
        """Record that the GPU of this rank is lost."""
        if not (gpu := self._hosts.gpu(replica, position)):
            return
        path, rank = self._files / gpu, f"rank {position} of replica {replica}"

        def write() -> None:
            self._files.mkdir(exist_ok=True)
            path.write_text(f"{rank} {reason}\n")

        try:
            RUN_FOLDER.unless_stalled(write)
        except OSError as error:
            say(f"the GPU of {rank} is used again, as its loss cannot be recorded: {error}")
        else:
            say(f"the GPU of {rank} counts as lost: delete {path} when it works again")

    def whole_life_joined(self, replica: Replica) -> None:
        """Count the GPUs of ``replica`` as repaired, since it has run a warm-up step on all of them."""
        for gpu in self._on_trial.pop(replica, ()):
            with contextlib.suppress(OSError):
                RUN_FOLDER.sooner_or_later((self._files / gpu).unlink)

    def missing(self, replica: ReplicaView, veto: str) -> tuple[Position, ...]:
        """Return the positions that get no process in the life that is about to start. ``veto`` is the
        supervisor's reason why it must start with all its ranks, or ""."""
        number = replica.number
        self._on_trial.pop(number, None)
        unusable = self._unusable(number)
        try:
            missing = self._left_out(replica, unusable, veto)
        except ValueError as refusal:
            # Before its first life under this launcher a missing node may still join, so it is not reported.
            if all(unusable.values()) or replica.status.started_s is not None:
                self._start_whole(number, unusable, str(refusal))
            return ()
        self._refused.pop(number, None)
        return missing

    def can_grow(self, replica: ReplicaView, veto: str) -> bool:
        """Return whether a restart would give ``replica`` more ranks."""
        try:
            missing = self._left_out(replica, self._unusable(replica.number), veto)
        except ValueError:
            return False
        return len(missing) < len(replica.status.missing)

    def _unusable(self, replica: Replica) -> dict[Position, str]:
        with contextlib.suppress(OSError):  # if the folder cannot be read, the last list stays valid
            self.lost = RUN_FOLDER.unless_stalled(self._list_files)
        gpus = self._hosts.next_gpus(replica, self.lost)
        return {position: gpu for position, gpu in enumerate(gpus) if not gpu or gpu in self.lost}

    def _list_files(self) -> frozenset[str]:
        self._files.mkdir(exist_ok=True)  # an operator may delete the whole folder
        return frozenset(path.name for path in self._files.iterdir())

    def _left_out(
        self, replica: ReplicaView, unusable: dict[Position, str], veto: str
    ) -> tuple[Position, ...]:
        if unusable and veto:
            raise ValueError(veto)
        may_pad = not replica.status.shrunk_failures  # the padding may be why the last life has failed
        return read_rules(self._layouts).left_out(unusable, may_pad) if unusable else ()

    def _start_whole(self, replica: Replica, unusable: dict[Position, str], refusal: str) -> None:
        if self._refused.get(replica) != refusal:  # it is asked again and again while it waits for nodes
            say(f"replica {replica} cannot shrink, and starts with all ranks: {refusal}")
        self._refused[replica] = refusal
        if all(unusable.values()):
            del self._refused[replica]
            self._on_trial[replica] = list(unusable.values())
