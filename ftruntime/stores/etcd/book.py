"""Encodes and decodes a job's values in etcd. Each has a *seal*: a MAC that is keyed by the job's token."""

import time
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
from aetcd import rpc

from ftruntime.observe import Report
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import Record
from ftruntime.stores.messages import Changed, CurrentState, RankEndpoint, RankEndpoints
from ftruntime.stores.seal import Seal

from .keys import Keys

_encode = msgspec.msgpack.Encoder().encode


class Written(NamedTuple):
    """A head, and the Unix time of the write request on the writer's clock."""

    time: float
    head: Head


_head = msgspec.msgpack.Decoder(Written).decode
_record = msgspec.msgpack.Decoder(Record).decode
_seat = msgspec.msgpack.Decoder(RankEndpoint).decode
_report = msgspec.msgpack.Decoder(Report).decode


class Book:
    """Encodes and decodes a job's values in etcd. Reading one written without its token raises Unsealed."""

    def __init__(self, job: str, token: bytes) -> None:
        self.keys, self._seal = Keys(job), Seal(token)

    # -- writing -------------------------------------------------------------------------------

    def put(self, key: str, body: object = None, lease: int = 0) -> Any:
        """Return the etcd operation that writes ``body`` to ``key``, signed with the job's token."""
        value = self._seal.close(key, _encode(body))
        return rpc.RequestOp(request_put=rpc.PutRequest(key=key.encode(), value=value, lease=lease))

    def put_head(self, head: Head) -> Any:
        return self.put(self.keys.head, Written(time.time(), head))

    # -- reading -------------------------------------------------------------------------------

    def opened(self, kv: Any) -> bytes:
        """Verify the MAC of the etcd entry ``kv`` and return its body. Call it even if only the key is needed
        (!), because the MAC also authenticates the key."""
        return self._seal.open(kv.key.decode(errors="replace"), kv.value)

    def written(self, kv: Any) -> Written:
        return _head(self.opened(kv))

    def report(self, kv: Any) -> Report:
        return _report(self.opened(kv))

    def stands(self, kvs: Iterable[Any], watches: bool = True) -> CurrentState:
        """Decode etcd's entries ``kvs`` into a ``CurrentState``. It has the ranks' endpoints and, if
        ``watches`` is set, the head, records and leases."""
        head, records, leased, seats = None, [], [], []
        for kv in kvs:
            body = self.opened(kv)
            kind, numbers = self.keys.named(kv.key)
            if kind == "head":
                head = _head(body).head
            elif kind == "record":
                records.append(_record(body))
            elif kind == "lease":
                leased.append(MemberId(*numbers))
            elif kind == "seat":
                seats.append(_seat(body))
        view = s.View(head, tuple(records), tuple(leased)) if watches else None
        return CurrentState(view, tuple(seats))

    def news(self, event: Any) -> Changed | RankEndpoints | None:
        """Decode a watch event; None if it is irrelevant to members."""
        live = event.type == event.PUT
        body = self.opened(event.kv) if live else b""  # deletions cannot be authenticated
        kind, numbers = self.keys.named(event.kv.key)
        if kind == "lease":
            return Changed(s.LeaseChanged(MemberId(*numbers), live))
        if not live or kind == "life":
            return None
        if kind == "head":
            return Changed(s.HeadChanged(_head(body).head))
        if kind == "record":
            return Changed(s.RecordChanged(_record(body)))
        return RankEndpoints((_seat(body),))
