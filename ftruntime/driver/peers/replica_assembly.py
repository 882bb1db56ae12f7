"""Delays a replica's registration until all of its ranks have started.

Processes of one replica start at different times: minutes apart when thousands read the same files. A leader
that registered alone would treat ranks that are still starting as hung, and end its replica.
"""

from collections.abc import Callable, Iterable

from ftruntime.protocol.ids import Position, Replica
from ftruntime.stores import RankEndpoint
from ftruntime.wire import Loop

REPORT_S = 30.0  # until missing ranks count as a failure; doubled after each report


class ReplicaAssembly:
    """Calls ``begin`` once the ranks at the positions ``awaited`` have announced endpoints in ``life``, and
    the subtrees of the ``children`` are connected.

    over:    whether ``begin`` has been called
    absent:  is called at growing intervals with the ``missing`` positions and the seconds waited so far
    """

    def __init__(
        self,
        loop: Loop,
        replica: Replica,
        life: int,
        awaited: Iterable[Position],
        begin: Callable[[], object],
        absent: Callable[[list[Position], float], object],
        children: Iterable[Position] = (),
    ) -> None:
        self._loop = loop
        self._replica = replica
        self._life = life
        self._begin = begin
        self._absent = absent
        self.over = False
        self.missing = set(awaited)
        self.unconnected = set(children)
        self._since = loop.now()
        if self.missing:
            loop.after(REPORT_S, lambda: self._report(REPORT_S))
        else:
            loop.soon(self._end)

    def _end(self) -> None:
        if not (self.over or self.missing or self.unconnected):
            self.over = True
            self._begin()

    def connected(self, child: Position) -> None:
        """Record that all ranks of the subtree of ``child`` are connected."""
        self.unconnected.discard(child)
        self._loop.soon(self._end)

    def update_endpoints(self, endpoints: Iterable[RankEndpoint]) -> None:
        """Record which ranks have published an endpoint. Stop waiting if a later life of this replica has
        published one: the store then rejects this life's endpoints, and it exits when it registers (!)."""
        lives = [(s.life, s.position) for s in endpoints if s.replica == self._replica]
        here = {position for life, position in lives if life == self._life}
        if any(life > self._life for life, _ in lives):
            self.missing.clear()
            self.unconnected.clear()
        self.missing -= here
        if not (self.over or self.missing):
            self._loop.soon(self._end)

    def _report(self, waited: float) -> None:
        if self.missing:
            self._absent(sorted(self.missing), self._loop.now() - self._since)
            self._loop.after(waited, lambda: self._report(2 * waited))
