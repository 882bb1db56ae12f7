"""Marks a job that ``fthsdp check`` can no longer judge, so that its ranks stop writing their journals.

The mark is the file ``incomplete`` among the journals. Whoever destroys a part of the evidence, or finds that
it is gone, creates it. It holds a ``Loss``, or nothing if the disk was full or release 0.10 has made it.
"""

import contextlib
import enum
import shlex
from pathlib import Path
from typing import Final

from ftruntime.health.limits import LIVES_KEPT

from .messages import inform

INCOMPLETE: Final = "incomplete"


class Loss(enum.StrEnum):
    """Says what the check lacks."""

    UNKNOWN = ""
    OLD_STARTS = "starts"
    OLD_ENTRIES = "size"
    STORE_LOG = "store"
    ETCD_HISTORY = "etcd"
    NO_HISTORY = "no-history"

    @property
    def is_of_store(self) -> bool:
        return self in (Loss.STORE_LOG, Loss.ETCD_HISTORY, Loss.NO_HISTORY)


_REASONS: Final = {
    Loss.UNKNOWN: "its event logs lack entries, as after a full disk",
    Loss.OLD_STARTS: f"only the event logs of a replica's last {LIVES_KEPT} starts are kept",
    Loss.OLD_ENTRIES: "an event log has outgrown FTHSDP_LOG_MB",
    Loss.STORE_LOG: "its store has shortened its log",
    Loss.ETCD_HISTORY: "its etcd has compacted its history",
    Loss.NO_HISTORY: "its kind of store keeps no history",
}


def loss_in(journals: Path) -> Loss | None:
    """Return why the job with these ``journals`` cannot be checked, or None if it has no mark."""
    mark = journals / INCOMPLETE
    try:
        return Loss(mark.read_text(encoding="ascii")) if mark.exists() else None
    except ValueError:  # of a later release
        return Loss.UNKNOWN
    except OSError:
        return None


def note_loss(journals: Path, loss: Loss) -> None:
    """Mark the job, unless it has a mark. Of all its processes, only the one that does so prints a line."""
    if _create(journals, loss):
        inform(
            f"`fthsdp check` cannot judge this job, because {_REASONS[loss]}; so its ranks stop writing "
            "event logs, which does not affect the training"
        )


def copy_loss(journals: Path, loss: Loss | None) -> None:
    """Give a node's own ``journals`` the mark that the launcher's have. A job that has lost its store gets a
    new one with a whole history, so such a mark can also go."""
    if loss is not None:
        _create(journals, loss)
    elif (own := loss_in(journals)) is not None and own.is_of_store:
        with contextlib.suppress(OSError):
            (journals / INCOMPLETE).unlink()


def _create(journals: Path, loss: Loss) -> bool:
    try:
        (journals / INCOMPLETE).touch(exist_ok=False)
    except OSError:
        return False
    with contextlib.suppress(OSError):  # a full disk may still take the empty file
        (journals / INCOMPLETE).write_text(loss, encoding="ascii")
    return True


def check_refusal(loss: Loss, checkpoints: Path, has_own_store: bool) -> str:
    """Return why a job cannot be checked, and what its user can still do."""
    store = "" if has_own_store else ", and without --store"
    return (
        f"{_REASONS[loss]}; to check its further steps, launch it in a new --folder with --history "
        f"--begin-with {shlex.quote(str(checkpoints))}{store}"
    )
