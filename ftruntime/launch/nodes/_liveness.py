"""Decides when a node is silent, and when its ranks count as gone. It does no I/O.

    the node                              its ranks count as gone
    ------------------------------------  -------------------------------------------------------------
    does not end ranks that were killed   at once if it is gone, and else after ``SILENT_TICKS``
    is silent                             if a spare was reachable all the while: a launcher that is
                                          itself cut off must not restart the job. They are kept while
                                          their replica commits steps. After a first step, the only replica is
                                          kept for ``grace_s``; the only copy also until spares suffice
    has closed its connection, or a new   the same, also without a spare; with one, there is no grace
    node has taken over its host
    is silent, and a replica that trains  the same, also without a spare
    gets SIGTERM
    is silent while others reconnect      not yet, since thousands take a while

Giving up a rank that still lives is safe, because the next life of its replica fences it (design 3.2).
"""

from collections.abc import Iterator
from typing import Final

from ftruntime.health.failure_causes import Limit
from ftruntime.health.heartbeat import Condition, Vitals, combined
from ftruntime.launch.rules.job_view import JobView
from ftruntime.protocol.ids import Replica

from ._fleet import Fleet, Joined, Part
from .node_messages import HEARTBEAT_S

SILENT_TICKS: Final = 10  # a node that has not reported for this long is dropped
NEW_TICKS: Final = 60  # unless it has joined within so many, and has no ranks yet


class Liveness:
    """Judges the nodes of ``fleet`` by the ticks at which they were last heard."""

    def __init__(self, fleet: Fleet, view: JobView) -> None:
        self._fleet = fleet
        self._view = view
        self._first_ticks: dict[str, int] = {}  # at which each node first joined
        self._returned: set[str] = set()  # the nodes that have come back with ranks since none was silent
        self._returned_tick = 0  # at which the last of them did

    def joined(self, node: Joined, part: Part | None) -> None:
        """Take in a connection of ``node``, which may still run a ``part``."""
        self._first_ticks.setdefault(node.name, node.joined_tick)
        # A node counts once, or one with a bad link could put off the loss of another for ever.
        if part and (not part.node or self.is_silent(part)) and node.name not in self._returned:
            self._returned.add(node.name)
            self._returned_tick = node.joined_tick

    def may_still_run(self, replica: Replica) -> bool:
        """Whether nodes that have yet to reconnect may run the ranks of an earlier launcher."""
        awaited_tick = 0 if replica in self._fleet.parts else self._returned_tick
        return self._view.adopts and self._fleet.tick < awaited_tick + SILENT_TICKS

    def is_silent(self, one: Part | Joined) -> bool:
        return one.seen_tick < self._fleet.tick - SILENT_TICKS // 3

    def is_long_silent(self, one: Part | Joined) -> bool:
        return one.seen_tick < self._fleet.tick - SILENT_TICKS

    def vitals(self, replica: Replica) -> Vitals:
        parts = [part for part in self._fleet.parts.get(replica, ()) if part.pids]
        if any(self.is_silent(part) and part.living for part in parts):
            # Ranks that wait for a silent host are stalled, and could free their own hosts.
            heard = combined([part.vitals for part in parts if not self.is_silent(part)])
            if heard.condition is not Condition.BUSY:
                return Vitals(Condition.UNREACHABLE)
            # A sum without the silent host's last count would pass for an advance.
            advances = sum(part.vitals.advances for part in parts)
            return heard._replace(site=0, unchanged_s=0.0, cleanup=None, advances=advances)
        unchanged_s = min((part.vitals.unchanged_s for part in parts), default=0.0)
        return combined([part.vitals for part in parts])._replace(unchanged_s=unchanged_s)

    def silent_nodes(self) -> Iterator[tuple[Joined, str]]:
        """Yield the nodes to drop in this tick, each with the reason."""
        tick, busy = self._fleet.tick, self._fleet.busy
        long_ago = tick - SILENT_TICKS
        for name, node in self._fleet.nodes.items():
            if tick - node.joined_tick < NEW_TICKS and not node.report.pids:
                # A new node imports torch, which holds its interpreter's lock while the libraries load.
                if name in busy:
                    busy[name].seen_tick = tick
                if node.seen_tick < long_ago:
                    node.silent_tick = tick
            elif node.seen_tick < long_ago:
                yield node, f"silent for {SILENT_TICKS * HEARTBEAT_S:g} s"

    def lost_parts(
        self, alive: list[Part], free: list[Joined], now: float
    ) -> Iterator[tuple[Part, Limit | None]]:
        """Yield the parts to give up in this tick, each with the deadline that it has missed. Give up each
        before asking for the next, since that ends its replica's other parts."""
        long_ago = self._fleet.tick - SILENT_TICKS
        # A spare that has been heard all the while shows that the launcher itself is not cut off.
        spares = sum(
            max(one.joined_tick, one.silent_tick) <= long_ago and not self.is_silent(one) for one in free
        )
        # A preempted replica cannot save while it takes a dead one for a holder that stays.
        preempted = {part.replica for part in alive if part.action == "notice"}
        silent = {part.replica for part in alive if self.is_silent(part)}
        is_urgent = any(map(self._view.contributes, preempted - silent))
        if not silent:
            self._returned.clear()
        awaits_others = self._returned_tick >= long_ago and not is_urgent  # it may only wait for its turn
        for part in alive:
            if part.action == "kill" and (part.node not in self._fleet.nodes or part.action_tick < long_ago):
                yield part, None
            elif part.seen_tick >= long_ago or awaits_others or self._view.commits(part.replica, now):
                continue
            elif (limit := self._missed_limit(part, spares, is_urgent, silent)) is not None:
                spares -= 1
                yield part, limit

    def _missed_limit(self, part: Part, spares: int, is_urgent: bool, silent: set[Replica]) -> Limit | None:
        """Return the longest deadline that a silent node has missed, or None if it is still awaited."""
        is_dead = part.hung_up or self._has_successor(part)
        if not (spares > 0 or is_urgent or is_dead):
            return None
        view, parts = self._view, self._fleet.alive(part.replica)
        lacking, silent_s = sum(map(self.is_silent, parts)), (self._fleet.tick - part.seen_tick) * HEARTBEAT_S
        grace_s = view.supervisor.grace_s(part.replica, silent, lacking < len(parts), view.config.timeouts)
        # To give up the only copy is in vain, if the replica then lacks hosts for its restart.
        is_only_copy = view.supervisor.holds_only_copy(part.replica, silent)
        is_in_vain = is_only_copy and spares < lacking and not (is_urgent or is_dead)
        if (is_in_vain or silent_s <= grace_s) and not (spares > 0 and is_dead):
            return None
        if SILENT_TICKS * HEARTBEAT_S < grace_s < silent_s:
            return Limit("timeouts.rollback_grace", grace_s)
        return Limit("", SILENT_TICKS * HEARTBEAT_S)

    def _has_successor(self, part: Part) -> bool:
        """Whether a node has started on the machine of a silent one, and has been heard for long enough that
        the old one would have reconnected. The machine has then been rebooted."""
        machine = part.node.partition("/")[0] + "/"
        for name, first_tick in reversed(self._first_ticks.items()):
            if first_tick <= part.seen_tick:
                break
            node = self._fleet.nodes.get(name)
            if node and name.startswith(machine) and node.seen_tick - node.joined_tick > SILENT_TICKS:
                return True
        return False
