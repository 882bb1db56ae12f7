"""Consensus stores that members reach over the network. Each serves a job's *register*: its head, records and
leases (``ftruntime.protocol.register``)."""

from __future__ import annotations

from .client import EmbeddedClient
from .content import StoreContent
from .durable import DurableRegister, history_of
from .embedded import EmbeddedStore
from .messages import Changed, CurrentState, RankEndpoint, RankEndpoints
from .messages import RankEndpoint as Seat  # this and the two names below: those of the first release
from .seam import Client, StoreCallbacks, StoreOptions, StoreUnavailable
from .seam import StoreCallbacks as Ears
from .seam import StoreUnavailable as Away
from .threaded import Backend, ThreadedClient
from .wal import DamagedLog, WriteAheadLog
from .where import FORMS, Where, backend, connect, read_status, where

__all__ = [
    "FORMS",
    "Away",
    "Backend",
    "Changed",
    "Client",
    "CurrentState",
    "DamagedLog",
    "DurableRegister",
    "Ears",
    "EmbeddedClient",
    "EmbeddedStore",
    "RankEndpoint",
    "RankEndpoints",
    "Seat",
    "StoreCallbacks",
    "StoreContent",
    "StoreOptions",
    "StoreUnavailable",
    "ThreadedClient",
    "Where",
    "WriteAheadLog",
    "backend",
    "connect",
    "history_of",
    "read_status",
    "where",
]
