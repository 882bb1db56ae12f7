"""Notices that a store elsewhere lacks the job's history, without which nobody can read the journals."""

import contextlib
import threading
import time
from pathlib import Path
from typing import Final

from ftruntime.observe._uncheckable import Loss, loss_in, note_loss
from ftruntime.stores import StoreUnavailable, Where

POLL_S: Final = 60.0


def watch_history(store: Where, journals: Path) -> None:
    """Mark the ``journals`` in the background, once ``store`` lacks the history. An embedded store does that
    itself. Call it only after the job has begun: until then, the next launch may name another store."""
    if store.kind != "embedded":
        threading.Thread(target=_watch, args=(store, journals), name="ft-store-history", daemon=True).start()


def _watch(store: Where, journals: Path) -> None:
    if store.kind != "etcd":
        note_loss(journals, Loss.NO_HISTORY)
        return
    from ftruntime.stores.etcd.history import is_compacted

    while loss_in(journals) is None:
        with contextlib.suppress(StoreUnavailable):
            if is_compacted(store.endpoints):
                note_loss(journals, Loss.ETCD_HISTORY)
        time.sleep(POLL_S)
