"""Checks that all hosts of a job write their checkpoints into the same folder (checkpoints/README.md)."""

import contextlib
import os
import secrets
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import torch.distributed as dist

from ftruntime.checkpoints.catalogue import sums_of
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.runs import NOTED_REPLICAS
from ftruntime.observe import say
from ftruntime.train.membership.failure_report import MisfitError, job_refusal
from ftruntime.train.model.replica_collectives import distinct, first_given, largest, of_first_rank

LATE_S: Final = 90.0  # by default, NFS and mounted buckets cache a folder's entries for up to 60 s
FIRST_POLL_S: Final = 0.25
LONGEST_POLL_S: Final = 4.0
REMEDY: Final = (
    "all hosts must share that folder, or set FTHSDP_CHECKPOINTS (--checkpoints) to a bucket's URL; "
    "to train without checkpoints, give the Trainer save_last=False, and no save_every or save_minutes"
)


def refuse_unshared(place: Path, position: int) -> bool:
    """Raise MisfitError if a host never sees a file that rank 0 creates in ``place``. Any error of the
    storage proves nothing, and is left to the saves. Return whether the file has shown late. All ranks of the
    replica must call it."""
    looks = position > 0 and os.environ.get("LOCAL_RANK", "0") == "0"
    if not largest(looks) or not (name := of_first_rank("" if position else _new_probe(place))):
        return False
    wait, is_late = _Wait(), False
    try:
        # The ranks meet after each look, since the script's process group may have a short timeout.
        while blind := first_given(str(place) if (looks := looks and _is_absent(place / name)) else ""):
            is_late = True
            problem = f"rank {blind.first} does not see what rank 0 writes in {blind.value}"
            if not of_first_rank(position == 0 and wait.sleep(problem)):
                raise MisfitError(
                    f"{problem}, even after {LATE_S:g} s, so no checkpoint would load: {REMEDY}"
                )
    finally:
        if position == 0:
            with contextlib.suppress(OSError):
                within(JOIN_S, (place / name).unlink)
    return is_late


class OtherReplicas:
    """Looks in the ``folder`` of a new job for the notes that ``others`` have written before they trained its
    first step with this replica. Nothing waits for a note, since the other replicas would time out."""

    def __init__(self, folder: Path, others: Iterable[int]) -> None:
        self._folder = folder
        self._others = [other for other in others if other in NOTED_REPLICAS]
        self._first_s = self._next_s = time.monotonic()

    def check(self) -> None:
        """Raise MisfitError if this host has seen none of them for too long."""
        if not (others := self._others) or (now_s := time.monotonic()) < self._next_s:
            return
        self._next_s = now_s + FIRST_POLL_S
        if not all(_is_absent(self._folder / f"weights-{other}.json") for other in others):
            self._others = []
        elif now_s >= self._first_s + LATE_S:
            raise job_refusal(
                f"this host does not see what replica {others[0]} writes in {self._folder.parent}, even "
                f"after {LATE_S:g} s, so each would have only some of the checkpoints: {REMEDY}"
            )


def lack_of_files(draft: Path, writers: int, position: int, group: dist.ProcessGroup | None) -> str:
    """Return why ``draft`` lacks the files of one of its ``writers``, or "". All ranks must call it."""
    if not of_first_rank("" if position else _unseen(draft, writers), group):
        return ""
    # After SIGTERM there is no time to wait for late files, and an older one proves as much.
    stamps = distinct(_stamp_of_settings(draft.parent), group)
    if len(stamps) == 1 and stamps[0].value:
        return ""
    wait, problem = _Wait(), ""
    while position == 0 and (problem := _unseen(draft, writers)) and wait.sleep(problem):
        pass
    problem = of_first_rank(problem, group)
    return problem and f"{problem}, even after {LATE_S:g} s: {REMEDY}"


def _unseen(draft: Path, writers: int) -> str:
    """Name a writer whose last file this host does not see. A draft that cannot be listed, or that rotation
    has deleted, is left to its publication."""
    with contextlib.suppress(OSError):
        names = set(os.listdir(draft))
        for rank in range(writers):
            # NFS may serve a listing from its cache, but asks the server for a name that it does not know.
            if sums_of(rank) not in names and not (draft / sums_of(rank)).exists():
                return f"rank 0 does not see what rank {rank} has written in {draft.parent}" if rank else ""
    return ""


def _stamp_of_settings(folder: Path) -> int:
    """Return when the run's first settings were written, or 0. Unlike the mtime, no copy has that time."""
    try:
        return min((file.stat().st_ctime_ns for file in folder.glob("settings-*.json")), default=0)
    except OSError:
        return 0


class _Wait:
    """Spaces the looks for a file that may show late."""

    def __init__(self) -> None:
        self._deadline_s = time.monotonic() + LATE_S
        self._poll_s = FIRST_POLL_S

    def sleep(self, problem: str) -> bool:
        """Sleep until the next look, or return False if the last one came after the deadline."""
        if (left_s := self._deadline_s - time.monotonic()) <= 0:
            return False
        if self._poll_s == FIRST_POLL_S:
            say(f"{problem}; waiting up to {LATE_S:g} s, since a shared file system may show new files late")
        time.sleep(min(self._poll_s, left_s + FIRST_POLL_S))
        self._poll_s = min(2 * self._poll_s, LONGEST_POLL_S)
        return True


def _new_probe(place: Path) -> str:
    """Create an empty file with a name that no host can have cached. Return that name, or "" on failure."""
    probe = place / f"probe-{secrets.token_hex(8)}"

    def create() -> str:
        place.mkdir(parents=True, exist_ok=True)
        probe.touch()
        return probe.name

    try:
        return within(JOIN_S, create)
    except OSError:
        return ""


def _is_absent(file: Path) -> bool:
    try:
        within(JOIN_S, file.stat)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False
