"""One emulated process: the protocol of a rank, its mock GPU, and its links to the others.

This driver only executes effects. Device completions, messages and timers reach the protocol as events. Log
entries about a device record what the device actually did.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from faultinject import Phase
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.errors import ErrorClass, ErrorReport, passes_differ
from ftruntime.protocol.geometry import Geometry, geometry
from ftruntime.protocol.ids import Address
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.task import Part, Task

from ..cluster.network import CONTROL_BYTES, HOST
from ..devices.corpus import Samples
from ..devices.memory import OutOfMemory
from ..engine.kernel import Handler
from . import link_errors as broken_links
from . import shard_effects
from .ftar_model import GIVE_UP
from .process_faults import asks_doomed_donor, kernel_fails, send_spoilt, sends_range
from .process_state import ProcessState
from .resending import Resending
from .ring_buffers import RingBuffers


class Process(ProcessState):
    """A rank's process. ``CARRY_OUT`` maps each effect of the protocol to its handler."""

    __slots__ = ()

    # -- events ----------------------------------------------------------------------------------

    def handle(self, event: Any, now: float) -> None:
        """Give ``event`` to the rank's protocol, and carry out the effects that it returns."""
        if self.job.alike.deferred_lanes:
            self.job.alike.settle(self.lane)
        if self.deaf:
            self._keep(self.handler, event)
            return
        for effect in self.step(event, now):
            CARRY_OUT[type(effect)](self, effect, now)
            if not self.alive:
                return  # a fault fell due, or it ended itself

    def on_chunk(self, chunk: m.Chunk, now: float) -> None:
        """Put a chunk from the left neighbour into its receive slot, and tell the protocol."""
        if self.deaf:
            self._keep(self.chunk_handler, chunk)
            return
        buffers = self.rings.get(chunk.round)
        if buffers is None:
            return  # of a round that is over here; its slots are gone
        buffers.incoming[chunk.seq % len(buffers.incoming)] = chunk.data
        for effect in self.hear_chunk(buffers.left, chunk, now):
            if type(effect) is f.Post:
                self.post(effect, now)
            else:
                CARRY_OUT[type(effect)](self, effect, now)
                if not self.alive:
                    return

    def _keep(self, handler: Handler, event: Any) -> None:
        """Queue the event if the process is paused; drop it if the process is hung or dead."""
        if self.backlog is not None:
            self.backlog.append((handler, event))

    def on_tap(self, event: e.Received, now: float) -> None:
        """Store a summed chunk that was forwarded to this rank during catch-up, and tell the protocol."""
        if self.deaf:
            self._keep(self.on_tap, event)
            return
        self.tapped = event.message.data  # type: ignore[attr-defined]
        self.handle(event, now)

    def on_range(self, event: e.Received, now: float) -> None:
        """Verify the checksum of a received part of a donor's state, and pass it to the protocol."""
        if self.deaf:
            self._keep(self.on_range, event)
            return
        message = event.message
        assert isinstance(message, m.RangeData)
        self.tapped = message.data
        intact = self.device.intact(message.index, message.data)
        if intact != message.intact:
            fields = (message.lineage, message.index, message.replica, message.incarnation)
            event = e.Received(event.source, m.RangeData(*fields, intact, message.data))
        self.handle(event, now)

    def on_clock(self, event: e.TimerFired, now: float) -> None:
        """Pass a chunk timeout to the protocol. Usually the chunk's round has already ended, and the timeout
        is dropped."""
        if event.tag in self.rank.member.shares:
            self.handle(event, now)

    def on_last_bucket(self, event: e.BucketReady, now: float) -> None:
        """Free the activations at the end of the backward pass, and tell the hub and the protocol of it."""
        if self.job.alike.deferred_lanes:
            self.job.alike.settle(self.lane)
        if self.deaf:
            self._keep(self.on_last_bucket, event)
            return
        if self.computing == event.round:
            self.computed()
            if self.leads:
                self.job.the_hub.enters(self, Phase.FTAR, event.round, now)
        self.handle(event, now)

    def computed(self) -> None:
        """Free the device's activations, because the backward pass has ended."""
        self.computing = -1
        self.device.computed()

    def on_changed(self, event: e.Applied, now: float) -> None:
        """Log that the device has finished an optimizer step or loaded a state, and tell the protocol."""
        if self.job.alike.deferred_lanes:
            self.job.alike.settle(self.lane)
        if self.deaf:
            self._keep(self.on_changed, event)
            return
        entry, self.pending = self.pending, None
        assert entry is not None, "a device finished what it was not told to do"
        if entry:  # empty: the log has it already
            entry[1] = now
            self.job.log(entry)
        if event.round >= 0 and self.device.step % self.job.resources_every == 0:
            used = self.device.resources()
            used["rings"], used["shares"] = len(self.rings), len(self.rank.member.shares)
            counts = {name: count * self.weight for name, count in used.items()}
            self.job.log(self.entry("resources", now, self.device.step, self.weight, counts))
        self.handle(event, now)

    # -- pause and resume ------------------------------------------------------------------------

    def pause(self) -> None:
        """Stop the process as SIGSTOP does. Its events are queued until ``resume``."""
        self.job.alike.settle(self.lane)
        if not self.deaf:
            self.backlog, self.deaf = [], True
            self.job.hosts.report_heartbeat(self, self.job.kernel.now)

    def resume(self, now: float) -> None:
        """SIGCONT: handle the queued events in order."""
        self.job.alike.settle(self.lane)
        backlog, self.backlog = self.backlog, None
        self.deaf = not self.alive or self.stuck
        self.job.hosts.report_heartbeat(self, now)
        for handler, event in backlog or ():
            handler(event, now)

    def stick(self, now: float) -> None:
        """Make the process hang: it stays alive, but handles no event."""
        self.job.alike.settle(self.lane)
        if self.incarnation and self.alive and not self.stuck:
            self.job.log(self.entry("hangs", now))
        self.stuck = self.deaf = True
        self.job.hosts.report_heartbeat(self, now)

    def die(self) -> None:
        self.job.alike.settle(self.lane)
        self.alive, self.deaf, self.backlog = False, True, None

    # -- messages --------------------------------------------------------------------------------

    def post(self, effect: f.Post, now: float) -> None:
        """Reduce one chunk and forward it to the next rank of the ring. This is the emulator's hot path."""
        buffers = self.rings[effect.round]
        give, take = effect.give, effect.take
        if take >= 0:
            data = buffers.take(take, buffers.incoming[take % len(buffers.incoming)])
            if give < 0:
                return
        elif effect.filled:
            data = buffers.slots[give % len(buffers.slots)]
        else:
            data = buffers.produce(give)
        buffers.slots[give % len(buffers.slots)] = data
        if effect.send:
            self.sent += 1
            size = buffers.sizes[give]
            start = now + size * buffers.reduce_s
            if buffers.network.faulty:
                arrival = buffers.network.arrival(self.address, buffers.target, size, start)
                if buffers.network.doubled and buffers.right is not None:
                    chunk = m.Chunk(effect.round, buffers.incarnation, give, effect.push, data)
                    buffers.at(arrival, buffers.right, chunk)
            else:  # Network.arrival, for one link
                free, nic = buffers.free, buffers.nic
                if free[nic] > start:
                    start = free[nic]
                free[nic] = start = start + size * buffers.byte_s
                arrival = start + buffers.latency_s
            chunk = m.Chunk(effect.round, buffers.incarnation, give, effect.push, data)
            if buffers.slow or arrival == math.inf:
                self._deliver_chunk(buffers, chunk, arrival, now)
            else:
                buffers.at(arrival, buffers.right, chunk)

    def _deliver_chunk(self, buffers: RingBuffers, chunk: m.Chunk, arrival: float, now: float) -> None:
        """Deliver a chunk on the slow path, which is taken if the neighbour is dead, a fault is
        active, or the sender needs a ``Sent`` event."""
        if buffers.right is None:
            broken_links.refused(self, buffers.target, now, now)
            return
        if arrival == math.inf:
            broken_links.failed(self, buffers.target, chunk.round, now)
            return
        if not send_spoilt(self, buffers, chunk, arrival):
            buffers.at(arrival, buffers.right, chunk)
        if self.job.completions:
            self.lane.at(arrival, self.handler, e.Sent(chunk.round, chunk.seq + 1))

    def send(self, effect: f.Send, now: float) -> None:
        """Send a message to a rank of another replica or of the own one."""
        to, message = effect.to, effect.message
        if to[0] != self.address[0]:
            size = HOST if type(message) in FETCH else CONTROL_BYTES
            if self.faults is not None:
                asks_doomed_donor(self, message, to, now)
            self._transmit(to, message, size, now, Process.handle)
        elif self.unsent or self.job.network.touched(self.address, now):
            if to not in self.unsent:  # the link may fail, and the message then needs retries
                self.unsent[to] = deque()
                self.job.kernel.at(now, Resending(self, to, now).again, None)
            self.unsent[to].append(message)
        elif self.job.folds is not None:
            self.job.folds.tell(self, to, message, now)
        else:
            self._tell_near(to, message, now)

    def _tell_near(self, to: Address, message: m.Message, now: float) -> None:
        """Send ``message`` to a rank of the same replica over a healthy link, bypassing the fault model."""
        found = self.near.get(to[1])
        if found is None:
            latency, _ = self.job.network.link(self.address, to)
            mate = self.mates.get(to[1])
            found = self.near[to[1]] = latency, None if mate is None else mate.handler
        self.sent += 1
        self.tell_mate(to, found[1], message, now + found[0])

    def tell_mate(self, to: Address, hearer: Handler | None, message: m.Message, arrival: float) -> None:
        """Deliver ``message`` within the replica. ``hearer`` is the receiver's handler, or None if remote."""
        job, kernel, kind = self.job, self.job.kernel, type(message)
        ordered = False
        if kind is m.Vote:
            ordered = self._note_vote(message.yes, arrival)  # type: ignore[attr-defined]
        elif kind is m.Sealed or kind is m.Fetched:
            ordered = True  # the combined answer depends on the order of arrival
        if hearer is None:
            assert job.crossing is not None, f"position {to[1]} is run nowhere"
            job.crossing.tell(self, to, message, arrival, ordered)
        elif ordered:
            kernel.in_order(arrival, self.address, hearer, e.Received(self.address, message))
        elif kind is m.Vote:
            kernel.vote(arrival, hearer, e.Received(self.address, message))
        else:
            kernel.at(arrival, hearer, e.Received(self.address, message))
        if kind is m.Vote and not ordered:
            if job.votes is not None:
                job.votes.append(self)
        elif kind is m.Seal:
            job.lanes[to[1]].voting = True  # what it answers may end the round without any vote

    def _note_vote(self, yes: bool, arrival: float) -> bool:
        """Record an outgoing vote, and return whether it must be delivered in order of sender.

        A parent forwards only the first "no" that it gets. So order matters for a "no", and for any later
        vote of this process that has the same ``arrival`` time.
        """
        if not yes:
            self.no_at = arrival
        return self.no_at == arrival

    def _transmit(
        self,
        to: Address,
        message: m.Message,
        size: int,
        now: float,
        handler: Callable[[Process, Any, float], None],
        extra: float = 0.0,
    ) -> None:
        """Send ``message`` to a rank of another replica. If that rank is dead, the connection is refused."""
        job = self.job
        self.sent += 1
        arrival = job.network.arrival(self.address, to, size, now)
        if arrival == math.inf:
            broken_links.failed(self, to, getattr(message, "round", -1), now)
            return
        target = job.processes.get(to)
        if target is not None and target.alive and target.member.incarnation:
            bound = target.handler if handler is Process.handle else handler.__get__(target)
            at = self.lane.at if type(message) in RING else job.kernel.at
            at(arrival + extra, bound, e.Received(self.address, message))
            if job.network.faulty and job.network.doubled:
                at(arrival + extra, bound, e.Received(self.address, message))
        else:
            broken_links.refused(self, to, arrival + (arrival - now), now)

    def post_tap(self, effect: f.PostTap, now: float) -> None:
        """Forward one piece of the summed gradients to a recovering rank."""
        sums = self.device.buffer(effect.round)
        if self.ftar is None:
            data = sums.finished(effect.index)
        else:  # the protocol cuts external sums into fewer pieces than the ring has chunks
            pieces = self.job.config.ftar.shape(1).finished_total
            first, end = (at * max(sums.done, pieces) // pieces for at in (effect.index, effect.index + 1))
            data = [(index, sums.finished(index)) for index in range(first, end)]
        message = m.Tap(effect.round, self.member.incarnation, effect.index, data)
        self._transmit(effect.to, message, self.job.config.ftar.chunk_bytes, now, Process.on_tap)

    def store_tap(self, effect: f.StoreTap, now: float) -> None:
        for index, data in [(effect.index, self.tapped)] if self.ftar is None else self.tapped:
            self.device.buffer(effect.round).store(index, data)

    def send_range(self, effect: f.SendRange, now: float) -> None:
        """Send part of a state snapshot to a recovering rank, over the host network, not the ring's NIC."""
        data = self.device.range_data(effect.lineage, effect.index)
        fields = (effect.lineage, effect.index, self.member.replica, self.member.incarnation)
        seconds, data = sends_range(self, data)
        shared = self.job.network.rings_per_nic
        uplink = self.job.network.uplink_byte_s(self.address, effect.to) * self.job.host_bps
        seconds *= max(shared[self.address[0]], shared[effect.to[0]], uplink)
        message = m.RangeData(*fields, True, data)
        self.host_free = max(now, self.host_free) + seconds
        self._transmit(effect.to, message, HOST, now, Process.on_range, extra=self.host_free - now)

    # -- compute ---------------------------------------------------------------------------------

    def launch(self, effect: f.Launch, now: float) -> None:
        """Run the forward and backward pass, and schedule a ``BucketReady`` for each bucket."""
        plan, task = effect.plan, effect.task
        if kernel_fails(self, now):
            return
        # A step that reuses its gradients does not wait for the loader.
        fed_at = now if self.faults is None or effect.reuse else self.faults.waits_for_samples(now)
        if fed_at > now:
            self.job.hosts.report_wait(self, fed_at, now)
        begin = max(self.warm_at, fed_at)
        try:
            ranges = task.ranges[effect.kept :]
            samples = self.job.read(ranges)
            expected: list[int] = []
            if self.job.config.duplicates(plan.base.step) and not (
                effect.reuse and self.device.can_reuse(ranges)
            ):
                expected, begin = self.device.first_pass(ranges, samples.corpus, effect.kept > 0, begin)
            if effect.kept:
                launched = self.device.accumulate(ranges, samples.corpus, begin)
            else:
                launched = self.device.launch(ranges, samples.corpus, effect.reuse, begin)
            self._open_ring(plan, task, zeros=False)
        except OutOfMemory as error:
            self.die_of(f"{error}", now)
            return
        if not (launched.finite or task.strict):
            self.die_of("the gradient is not a number", now)
            return
        self._note_computed(plan, samples, launched.reused, now)
        if self.rank.leader is not None:
            self._began_at, self._step_s = now, max(launched.ready[-1] - now, self.device.compute_s)
        if self.leads:
            self.job.the_hub.computing(self, launched.ready[0], now)
            if not launched.reused:
                self.job.kernel.at(begin, self.handler, e.UpdateKnown(plan, UPDATE_SETTINGS))
        if expected and (wrong := self.device.differing_bucket(expected)) >= 0:
            self.job.kernel.at(launched.ready[wrong], self._miscomputed, passes_differ(plan.base.step, wrong))
            return
        if self.job.config.stragglers != "ignore" and not (launched.reused or effect.kept):
            took = e.Computed(plan.base.step, sample_count(ranges), self.device.compute_s)
            self.job.kernel.at(launched.ready[-1], self.handler, took)
        if task.attest and not launched.reused:
            shard_effects.attest(self, ranges, launched.ready[-1], tried=False)
        last = len(launched.ready) - 1
        at = self.job.kernel.at if self.leads else self.lane.at  # a leader's events reach the hub
        for bucket, ready in enumerate(launched.ready):
            bad = task.strict and self.device.not_finite and not bucket
            when = self.job.kernel.at if bad else at  # causes a no vote, which affects other lanes
            when(ready, self.hears_ready(bucket == last), e.BucketReady(plan.round, bucket, not bad))
        if self.stall:
            self.job.kernel.at(launched.ready[-1] + STALL_AFTER_S, self._stick, None)

    def hears_ready(self, last: bool) -> Handler:
        """Return the handler for a ``BucketReady`` event. The ``last`` bucket has a handler of its own."""
        return self.on_last_bucket if last else self.handler

    def _note_computed(self, plan: Plan, samples: Samples, reused: bool, now: float) -> None:
        """Log that the device has begun to compute, or has reused earlier gradients."""
        device = self.device
        if reused:
            self.job.log(self.entry("reused", now, plan.round, samples.ranges, device.grads_for_log()))
        else:
            inputs = [device.lineage, device.digest(), samples.ranges, samples.corpus.digest]
            self.job.log(self.entry("computed", now, plan.round, *inputs, device.grads_for_log()))
        self.computing = plan.round

    def _miscomputed(self, reason: str, now: float) -> None:
        if self.alive:
            self.die_of(reason, now)

    def _stick(self, _: object, now: float) -> None:
        self.stick(now)

    def _open_ring(self, plan: Plan, task: Task, zeros: bool) -> None:
        shape = self._shape(task)
        tapped = bool(task.learners)
        exchange = self.device.exchange(plan.round, shape, task.index, tapped=tapped, zeros=zeros)
        assert task.right is not None
        self.job.alike.opened(self.address[1], task, plan.round, shape, exchange)
        self.lane.voting = self.job.config.scalars == 0  # without scalars, no Measure announces the vote
        self.job.network.share_uplink(self.address, task.right.replica, plan.ring())
        job, right = self.job, self.job.processes.get((task.right.replica, self.address[1]))
        hears = None if right is None else right.chunk_handler
        slow = right is None or job.completions or self.faults is not None
        self.rings[plan.round] = RingBuffers(
            exchange, shape, task, self.member, self.lane, job.network, job.reduce_s, hears, slow
        )

    def _shape(self, task: Task) -> Geometry:
        ftar = self.job.config.ftar
        return geometry(ftar.buckets, task.members, ftar.chunk_bytes, ftar.slots)

    def hold(self, effect: f.Hold, now: float) -> None:
        """Allocate buffers for the sums of a round that this rank applies without contributing."""
        plan, task = effect.plan, effect.task
        try:
            if task.part is Part.ZEROS:
                self._open_ring(plan, task, zeros=True)
            else:
                assert task.tap is not None
                self.device.hold(plan.round, self._shape(task), plan.contributors.index(task.tap))
        except OutOfMemory as error:
            self.die_of(f"{error}", now)

    def measure(self, effect: f.Measure, now: float) -> None:
        if self.leads:
            self.job.the_hub.enters(self, Phase.VOTE, effect.round, now)
        if self._step_s is not None:
            self._step_s = max(self._step_s, now - self._began_at)  # with the all-reduce
        self.lane.votes(now)
        self.lane.at(now, self.handler, e.Measured(effect.round, self.device.measure(effect.round)))

    def apply(self, effect: f.Apply, now: float) -> None:
        """Run the optimizer step. It is logged when the device has completed it."""
        if self.leads:
            self.job.the_hub.enters(self, Phase.APPLY, effect.plan.round, now)
        if kernel_fails(self, now):
            return
        plan, device = effect.plan, self.device
        contributing = self.member in plan.contributors
        base = [device.lineage, device.digest()]
        reduced = device.reduced_for_log(plan.round)
        done = device.apply(plan.round, plan.lineage_after, plan.divisor, plan.lr_factor, effect.scalars, now)
        after = [device.step, device.lineage, device.digest()]
        numbers = [list(effect.scalars), plan.divisor, plan.lr_factor]
        self.pending = self.entry("applied", now, plan.round, contributing, *base, reduced, *numbers, *after)
        if not effect.keep:
            self.rings.pop(plan.round, None)
        step_s, self._step_s = self._step_s, None
        if contributing and step_s is not None:
            self.job.kernel.at(done, self.handler, e.StepTimed(step_s))
        self.job.kernel.at(done, self.on_changed, e.Applied(plan.round))

    def abort(self, effect: f.Abort, now: float) -> None:
        """Let FTAR's thread notice soon. The protocol's own ring needs nothing: it ignores a freed round."""
        if self.ftar is not None and effect.round in self.ftar.rings:
            self.job.kernel.at(now + GIVE_UP_S, self.handler, e.TimerFired(GIVE_UP, effect.round))

    def drop(self, effect: f.Drop, now: float) -> None:
        """Free the round's buffers, and log the round as dropped unless this rank has applied it."""
        round = effect.round
        if self.device.has(round):
            self.device.drop(round)
            self.job.log(self.entry("dropped", now, round))
        self.rings.pop(round, None)

    # -- states ----------------------------------------------------------------------------------

    def freeze(self, effect: f.Freeze, now: float) -> None:
        try:
            self.device.freeze(effect.lineage, now)
        except OutOfMemory as error:
            self.die_of(f"{error}", now)

    def stage(self, effect: f.Stage, now: float) -> None:
        self.source = "donors"
        try:
            self.device.stage(effect.lineage, effect.index, self.tapped)
        except OutOfMemory as error:
            self.die_of(f"{error}", now)

    def warm_up(self, effect: f.WarmUp, now: float) -> None:
        self.job.log(self.entry("initial", now, self.device.step, self.device.lineage, self.device.digest()))
        self.warm_at = now + self.job.hosts.warm_up[self.address[0]]
        self.job.kernel.at(self.warm_at, self.handler, e.Warm())

    # -- time, store, end ------------------------------------------------------------------------

    def set_timer(self, effect: f.SetTimer, now: float) -> None:
        clock = None if self.faults is None else self.faults.clock
        after = effect.after if clock is None else effect.after / clock.rate
        handler = self.on_clock if effect.name == "chunk" else self.handler
        self.job.kernel.at(now + after, handler, e.TimerFired(effect.name, effect.tag))

    def store_call(self, effect: f.StoreCall, now: float) -> None:
        call = effect.call

        def reply(answer: s.Answer, at: float) -> None:
            self.handle(e.StoreAnswer(call, answer), at)

        assert isinstance(effect.request, s.Request)
        self.job.the_hub.store.submit(self.address[0], effect.request, reply)

    def watched(self, change: s.Change, now: float) -> None:
        self.handle(e.Watched(change), now)

    def finish(self, effect: f.Finish, now: float) -> None:
        """Log the job's end at this rank. The leader exits, and the launcher then ends the other ranks."""
        self.job.log(self.entry("over", now, effect.step, effect.lineage))
        if self.address[1] == 0:
            self.job.hosts.left(self, "it has trained to the end", False, now)

    def die_of(self, reason: str, now: float) -> None:
        """The device or the host failed: report a fatal error to the protocol, which ends the process."""
        self.log_crash(reason, now)
        self.handle(e.LocalError(ErrorReport(ErrorClass.LOCAL_FATAL, reason)), now)


RING: Final = frozenset({m.Join, m.Chunk, m.Ack})  # messages of a lane; others of a ring may lead to a no
FETCH: Final = frozenset({m.RangeRequest, m.NotHere})  # over the network of the hosts, with the ranges
UPDATE_SETTINGS: Final = (("lr", "the job's"),)  # all emulated replicas have one optimizer
GIVE_UP_S: Final = 1e-3  # an all-reduce goes on for so long after an abort
STALL_AFTER_S: Final = 2.5e-3  # a rank that joins and stalls forwards chunks for so long


CARRY_OUT: Final[dict[type[f.Effect], Callable[[Process, Any, float], None]]] = {
    f.Post: Process.post,
    f.Send: Process.send,
    f.PostTap: Process.post_tap,
    f.StoreTap: Process.store_tap,
    f.SendRange: Process.send_range,
    f.Reconnect: broken_links.reconnect,
    f.Connect: lambda process, effect, now: None,  # the time for it is part of the warm-up
    f.Launch: Process.launch,
    f.Hold: Process.hold,
    f.Measure: Process.measure,
    f.Apply: Process.apply,
    f.Abort: Process.abort,
    f.Drop: Process.drop,
    f.Freeze: Process.freeze,
    f.Release: lambda process, effect, now: process.device.release(effect.lineage),
    f.Stage: Process.stage,
    f.Unstage: lambda process, effect, now: process.device.unstage(effect.lineage),
    f.Restore: shard_effects.restore,
    f.InstallStaged: shard_effects.install,
    f.WarmUp: Process.warm_up,
    f.SaveShard: shard_effects.save_shard,
    f.SealCheckpoint: shard_effects.seal_checkpoint,
    f.FindCheckpoints: shard_effects.find_checkpoints,
    f.Checksum: shard_effects.sum_up,
    f.Recompute: shard_effects.recompute,
    f.Try: shard_effects.prove,
    f.KeepSums: lambda process, effect, now: process.device.keep_sums(effect.round),
    f.FreeSums: lambda process, effect, now: process.device.free_sums(effect.round),
    f.SetTimer: Process.set_timer,
    f.StoreCall: Process.store_call,
    f.Exit: lambda process, effect, now: process.job.hosts.left(process, effect.reason, effect.restart, now),
    f.Finish: Process.finish,
    f.Note: lambda process, effect, now: process.job.the_hub.noted(process, effect, now),
}
