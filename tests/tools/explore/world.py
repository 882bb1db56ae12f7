"""Models a job's ranks, links, store and devices without a clock, so the caller picks the order of events.

Everything that is under way (a message, a request, an answer, a change to be watched, a device that
finishes, a timer) is an ``Action`` that may happen next, FIFO per link. A scenario script chooses by
hand, an exploration takes every order. The protocol is the real one; ``emulator`` runs the same code
under virtual time.
"""

import copy
from typing import NamedTuple

from ftruntime.health.limits import HANG_S
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Address, Lineage, MemberId, Replica, Step
from ftruntime.protocol.plan import Target, lineage_root
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.register import Register
from ftruntime.protocol.shrink import ShrunkLayout

from .copies import clone
from .world_device import WorldDevice

NOTES = 200  # how many of the protocol's latest notes are kept


class Action(NamedTuple):
    """Something that may happen next. ``kind`` is one of the names below; ``at`` and ``to`` say where.

    message  from ``at`` to ``to``      request  of the leader ``at``, at the store
    answer   to the leader ``at``       watch    a change delivered to the leader ``at``
    device   a completion event for the rank ``at``
    timer    ``name``, ``tag`` at the rank ``at``
    """

    kind: str
    at: Address
    to: Address = (-1, -1)
    name: str = ""
    tag: int = 0


class World:
    """Holds a whole job's state without time. ``ranks`` has the live ranks, ``notes`` the protocol's log.

    links:      the messages in flight, for each (sender, receiver)
    requests, answers, watches:  the queues between each leader and the store
    timers:     each rank's pending timers as (name, tag). There is no clock, so they may fire in any order
    until:      the step at which processes are told to stop; 0 for no limit
    over:       (address, step) of processes that exited successfully at the end of the job
    exits:      (replica, reason, restart) of processes that ended by their own decision
    committed:  lineages that were ever on the chain
    now:        the time in seconds. Only a script advances it, for timers that check the clock
    """

    def __init__(self, config: JobConfig) -> None:
        self.config = config
        self.is_launched = False  # whether the leaders that start rely on a launcher
        self.until: Step = 0
        self.over: tuple[tuple[Address, Step], ...] = ()
        self.register = Register()
        self.ranks: dict[Address, Rank] = {}
        self.devices: dict[Address, WorldDevice] = {}
        self.links: dict[tuple[Address, Address], tuple[m.Message, ...]] = {}
        self.requests: dict[Replica, tuple[tuple[int, s.Request], ...]] = {}
        self.answers: dict[Replica, tuple[tuple[int, s.Answer], ...]] = {}
        self.watches: dict[Replica, tuple[s.Change, ...]] = {}
        self.timers: dict[Address, tuple[tuple[str, int], ...]] = {}
        self.lives: dict[Replica, int] = {}
        self.exits: tuple[tuple[Replica, str, bool], ...] = ()
        self.notes: tuple[tuple[Address, f.Note], ...] = ()
        self.checkpoints: dict[str, Target] = {}
        self.blind = 0  # so many replicas, the last ones, can read no checkpoint
        self.committed: frozenset[Lineage] = frozenset()
        self.now = 0.0

    def clone(self) -> World:
        """Return an independent copy of this world, including its ranks, devices and store."""
        other = copy.copy(self)
        for name, value in vars(self).items():
            if isinstance(value, dict):
                setattr(other, name, dict(value))
        other.ranks = {at: clone(rank) for at, rank in self.ranks.items()}
        other.devices = {at: device.clone() for at, device in self.devices.items()}
        other.register = clone(self.register)
        return other

    @property
    def head(self) -> Head | None:
        return self.register.head

    def cut_off(self) -> frozenset[Lineage]:
        """Return the lineages that were once committed and are no longer on the chain."""
        return self.committed - {commit.lineage for commit in (self.head.chain if self.head else ())}

    # -- lives ---------------------------------------------------------------------------------

    def start(self, replica: Replica, layout: ShrunkLayout | None = None) -> None:
        """Start all processes of ``replica``, as its launcher would."""
        life = self.lives.get(replica, 0)
        self.lives[replica] = life + 1
        self.requests[replica], self.answers[replica], self.watches[replica] = (), (), ()
        root = lineage_root(self.config.job, self.config.initial_digest)
        for position in range(self.config.ranks_per_replica):
            at = (replica, position)
            self.ranks[at] = Rank(self.config, replica, position, f"{replica}/{life}", life, layout)
            if self.is_launched and (leader := self.ranks[at].leader) is not None:
                leader.rely_on_launcher(HANG_S)
            self.devices[at] = WorldDevice(self.config, replica, (0, root))
            self.timers[at] = ()
        for position in range(self.config.ranks_per_replica):
            self.tell((replica, position), e.Started(self.until))

    def crash(self, replica: Replica, seen: bool = True) -> None:
        """Kill all processes of ``replica``. With ``seen``, its launcher ends their lease at once."""
        life = self.member(replica)
        for at in [a for a in self.ranks if a[0] == replica]:
            del self.ranks[at], self.devices[at], self.timers[at]
        for queue in (self.requests, self.answers, self.watches):
            queue.pop(replica, None)
        for link in [k for k in self.links if replica in (k[0][0], k[1][0])]:
            del self.links[link]
        if seen and life is not None:
            self.expire(life)

    def _finish(self, at: Address, step: Step) -> None:
        """End the process at ``at`` normally. Its messages still arrive, and its store requests still run."""
        self.over = (*self.over, (at, step))
        del self.ranks[at], self.devices[at], self.timers[at]
        if at[1] == 0:
            for _, request in self.requests.pop(at[0], ()):
                self.late(request)
            for queue in (self.answers, self.watches):
                queue.pop(at[0], None)

    def member(self, replica: Replica) -> MemberId | None:
        """Return the member id of the running ``replica``, or None if it is dead or not registered yet."""
        rank = self.ranks.get((replica, 0))
        if rank is None or rank.leader is None or rank.leader.session.me.incarnation == 0:
            return None
        return rank.leader.session.me

    def expire(self, member: MemberId) -> None:
        """End the lease of ``member``, and queue that change for all watchers."""
        self.register.expire(member)
        self._publish()

    def lost(self, replica: Replica, incarnation: int, reason: str = "connection reset") -> None:
        """Tell every live rank of the other replicas that this incarnation of ``replica`` is gone."""
        for at in [a for a in self.ranks if a[0] != replica]:
            self.tell(at, e.PeerLost(replica, incarnation, reason))

    # -- what may happen -------------------------------------------------------------------------

    def actions(self) -> list[Action]:
        """Return all actions that may happen next, in a fixed order with the timers last."""
        found = [Action("message", a, b) for (a, b), queue in sorted(self.links.items()) if queue]
        for kind in ("request", "answer", "watch"):
            queues = getattr(self, kind + ("es" if kind == "watch" else "s"))
            found += [Action(kind, (r, 0)) for r, queue in sorted(queues.items()) if queue]
        found += [Action("device", at) for at, d in sorted(self.devices.items()) if d.pending]
        for at in sorted(self.timers):
            awaits = self.ranks[at].awaits
            timers = self.timers[at] = tuple(t for t in self.timers[at] if awaits(*t))
            found += [Action("timer", at, name=name, tag=tag) for name, tag in timers]
        return found

    def do(self, action: Action) -> None:
        """Execute ``action``: deliver a message or an event, serve a store request, or fire a timer."""
        at = action.at
        if action.kind == "message":
            self._deliver(at, action.to)
        elif action.kind == "request":
            self._serve(at[0])
        elif action.kind == "answer":
            (call, answer), *rest = self.answers[at[0]]
            self.answers[at[0]] = tuple(rest)
            self.tell(at, e.StoreAnswer(call, answer))
        elif action.kind == "watch":
            change, *others = self.watches[at[0]]
            self.watches[at[0]] = tuple(others)
            self.tell(at, e.Watched(change))
        elif action.kind == "device":
            device = self.devices[at]
            event, device.pending = device.pending[0], device.pending[1:]
            self.tell(at, event)
        else:
            self.fire(at, action.name, action.tag)

    def fire(self, at: Address, name: str, tag: int) -> None:
        """Fire the timer (``name``, ``tag``) of the rank at ``at``."""
        self.timers[at] = tuple(t for t in self.timers[at] if t != (name, tag))
        self.tell(at, e.TimerFired(name, tag))

    def _take(self, source: Address, to: Address) -> m.Message:
        """Remove and return the next message of this link."""
        message, *rest = self.links.pop((source, to))
        if rest:
            self.links[source, to] = tuple(rest)
        return message

    def _deliver(self, source: Address, to: Address) -> None:
        message = self._take(source, to)
        if to not in self.ranks:
            return
        if isinstance(message, m.Chunk):
            self.devices[to].arrived(message.round, message.seq, message.data)
        self.tell(to, e.Received(source, message))

    def lose_answer(self, replica: Replica) -> None:
        """Execute the next store request of ``replica``, and drop its answer."""
        self._serve(replica)
        self.answers[replica] = self.answers[replica][:-1]

    def _serve(self, replica: Replica) -> None:
        (call, request), *rest = self.requests[replica]
        self.requests[replica] = tuple(rest)
        answer = self.register.execute(request, self.now)
        self.answers[replica] = (*self.answers[replica], (call, answer))
        self._publish()

    def late(self, request: s.Request) -> None:
        """Execute a store request of a process that has exited, and discard the answer."""
        self.register.execute(request, self.now)
        self._publish()

    def _publish(self) -> None:
        for change in self.register.changes:
            if isinstance(change, s.HeadChanged):
                self.committed |= {commit.lineage for commit in change.head.chain}
            for replica in self.watches:
                self.watches[replica] = (*self.watches[replica], change)
        self.register.changes.clear()

    # -- effects ---------------------------------------------------------------------------------

    def tell(self, at: Address, event: e.Event) -> None:
        """Give the rank ``at`` an event and carry out what it asks for."""
        rank, device = self.ranks[at], self.devices[at]
        ftar = None if device.is_hidden_from_ftar(event) else device.ftar
        for effect in rank.step(event, self.now) if ftar is None else ftar.step(rank, event, self.now):
            if at not in self.ranks:
                return  # an earlier effect ended the process
            self._carry_out(at, effect, event)

    def _send(self, source: Address, to: Address, message: m.Message) -> None:
        self.links[source, to] = (*self.links.get((source, to), ()), message)

    def _carry_out(self, at: Address, effect: f.Effect, event: e.Event) -> None:
        device = self.devices[at]
        match effect:
            case f.Send():
                self._send(at, effect.to, effect.message)
            case f.Post():
                self._post(at, effect)
            case f.PostTap():
                life = self.ranks[at].member.me.incarnation
                data = device.tapped(effect.round, effect.index)
                self._send(at, effect.to, m.Tap(effect.round, life, effect.index, data))
            case f.StoreTap():
                assert isinstance(event, e.Received) and isinstance(event.message, m.Tap)
                device.store_tap(effect.round, event.message.data)
            case f.SetTimer():
                if (effect.name, effect.tag) not in self.timers[at]:
                    self.timers[at] = (*self.timers[at], (effect.name, effect.tag))
            case f.StoreCall():
                assert isinstance(effect.request, s.Request)
                self.requests[at[0]] = (*self.requests[at[0]], (effect.call, effect.request))
            case f.Exit():
                self.exits = (*self.exits, (at[0], effect.reason, effect.restart))
                self.crash(at[0])
            case f.Finish():
                self._finish(at, effect.step)
            case f.Note():
                self.notes = (*self.notes[-NOTES:], (at, effect))
            case _:
                self._compute(at, device, effect, event)

    def _post(self, at: Address, effect: f.Post) -> None:
        data = self.devices[at].post(effect)
        if effect.send:
            member = self.ranks[at].member
            task = self.devices[at].buffers[effect.round].task
            assert task.right is not None
            chunk = m.Chunk(effect.round, member.me.incarnation, effect.give, effect.push, data)
            self._send(at, (task.right.replica, at[1]), chunk)
            if self.config.ftar.shape(task.members).needs_completions:
                self.devices[at].pending += (e.Sent(effect.round, effect.give + 1),)

    def _compute(self, at: Address, device: WorldDevice, effect: f.Effect, event: e.Event) -> None:
        match effect:
            case f.Launch():
                if self.config.commit_wait and at[1] == 0 and not effect.reuse:  # see ``Bounds.turns``
                    device.pending += (e.UpdateKnown(effect.plan, (("lr", "1"),)),)
                device.launch(effect)
            case f.Hold():
                device.hold(effect)
            case f.Measure():
                device.pending += (e.Measured(effect.round, (1.0,) * self.config.scalars),)
            case f.Checksum():
                device.pending += (e.Checksummed(effect.lineage, device.sums, ("the state",)),)
            case f.Recompute():
                device.pending += (e.Recomputed(effect.plan.base.lineage, device.sums),)
            case f.KeepSums():
                device.kept_sums[effect.round] = tuple(device.buffers[effect.round].reduced)
            case f.FreeSums():
                del device.kept_sums[effect.round]
            case f.Apply():
                device.apply(effect)
            case f.Abort():
                device.abort(effect.round)
            case f.Drop():
                device.drop(effect.round, self.ranks[at].member._unfinished == effect.round)
            case f.Freeze():
                device.freeze(effect)
            case f.Release():
                del device.frozen[effect.lineage]
            case f.InstallStaged():
                device.install(effect)
            case f.WarmUp():
                device.pending += (e.Warm(),)
            case f.Reconnect():
                device.pending += (e.Reconnected(effect.peer),)
            case _:
                self._catch_up(at, device, effect, event)

    def _catch_up(self, at: Address, device: WorldDevice, effect: f.Effect, event: e.Event) -> None:
        life = self.ranks[at].member.me
        match effect:
            case f.SendRange():
                state = device.frozen[effect.lineage]
                data = m.RangeData(effect.lineage, effect.index, life.replica, life.incarnation, True, state)
                self._send(at, effect.to, data)
            case f.Stage():
                assert isinstance(event, e.Received) and isinstance(event.message, m.RangeData)
                target = self.ranks[at].member.staging
                assert target is not None
                device.stage((target.step, effect.lineage), event.message.data)
            case f.Unstage():
                device.staged = None
            case f.Restore():
                device.staged = (effect.step, effect.lineage)
                mounted = at[0] < self.config.replicas - self.blind
                ok = effect.name == "initial" or (mounted and effect.name in self.checkpoints)
                device.pending += (e.Restored(effect.lineage, ok, "" if ok else "no such checkpoint"),)
            case f.SaveShard():
                self.checkpoints[effect.name] = Target(effect.step, effect.lineage)
                device.pending += (e.Saved(effect.name, True),)
            case _:
                assert isinstance(effect, f.Connect | f.SealCheckpoint), f"no way to carry out {effect}"

    # -- schedules ---------------------------------------------------------------------------------

    def settle(self, limit: int = 200_000) -> None:
        """Run all actions but timers, in a fixed order, until none is left. Fails after ``limit`` actions."""
        for _ in range(limit):
            ready = [a for a in self.actions() if a.kind != "timer"]
            if not ready:
                return
            self.do(ready[0])
        raise AssertionError(f"the world does not come to rest in {limit} actions")
