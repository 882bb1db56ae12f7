"""A gRPC channel to one server of an etcd cluster, which fails over to the next after an error.

Only aetcd's messages and stubs are used, over blocking channels. Its own client supports a single server, and
its watch neither resumes after a break nor reports the revision that it has reached.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import grpc
from aetcd import rpc

from ftruntime.stores.seam import StoreUnavailable
from ftruntime.wire import Endpoint
from ftruntime.wire.fork import disconnect_port_in_children

from .tls import credentials

CALL_S: Final = 3.0  # an election takes 1 to 2 s with etcd's defaults
WATCH_S: Final = 10.0  # a watch is then reopened: gRPC's keepalive did not detect a hung server
LED: Final = (("hasleader", "true"),)  # a server without a leader refuses instead of blocking
OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),  # a new channel does not inherit the back-off of others
    ("grpc.max_receive_message_length", -1),
)


class Line:
    """A connection to one server of an etcd cluster: to ``endpoints[first]`` at the start, and to the next
    server after each failure."""

    def __init__(self, endpoints: Sequence[Endpoint], first: int) -> None:
        self._endpoints, self._turn = endpoints, first
        self._channel: grpc.Channel | None = None
        self._closed = False

    @property
    def at(self) -> Endpoint:
        return self._endpoints[self._turn % len(self._endpoints)]

    def _dial(self) -> grpc.Channel:
        """Open a channel, and read the certificates again, as they may be renewed. Raises ConfigError."""
        secret = credentials()
        disconnect_port_in_children(self.at.port)
        if secret is None:
            return grpc.insecure_channel(str(self.at), OPTIONS)
        return grpc.secure_channel(str(self.at), secret, OPTIONS)

    @contextmanager
    def _reaching(self) -> Iterator[grpc.Channel]:
        """Yield the channel. If the block fails, switch to the next server and raise StoreUnavailable."""
        if self._closed:
            raise StoreUnavailable("closed")
        try:
            channel = self._channel = self._channel or self._dial()
            yield channel
        except (grpc.RpcError, ValueError) as error:  # ValueError: it was closed meanwhile, or a ConfigError
            at, reason = self.at, error.details() if isinstance(error, grpc.RpcError) else str(error)
            self._hang_up()
            self._turn += 1
            raise StoreUnavailable(f"etcd at {at}: {reason}") from None

    def _hang_up(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()

    def range(self, key: bytes, end: bytes = b"", **options: Any) -> Any:
        """Read ``key``, or all keys from it up to ``end``; linearizable unless ``options`` say otherwise."""
        request = rpc.RangeRequest(key=key, range_end=end, **options)
        with self._reaching() as channel:
            return rpc.KVStub(channel).Range(request, CALL_S, LED)

    def was(self, key: bytes, revision: int) -> Any:
        """Return ``key`` as it was at ``revision``, or None if that is compacted or in the future."""
        with self._reaching() as channel:
            try:
                return rpc.KVStub(channel).Range(rpc.RangeRequest(key=key, revision=revision), CALL_S, LED)
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.OUT_OF_RANGE:
                    return None
                raise

    def transact(self, compare: list[Any], then: list[Any], otherwise: Sequence[Any] = ()) -> Any:
        request = rpc.TxnRequest(compare=compare, success=then, failure=otherwise)
        with self._reaching() as channel:
            return rpc.KVStub(channel).Txn(request, CALL_S, LED)

    def grant(self, seconds: int) -> int:
        """Create a lease, and return its id."""
        with self._reaching() as channel:
            return int(rpc.LeaseStub(channel).LeaseGrant(rpc.LeaseGrantRequest(TTL=seconds), CALL_S, LED).ID)

    def keep(self, lease: int) -> bool:
        """Renew ``lease``, and return False if it has ended."""
        with self._reaching() as channel:
            asked = iter([rpc.LeaseKeepAliveRequest(ID=lease)])
            return any(
                message.TTL > 0 for message in rpc.LeaseStub(channel).LeaseKeepAlive(asked, CALL_S, LED)
            )

    def watch(self, key: bytes, end: bytes, revision: int) -> Iterator[Any]:
        """Yield the changes of keys ``key`` to ``end`` from ``revision`` on, for ``WATCH_S`` seconds. Each
        response holds whole revisions."""
        create = rpc.WatchCreateRequest(key=key, range_end=end, start_revision=revision)
        with self._reaching() as channel:
            asked = iter([rpc.WatchRequest(create_request=create)])
            try:
                yield from rpc.WatchStub(channel).Watch(asked, WATCH_S, LED)
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
                    raise

    def close(self) -> None:
        """Abort blocked calls. Safe from any thread."""
        self._closed = True
        self._hang_up()
