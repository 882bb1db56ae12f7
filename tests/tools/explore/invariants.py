"""Defines the model checker's invariants, which read the actual devices and store, not leaders' views.

Other checks run where the event happens: at a device (``WorldDevice.wrong``), a rank (``nodes.py``) or the
store (``registers.py``). A *row* is an encoded job state, a *member* is one incarnation of a replica, and a
*seat* is the section of a row that holds that member's processes.
"""

from ftruntime.protocol.advance import Next
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import Lineage, MemberId
from ftruntime.protocol.intent import evaluate
from ftruntime.protocol.plan import Plan

from .layout import Row, Seat
from .under_way import UnderWay


class Invariants:
    """Checks invariants on the model checker's states. Each public method returns a message per violation."""

    def __init__(self, job: UnderWay) -> None:
        self._job = job
        self._agreed: set[tuple[int, int, int, int]] = set()
        self._compared: set[tuple[int, int]] = set()
        self._whole: dict[tuple[int, int], bool] = {}

    def state(self, row: Row) -> tuple[str, ...]:
        """Check that every device holds a state that was committed at some time."""
        job = self._job
        store = row[job.register], row[job.cut], row[job.lost]
        wrong: tuple[str, ...] = ()
        for number in row[: job.size]:
            if number and (number, *store) not in self._agreed:
                wrong += self._agrees(number, *store)
                self._agreed.add((number, *store))
        return wrong

    def _agrees(self, number: int, register: int, cut: int, lost: int) -> tuple[str, ...]:
        node, head = self._job.nodes.table[number], self._job.registers.table[register].head
        lineage = node.device.state[1]
        items = self._job.queues.items
        if head is None or head.on_chain(lineage) or lineage in items[cut] or lineage in items[lost]:
            return ()
        return (f"{node.at} holds {node.device.state}, which was never committed",)

    def at_rest(self, row: Row) -> tuple[str, ...]:
        """Check that every leader's view matches the store, as it must once nothing is in flight."""
        job, wrong = self._job, tuple[str, ...]()
        if job.bounds.losses:
            return ()
        register = row[job.register]
        for seat in range(job.seats):
            number = row[seat * job.width]
            if number and (number, register) not in self._compared:
                self._compared.add((number, register))
                wrong += self._believes(number, register)
        return wrong

    def _believes(self, number: int, register: int) -> tuple[str, ...]:
        node, store = self._job.nodes.table[number], self._job.registers.table[register]
        assert node.rank.leader is not None
        client, who = node.rank.leader.session.client, f"the leader of {node.at} is told nothing more"
        records = {record.member: record for record in client.members.records}
        if client.head != store.head:
            return (f"{who}, and has not seen the newest head",)
        if records != store.records or client.members.leased != set(store.leases):
            return (f"{who}, and is wrong about records or leases",)
        session = node.rank.leader.session
        wish = session._put_off if client.leased(session.me) else None
        if wish is not None and isinstance(evaluate(self._job.config, client, wish, session.me), Next):
            return (f"{who}, and could {wish.want.name.lower()}, but waits",)
        return ()

    # -- a commit ------------------------------------------------------------------------------------

    def committed(self, row: Row) -> tuple[str, ...]:
        """Check that enough contributors have the whole sum of a round when it is committed.

        Two must have the sum, so that a single crash cannot lose the step (design 3.3, rule 3). One is enough
        if the round has only one contributor, or if a contributor has died. If all have died, nothing is
        checked.
        """
        job = self._job
        head = job.registers.table[row[job.register]].head
        assert head is not None
        plan, wrong = head.plan, []
        having = [m for m in plan.contributors if self._has(row, m, plan)]
        living = [m for m in plan.contributors if job.leader(row, m) is not None]
        if not having and living:
            wrong.append(f"round {plan.round} is committed, and nobody alive has all of it")
        if len(living) == len(plan.contributors) and len(having) < min(2, len(living)):
            names = ", ".join(str(m) for m in having)
            wrong.append(f"round {plan.round} is committed, and only {names} has all of it")
        return tuple(wrong)

    def _has(self, row: Row, member: MemberId, plan: Plan) -> bool:
        """Whether every rank of ``member`` has all summed gradients of ``plan``, or the resulting state."""
        seat = self._job.seat(row, member)
        return seat is not None and all(self._rank_has(row[i], plan) for i in self._job.ranks(seat))

    def _rank_has(self, number: int, plan: Plan) -> bool:
        found = self._whole.get((number, plan.round))
        if found is None:
            device = self._job.nodes.table[number].device
            buffer = device.buffers.get(plan.round)
            found = device.state[1] == plan.lineage_after
            if buffer is not None and buffer.plan.lineage_after == plan.lineage_after:
                found = found or buffer.reduced == [_sum(plan)] * self._chunks(plan)
            self._whole[number, plan.round] = found
        return found

    def _chunks(self, plan: Plan) -> int:
        ftar = self._job.config.ftar
        return geometry(ftar.buckets, len(plan.ring()), ftar.chunk_bytes, ftar.slots).finished_total

    # -- a replica that lacks a GPU ------------------------------------------------------------------

    def shares(self, row: Row, register: int) -> tuple[str, ...]:
        """Check that the open round divides its gradients by its number of samples. With an elastic batch,
        also check that a shrunk replica gets one sample and a full-size replica two."""
        job, head = self._job, self._job.registers.table[register].head
        if head is None:
            return ()
        plan, wrong = head.plan, []
        counts = [sum(r.count for r in ranges) for ranges in plan.ranges]
        if plan.divisor != sum(counts):
            wrong.append(f"round {plan.round} has {sum(counts)} samples, and divides by {plan.divisor}")
        for member, count in zip(plan.contributors, counts, strict=True):
            node = job.leader(row, member)
            if node is not None and job.config.batch == "elastic" and count != (1 if node.shrunk else 2):
                kind = "shrunk" if node.shrunk else "whole"
                wrong.append(f"round {plan.round} deals {count} samples to {member}, which is {kind}")
        return tuple(wrong)

    def grows(self, row: Row, seat: Seat) -> tuple[str, ...]:
        """Check that the open round can do without the shrunk replica in ``seat``, which is exiting to
        restart with all its GPUs. The check is skipped if any other fault has occurred."""
        job, head = self._job, self._job.head(row)
        member = job.nodes.table[row[seat * job.width]].member
        if head is None or job.struck(row):
            return ()
        if member in head.plan.contributors or not head.plan.contributors:
            return (f"{member} exits to grow, but round {head.round} needs it",)
        return ()

    def ends(self, row: Row, seat: Seat) -> tuple[str, ...]:
        """Check that a member which exits at the job's end holds the last state, unless it was replaced."""
        job, head = self._job, self._job.head(row)
        node = job.nodes.table[row[seat * job.width]]
        assert node.member is not None
        if head is not None and head.current(node.member) and node.device.state[1] != head.end.lineage:
            return (f"{node.member} ends with {node.device.state}, which was rolled back",)
        return ()

    def dismissed(self, row: Row, seat: Seat) -> tuple[str, ...]:
        """Check that the replica in ``seat``, which has stopped training, does not exit with the only copy of
        the newest state. The check is skipped if processes may also crash, unnoticed by it."""
        job, head = self._job, self._job.head(row)
        node = job.nodes.table[row[seat * job.width]]
        if head is None or job.bounds.crashes or node.device.state[1] != head.end.lineage:
            return ()
        lineage = head.end.lineage
        is_saved = head.stored(lineage) or any(
            one.checkpoint.lineage == lineage for one in job.queues.items[row[job.unlisted]]
        )
        others = {job.nodes.table[number].member for number in row[: job.size] if number} - {node.member}
        if is_saved or any(member and self._holds(row, member, lineage) for member in others):
            return ()
        return (f"{node.member} exits with the only copy of step {head.end.step}",)

    # -- a rollback ----------------------------------------------------------------------------------

    def cut(self, row: Row, lineages: tuple[Lineage, ...]) -> tuple[str, ...]:
        """Check that no live member holds, or can reach, one of the ``lineages`` that a rollback discards.

        A step committed by two or more contributors must also survive a single crash.
        """
        job = self._job
        register = job.registers.table[row[job.register]]
        head, dead = register.head, job.queues.items[row[job.dead]]
        assert head is not None
        ended = [member for member in job.queues.items[row[job.ended]] if head.current(member)]
        wrong = [f"{member} has ended with a state that is rolled back" for member in ended]
        for member in register.leases:
            if head.current(member) and job.leader(row, member) is not None:
                wrong += [
                    f"{member} has {lin}, which is rolled back"
                    for lin in lineages
                    if self._holds(row, member, lin)
                ]
        for commit in head.chain:
            died = [m for m in commit.contributors if m in dead or m not in register.leases]
            if commit.lineage in lineages and len(commit.contributors) > 1 and len(died) < 2:
                wrong.append(f"step {commit.step} is rolled back, of {commit.contributors} only {died} died")
        return tuple(wrong)

    # -- a store that lost its head ------------------------------------------------------------------

    def rebuilt(self, row: Row, register: int) -> tuple[str, ...]:
        """Check that a rebuilt head keeps every committed state that a live process holds. Superseded
        processes do not count: their successors represent the replica."""
        job = self._job
        head, lost = job.registers.table[register].head, job.queues.items[row[job.lost]]
        assert head is not None
        return tuple(
            f"{job.places[i]} holds step {state[0]}, and the store's new head does not know of it"
            for i, number in enumerate(row[: job.replicas * job.width])
            if number
            and (state := job.nodes.table[number].device.state)[1] in lost
            and not head.on_chain(state[1])
        )

    def _holds(self, row: Row, member: MemberId, lineage: Lineage) -> bool:
        """Whether every rank of ``member`` holds ``lineage``, or has the sums that lead to it in one step."""
        job, seat = self._job, self._job.seat(row, member)
        assert seat is not None, "it lives"
        for i in job.ranks(seat):
            device = job.nodes.table[row[i]].device
            plans = [b.plan for b in device.buffers.values() if b.plan.lineage_after == lineage]
            ready = any(p.base.lineage == device.state[1] and self._rank_has(row[i], p) for p in plans)
            if device.state[1] != lineage and not ready:
                return False
        return True


def _sum(plan: Plan) -> tuple[object, ...]:
    """Return the symbolic sum that each chunk of the round must have: one term for each contributor."""
    pairs = zip(plan.contributors, plan.ranges, strict=True)
    return tuple(sorted((m.replica, plan.base.lineage, r) for m, r in pairs))
