"""Names the hosts of nodes, and records failures against them, so that spares replace them. It also takes
that blame back."""

import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from ftruntime.launch.ranks.processes import rank_of
from ftruntime.launch.rules.cut_off import SUSPECT_S, CutOffHosts, Remedy
from ftruntime.launch.rules.failure import Failure
from ftruntime.launch.rules.job_view import JobView
from ftruntime.launch.rules.supervisor import Blame
from ftruntime.observe import inform, say, short
from ftruntime.protocol.ids import Position, Replica, Step
from ftruntime.wire import Loop

from ._fleet import Fleet, Joined, Part
from .host_records import RETURNS, Excluder

MOST_SUSPECTS: Final = 2  # hosts for one mismatch; more would use up the spares and scatter the replica
SUSPECT_FAILURES: Final = 5  # or a host on which every start fails would be preferred to one that once hung
Withdrawal = Callable[[], None]


class HostBlame:
    """Writes the records of the hosts of ``fleet`` (``host_records.py``)."""

    def __init__(self, loop: Loop, fleet: Fleet, view: JobView) -> None:
        self._loop = loop
        self._fleet = fleet
        self._records = fleet.records
        self._view = view
        self._withdrawals: dict[Blame, Withdrawal] = {}
        self._cut_off = CutOffHosts()
        self._of_cut_off: dict[Replica, dict[Position, list[Withdrawal]]] = {}  # by seat

    def host_of(self, node: str) -> str:
        """Name the host of a node that joins. Further nodes on a machine count as NAME#2 and so on."""
        fleet, machine = self._fleet, node.partition("/")[0]
        if node in fleet.hosts:  # it has reconnected
            earlier = [fleet.hosts[node]]
        else:  # an earlier launcher may have known it
            earlier = [host for host, record in self._records.all.items() if record.node == node]
        names = itertools.chain(earlier, [machine], (f"{machine}#{number}" for number in itertools.count(2)))
        host = next(name for name in names if fleet.holders.get(name) not in fleet.nodes)
        if host not in fleet.holders:
            self._records.joined(host)
        fleet.hosts[node], fleet.holders[host] = host, node
        return host

    def review(self, node: Joined) -> None:
        """Exclude a node's host if its check has failed, or readmit it if the exclusion has lapsed."""
        record = self._records[node.host]
        is_restarted = record.node != node.name  # each start of a node has a new name
        if node.report.unfit:
            self.exclude(node.name, "check", node.report.unfit)
        elif record.excluded_by == "check" or (record.excluded_by == "failures" and is_restarted):
            self._records.note(node.host, excluded_by="", reason="")
            inform(f"host {node.host} is used again")

    def exclude(self, node: str, by: Excluder, reason: str) -> None:
        host = self._fleet.hosts[node]
        before = self._records[host].excluded_by
        # A failed check replaces the launcher's own reasons, so that the host returns once the check passes.
        if not before or (by == "check" and before in ("hardware", "failures")):
            self._records.note(host, node=node, excluded_by=by, reason=short(reason))
            say(f"host {host} is excluded until {RETURNS[by]}: {reason}")

    def blame(self, replica: Replica, failure: Failure) -> None:
        fleet, status, fault = self._fleet, self._view[replica].status, failure.fault
        parts = {fleet.part(replica, position): position for position in failure.culprits}
        if not (parts and self._view.supervisor.may_blame(replica)):
            return
        accusers = (part for part in fleet.parts[replica] if part not in parts)
        if fault == "hang" and any(part.failed_unheard for part in accusers):
            return  # to a host that is cut off, all others look silent
        if fault == "wrong bits" and len(parts) > MOST_SUSPECTS:
            say(f"the mismatch of replica {replica} may come from {len(parts)} hosts, so none is replaced")
            return
        # One broken link is reported at both of its ends, so several hosts are only suspects.
        is_proved = fault == "hardware" and len(parts) == 1
        reason = failure.finding or status.verdict.reason
        for part, position in parts.items():
            if not part.node or (part.noticed and fault != "hardware"):
                continue
            host, rank = fleet.hosts[part.node], f"{rank_of(position)} of replica {replica}"
            say(f"the failure is attributed to host {host}, which ran rank {rank} ({fault})")
            doubtful = [part.node] if fault in ("crash", "hang") else []  # the script may be at fault
            for blame in self._view.supervisor.blamed(replica, doubtful):
                self._withdrawals[blame] = partial(self._withdraw, host, self._records[host].suspect)
            is_frequent = (self._records[host].failures + 1) % SUSPECT_FAILURES == 0  # also after ``admit``
            self._records.failed(host, part.node, reason, (fault != "crash" or is_frequent) and not is_proved)
            if part.assignment.first or not (fleet.job.torchrun and fleet.job.torchrun.master):
                fleet.unseat(part)  # but a script may count on rank 0 at --master-addr
            if is_proved:
                self.exclude(part.node, "hardware", reason)

    def clear(self, passed: Step | None) -> None:
        if self._withdrawals:
            supervisor, now = self._view.supervisor, self._loop.now()
            training = (replica for replica in self._fleet.parts if self._view.commits(replica, now))
            nodes = {node for replica in training for node in self._fleet.nodes_of(replica)}
            for blame in supervisor.acquit(passed, nodes):
                self._withdrawals[blame]()
            self._withdrawals = {blame: self._withdrawals[blame] for blame in supervisor.blames}

    def _withdraw(self, host: str, was_suspect: bool) -> None:
        inform(f"host {host} is no longer blamed: the failure does not depend on the host")
        self._records.withdraw(host, was_suspect)

    def cut_off(
        self, alive: list[Part], cut_off: list[Part], free: list[Joined]
    ) -> Iterator[tuple[Part, str]]:
        """Blame the parts in ``cut_off`` that spares shall replace, and yield each with the reason."""
        view, now = self._view, self._loop.now()
        running = {part.replica for part in alive if part.action == "run"}
        for replica in (replica for replica in running if view.commits(replica, now)):
            self._cut_off.trained(replica)
            self._of_cut_off.pop(replica, None)
        if not cut_off:
            return
        training = set(filter(view.contributes, running)) - {part.replica for part in cut_off}
        spares = sum(node.home is None and not self._records[node.host].suspect for node in free)
        spares -= sum(part.action != "run" for part in cut_off)  # these are about to take one
        for part in [part for part in cut_off if part.action == "run"]:
            host, seat = self._fleet.hosts[part.node], part.assignment.first
            withdrawals = self._of_cut_off.setdefault(part.replica, {}).setdefault(seat, [])
            remedy = self._cut_off.judge(part.replica, seat, training, len(running), spares, now)
            while remedy is Remedy.ACQUIT and withdrawals:
                withdrawals.pop()()
            if remedy is Remedy.REPLACE:
                spares -= 1
                was_suspect = self._records[host].suspect
                reason = f"the all-reduce keeps failing on host {host} (check its NICs and cables)"
                self._records.failed(host, part.node, reason, suspect=True)
                withdrawals.append(partial(self._withdraw, host, was_suspect))
                if not was_suspect:
                    failed_at = self._records[host].failed_at
                    self._loop.after(SUSPECT_S, partial(self._end_suspicion, host, failed_at))
                self._fleet.unseat(part)
                yield part, reason

    def _end_suspicion(self, host: str, failed_at: float) -> None:
        if self._records[host].failed_at == failed_at:  # or a later failure has renewed it
            self._records.note(host, suspect=False)
