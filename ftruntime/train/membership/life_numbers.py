"""Numbers the lives of a replica that torchrun starts (docs/cluster.md).

torchrun's restart count differs between the nodes of a replica, and begins at 0 on a node that was replaced.
So rank 0 asks the job's store for the number and passes it to the other ranks through torchrun's store.
"""

import functools
import os
import secrets
import time
from collections.abc import Mapping
from typing import Final

import msgspec
import torch.distributed as dist
from torch.distributed import PrefixStore, Store

from ftruntime.control.preflight import refuse_second
from ftruntime.driver.handlers.wait_reports import LATE_TICKS, REPEAT_TICKS, TICK_S, StartupWait
from ftruntime.health.limits import hang_seconds
from ftruntime.observe import say
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import RankEndpoint, StoreCallbacks, connect
from ftruntime.wire import Loop, PeerIdentity, checked_token
from ftruntime.wire.handshake import is_refusal

from .environment import Environment, life_of, under_torchrun
from .srun import needs_meeting, srun_store

NEXT_LIFE: Final = "fthsdp/next-life"  # in torchrun's store, in case the job's store loses its content
POLL_S: Final = 0.02


def replica_store() -> tuple[PrefixStore, int, int]:
    """Return a torch store that only this life uses, with this process's rank and the world size.

    The keys get a prefix, because torchrun's store keeps those of dead ranks.
    """
    if under_torchrun():
        return _torchrun_store()
    store, rank, ranks = srun_store() if needs_meeting() else next(dist.rendezvous("env://"))
    return PrefixStore(f"life-{life_of()}", store), rank, ranks


@functools.cache
def _torchrun_store() -> tuple[PrefixStore, int, int]:
    store, rank, ranks = next(dist.rendezvous("env://"))
    return PrefixStore(agree_on_prefix(store, rank, ranks), store), rank, ranks


def agree_on_prefix(store: Store, rank: int, ranks: int) -> str:
    """Return a new prefix for keys in ``store``, the same at all ranks. Keys that earlier lives have left
    there do not affect the result. Raises ConfigError.

    Rank 0 chooses the prefix. Each other rank asks for it under a new random key, and so cannot read an old
    answer. A request that rank 0 sees may be from an earlier life, so rank 0 keeps answering until every rank
    has confirmed the prefix.
    """
    own = f"fthsdp/{secrets.token_hex(8)}"
    if rank:
        store.set(f"fthsdp/request/{rank}", own)
        prefix = store.get(own).decode()
        store.set(f"fthsdp/request/{rank}", prefix)
        return prefix
    missing = list(range(1, ranks))
    since = time.monotonic()
    warn_s = LATE_TICKS * TICK_S
    while missing := [other for other in missing if not _confirmed(store, other, own)]:
        waited_s = time.monotonic() - since
        problem = f"rank {missing[0]} and {len(missing) - 1} more have not started after {waited_s:.0f} s"
        if waited_s > hang_seconds():
            raise ConfigError(f"{problem} (FTHSDP_HANG_SECONDS)")
        if waited_s > warn_s:
            warn_s += REPEAT_TICKS * TICK_S
            say(f"rank 0 waits: {problem}")
        time.sleep(POLL_S)
    return own


def _confirmed(store: Store, rank: int, prefix: str) -> bool:
    key = f"fthsdp/request/{rank}"
    request = store.get(key).decode() if store.check([key]) else ""
    if request not in ("", prefix):
        store.set(request, prefix)
    return request == prefix


def counted(me: Environment, job: str, variables: Mapping[str, str] = os.environ) -> Environment:
    """Return ``me`` with ``life`` set to a restart number that this replica has not used before. All of its
    ranks get the same number.

    Waits for the job's store, unless FTHSDP_LIFE is set. Raises ConfigError if the replica runs already.
    """
    if not under_torchrun(variables):
        return me
    store = replica_store()[0]
    if me.position == 0:
        life = max(me.life, store.underlying_store.add(NEXT_LIFE, 0))
        if not variables.get("FTHSDP_LIFE"):
            life = max(life, lives_before(me, job))
            refuse_second(me.store, checked_token(me.token), job, me.replica)
        store.underlying_store.set(NEXT_LIFE, str(life + 1))
        store.set("life", str(life))
    return msgspec.structs.replace(me, life=int(store.get("life")))


def lives_before(me: Environment, job: str) -> int:
    """Ask the job's store how many lives of this replica have registered or announced an endpoint. Raises
    ConfigError."""
    view, endpoints = read_store(me, job)
    known = me.replicas if view.head is None else len(view.head.incarnations)
    if me.replicas != known and me.checkpoints is None:
        raise ConfigError(
            f"FTHSDP_REPLICAS is {me.replicas}, but the job at {me.store} has {known} replicas: set it to "
            f"{known}, since only a job with FTHSDP_CHECKPOINTS can continue with another number"
        )
    registered = 0 if view.head is None else view.head.latest(me.replica)
    return max([0, registered, *(rank.life + 1 for rank in endpoints if rank.replica == me.replica)])


def read_store(me: Environment, job: str, quiet_s: float = 0.0) -> tuple[s.View, list[RankEndpoint]]:
    """Wait for the job's store, and return its content and the endpoints that it lists. The first
    ``quiet_s`` of the wait are not reported. Raises ConfigError."""
    loop = Loop()
    views: list[s.View] = []
    endpoints: list[RankEndpoint] = []
    wait = StartupWait(me.replica, me.store)
    since = loop.now()

    def answered(call: int, view: object) -> None:
        assert isinstance(view, s.View)
        views.append(view)
        loop.stop()

    def ask() -> None:
        """Request the store's content every ``TICK_S`` seconds, since requests are lost while it is down."""
        if client.reason and (is_refusal(client.reason) or loop.now() >= since + quiet_s):
            wait.failed(client.reason)
        client.ask(1, s.Read(linearizable=True))
        loop.after(TICK_S, ask)

    who = PeerIdentity("observer", job, me.replica, me.position)
    callbacks = StoreCallbacks(answered, None, endpoints.extend)
    client = connect(loop, me.store, checked_token(me.token), who, callbacks)
    try:
        ask()
        loop.run()
    finally:
        client.close()
    return views[0], endpoints
