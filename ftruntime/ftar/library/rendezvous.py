"""Makes the members of a round meet before a collective, which would hang if one of them were absent
(ftar/README.md).

Every member runs a small store, and a round uses the store of its first member. Each member writes to it the
round in which its process group was created, or 0 if it has no group. All read the same values, so all make
the same decision: keep the common group, or create one. A missing key identifies an absent member.

Each member writes a second key once it has given all its gradients to the library. When a collective times
out, a missing second key identifies a member whose training hangs.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from collections.abc import Callable, Iterator

from torch.distributed import Store

from ftruntime.ftar.waiting import check_given_up, failure, first_line, rest
from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.ids import MemberId, Round
from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.stores.tcp.line import DIAL_S, dial
from ftruntime.wire import Endpoint
from ftruntime.wire.gate import Sponsor

REACH_S = 5.0  # timeout of a request to a member's store
GROUPS = "group/"  # prefix of the keys that a library writes for a round's group
WORDS = re.compile(rf"({GROUPS})?(\d+)/")  # keys of a round, or of its group


class Rendezvous:
    """Lets the members of a round wait for each other in a TCPStore. It serves this member's store, whose
    address is in ``card``, and connects to those of the others."""

    def __init__(self, me: MemberId, host: str) -> None:
        self._me = me
        self._cards: dict[MemberId, str] = {}
        secret = secrets.token_hex(16)  # cards go only to ranks that have proved the job's token
        self._server = GuardedStore(Endpoint(host, 0), secret.encode(), descendants=False)
        self._own = self._server.serve(DIAL_S)
        self._sponsors: dict[MemberId, Sponsor] = {}
        self._stores: dict[MemberId, Store] = {me: self._own}
        self._last: Round = 0  # the newest round that met here
        self.card = f"{host} {self._own.port} {secret}".encode()

    def know(self, peer: MemberId, card: bytes) -> None:
        for before in [other for other in self._cards if other.replica == peer.replica and other < peer]:
            del self._cards[before]
            self.forget(before)  # or each life leaves a connection behind
        self._cards[peer] = card.decode()

    def store(self, first: MemberId) -> Store:
        """Return a connection to the store of a round's ``first`` member. If that member cannot be reached,
        raises a Failure that accuses it."""
        if first not in self._stores:
            host, port, secret = self._cards[first].split(" ")
            try:
                sponsor = Sponsor(Endpoint(host, int(port)), secret.encode(), descendants=False, redial=False)
                self._sponsors[first] = sponsor  # kept, because NCCL opens further connections
                sponsor.wait(REACH_S)
                self._stores[first] = dial(host, int(port), REACH_S)
            except (OSError, RuntimeError) as error:
                self.forget(first)
                raise failure(
                    ErrorClass.PEER_LOST, f"{first}: {first_line(error)}", (first.replica,)
                ) from None
        return self._stores[first]

    def forget(self, peer: MemberId) -> None:
        """Drop the connection to the store of ``peer``, which is gone or no longer answers."""
        if peer != self._me:
            self._stores.pop(peer, None)
        if peer in self._sponsors:
            self._sponsors.pop(peer).close()

    def close(self) -> None:
        for peer in list(self._sponsors):
            self.forget(peer)
        self._server.close()

    def come(
        self,
        round: Round,
        members: tuple[MemberId, ...],
        group: Round,
        patience: float,
        given_up: Callable[[], bool],
    ) -> bool:
        """Wait up to ``patience`` seconds for all ``members`` of ``round``, or raise a Failure that accuses
        the absent ones. Return whether the process group created in round ``group`` can be reused, which
        requires that every member still has it."""
        if members[0] == self._me:
            self._delete_old_keys(round, group)
        keys = [f"{round}/{member}" for member in members]
        with self._asking(members[0]) as store:
            store.set(f"{round}/{self._me}", str(group))
            self._wait(store, keys, members, patience, given_up)
            said = store.multi_get(keys)
        return group > 0 and all(word == said[0] for word in said)

    def submitted(self, round: Round, members: tuple[MemberId, ...]) -> None:
        """Record that this member has given all its gradients of ``round`` to the library."""
        with self._asking(members[0]) as store:
            store.set(f"{round}/submitted/{self._me}", "")

    def accuse_late(self, round: Round, members: tuple[MemberId, ...]) -> None:
        """Raise a Failure that blames the members that have not issued all their all-reduces, if any."""
        with self._asking(members[0]) as store:
            late = [member for member in members if not store.check([f"{round}/submitted/{member}"])]
        if late:
            reason = f"{', '.join(map(str, late))} did not finish computing gradients"
            raise failure(ErrorClass.PEER_LOST, reason, tuple(member.replica for member in late))

    @contextlib.contextmanager
    def _asking(self, first: MemberId) -> Iterator[Store]:
        """Yield the store of member ``first``, and turn store errors into a Failure that accuses it."""
        store = self.store(first)
        try:
            yield store
        except RuntimeError as error:
            self.forget(first)
            raise failure(ErrorClass.PEER_LOST, f"{first}: {first_line(error)}", (first.replica,)) from None

    def _wait(
        self,
        store: Store,
        keys: list[str],
        members: tuple[MemberId, ...],
        patience: float,
        given_up: Callable[[], bool],
    ) -> None:
        until = time.monotonic() + patience
        idle = 0
        while not store.check(keys):
            check_given_up(given_up)
            if time.monotonic() > until:
                absent = [member for member, key in zip(members, keys, strict=True) if not store.check([key])]
                names = ", ".join(str(member) for member in absent)
                accused = tuple(member.replica for member in absent)
                raise failure(ErrorClass.PEER_LOST, f"{names} never joined", accused)
            idle = rest(idle)

    def _delete_old_keys(self, round: Round, group: Round) -> None:
        """Delete the rendezvous keys of old rounds from this member's store. The previous round's keys stay,
        even if it failed (!), because a late member may still read them. So do those of the process group
        created in round ``group``, which NCCL or gloo may read for as long as that group exists."""
        for key in self._own.list_keys():
            said = WORDS.match(key)
            if said is not None and int(said[2]) < (group if said[1] and group else self._last):
                self._own.delete_key(key)
        self._last = round
