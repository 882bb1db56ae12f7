"""Checks that all hosts of a replica write their shards into the same folder (checkpoints/README.md)."""

from __future__ import annotations

import contextlib
import os
import secrets
import time
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.catalogue import sums_of
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.observe import say
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.model.replica_collectives import first_given, largest, of_first_rank

LATE_S: Final = 90.0  # by default, NFS and mounted buckets cache a folder's entries for up to 60 s
FIRST_POLL_S: Final = 0.25
LONGEST_POLL_S: Final = 4.0
REMEDY: Final = (
    "all hosts must share that folder, or set FTHSDP_CHECKPOINTS (--checkpoints) to a bucket's URL"
)


def refuse_unshared(place: Path, position: int) -> None:
    """Raise MisfitError if a host never sees a file that rank 0 creates in ``place``. Any error of the
    storage proves nothing, and is left to the saves. All ranks of the replica must call it."""
    looks = position > 0 and os.environ.get("LOCAL_RANK", "0") == "0"
    if not largest(looks) or not (name := of_first_rank("" if position else _new_probe(place))):
        return
    wait = _Wait()
    try:
        # The ranks meet after each look, since the script's process group may have a short timeout.
        while blind := first_given(str(place) if (looks := looks and _is_absent(place / name)) else ""):
            problem = f"rank {blind.first} does not see what rank 0 writes in {blind.value}"
            if not of_first_rank(position == 0 and wait.sleep(problem)):
                raise MisfitError(
                    f"{problem}, even after {LATE_S:g} s, so no checkpoint would load: {REMEDY}"
                )
    finally:
        if position == 0:
            with contextlib.suppress(OSError):
                within(JOIN_S, (place / name).unlink)


def await_all_files(draft: Path, writers: int) -> str:
    """Return "" once this host sees the last file of all ``writers`` in ``draft``, or else what it lacks."""
    wait = _Wait()
    try:
        while sums_of(0) in (names := set(os.listdir(draft))) or not _is_absent(draft / sums_of(0)):
            # NFS may serve a listing from its cache, but asks the server for a name that it does not know.
            unlisted = (rank for rank in range(writers) if sums_of(rank) not in names)
            if (rank := next((one for one in unlisted if not (draft / sums_of(one)).exists()), None)) is None:
                break
            problem = f"rank 0 does not see what rank {rank} has written in {draft.parent}"
            if not wait.sleep(problem):
                return f"{problem}, even after {LATE_S:g} s: {REMEDY}"
    except FileNotFoundError:  # rotation has deleted the draft, which its publication handles
        pass
    except OSError as error:
        return str(error)
    return ""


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
