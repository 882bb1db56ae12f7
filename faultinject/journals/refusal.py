"""Refuses a job whose logs lack a part for good, before any of them is read."""

from pathlib import Path

import msgspec

from ftruntime.checkpoints.inventory import checkpoints_of
from ftruntime.observe._uncheckable import Loss, check_refusal, loss_in
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import where
from ftruntime.stores.durable import is_shortened
from ftruntime.stores.query import CONNECT, Connect
from ftruntime.stores.where import split_kind
from ftruntime.system.files import read_bounded


class Uncheckable(ConfigError):
    """Says why a job can never be checked, and what its user can still do."""


def refuse_uncheckable(folder: Path) -> None:
    """Raise Uncheckable if that applies to the run in ``folder``, and otherwise as ``heads_of`` does."""
    has_own_store = (folder / "store").exists()
    loss = loss_in(folder / "journals")
    if loss is None:  # release 0.10 has not marked what the store lacks
        loss = _stores_loss(folder, has_own_store)
    if loss is not None:
        raise Uncheckable(check_refusal(loss, checkpoints_of(folder), has_own_store))


def _stores_loss(folder: Path, is_own: bool) -> Loss | None:
    if is_own:
        return Loss.STORE_LOG if is_shortened(folder / "store") else None
    store = msgspec.json.decode(read_bounded(folder / CONNECT), type=Connect).store
    if (kind := split_kind(store)[0]) != "etcd":
        return None if kind == "embedded" else Loss.NO_HISTORY
    from ftruntime.stores.etcd.history import is_compacted

    return Loss.ETCD_HISTORY if is_compacted(where(store).endpoints) else None
