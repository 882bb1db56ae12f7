"""Hears which nodes still run the ranks of an earlier launcher, before a new one chooses its checkpoint."""

import math
from collections.abc import Callable
from typing import Final

from ftruntime.launch.terms import Term
from ftruntime.observe import inform
from ftruntime.wire import Connection, Endpoint, Handlers, Listener, Loop, PeerIdentity, decoder

from .node_messages import HEARTBEAT_S, NodeReport

GATHER_S: Final = 15.0  # for nodes to notice that their launcher is gone, and for that one to see a new term
STRAGGLE_S: Final = 6.0  # after the first node, for those that are still dialling an old address
NOBODY_S: Final = 60.0  # for the first node; name servers keep an old address for a while
_decode = decoder(NodeReport)


def listen_error(at: Endpoint, error: OSError) -> OSError:
    return OSError(f"cannot listen at {at}: {error.strerror}; choose another --port")


class RollCall:
    """Listens for nodes ``at`` the launcher's port, and gives them no order. It answers one question, after
    which the nodes dial again. Raises OSError."""

    def __init__(self, at: Endpoint, token: bytes, who: PeerIdentity) -> None:
        self._at = at
        self._token = token
        self._who = who
        self._loop = Loop()
        self._began_s = self._loop.now()
        self._gathered_s = self._began_s + NOBODY_S
        self._saving_s = -math.inf  # the last sign of a last save
        self._ranks_seen_s: dict[Connection, float] = {}
        self._with_ranks: set[str] = set()  # the names of those nodes

    def finds_ranks(self) -> bool:
        """Return whether any node has ranks."""
        inform(f"the store is empty: asking the nodes that join at {self._at} whether ranks live on")
        self._listen_until(lambda: self._has_ranks() or self._loop.now() > self._gathered_s)
        return self._has_ranks()

    def await_last_saves(self, term: Term, notice_s: float) -> None:
        """Wait until the ranks of earlier terms have saved and exited. Their nodes tell them to do so when
        they meet this launcher, unless their own launcher has. The wait ends ``notice_s`` after the last
        sign of a save."""
        writes: set[float] = set()

        def is_over() -> bool:
            state, now = term.earlier_state(), self._loop.now()
            if state == "saving" and (written_s := term.earlier_written_s()) and written_s not in writes:
                writes.add(written_s)
                self._saving_s = now
            is_saving = state == "saving" or self._has_ranks()
            return state == "ended" or now > max(self._gathered_s, self._saving_s) + notice_s * is_saving

        if not is_over():
            inform(
                f"this launcher takes over the job: the nodes that join at {self._at} first save its state"
            )
        self._listen_until(is_over)

    def _has_ranks(self) -> bool:
        return any(self._loop.now() < seen_s + GATHER_S for seen_s in self._ranks_seen_s.values())

    def _listen_until(self, is_over: Callable[[], bool]) -> None:
        loop, at = self._loop, self._at
        try:
            listener = Listener(
                loop, at.host, at.port, self._token, lambda: self._who, _decode, self._connected
            )
        except OSError as error:
            raise listen_error(at, error) from None

        def look() -> None:
            if not is_over():
                loop.after(HEARTBEAT_S, look)
                return
            listener.close()
            listener.drop_unproved()
            for connection in self._ranks_seen_s:
                connection.close()
            loop.stop()

        loop.soon(look)
        loop.run()

    def _connected(self, connection: Connection, who: PeerIdentity) -> Handlers:
        def reported(report: NodeReport, payload: object) -> None:
            self._ranks_seen_s[connection] = self._loop.now() if report.pids else -math.inf
            if report.pids and report.vitals.is_saving:
                self._saving_s = self._loop.now()
            if report.pids and report.name not in self._with_ranks:  # thousands take a while to arrive
                self._with_ranks.add(report.name)
                self._gathered_s = max(self._gathered_s, self._loop.now() + STRAGGLE_S)

        if not self._ranks_seen_s:
            self._gathered_s = max(self._began_s + GATHER_S, self._loop.now() + STRAGGLE_S)
        self._ranks_seen_s[connection] = -math.inf
        return Handlers(reported)
