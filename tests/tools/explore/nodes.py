"""Caches a single rank's transitions, so the model checker runs the protocol once per state and event.

A transition depends only on the event and the rank's state (protocol, device and relevant timers). So it runs
in isolation, and its output (messages, requests, exit) is cached with the next state. The same few thousand
transitions recur throughout a search.

``simplify`` merges states that differ only in their bookkeeping of store calls:

* Call numbers are only compared for equality, so the next number is always one above those in use. The answer
  to an abandoned call gets number 0, which no call has.
* A leader does not act on the answer to a successful ``Put`` or ``Renew``, so that answer is not awaited.
  Retries of these calls after a time-out are not explored, since they only write the same record again.
"""

from typing import NamedTuple

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Status, Written
from ftruntime.protocol.ids import Address, MemberId, Round, Step
from ftruntime.protocol.leaving import DISMISSED
from ftruntime.protocol.plan import Target
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.session import Phase
from ftruntime.protocol.shrink import ShrunkLayout

from .bookkeeping import simplify
from .copies import clone
from .honesty import dishonest, stands
from .keys import key
from .tables import Table
from .world import Action, World
from .world_device import WorldDevice

# Timers that only re-arm themselves when there is no clock, or only repeat a read or a renewal.
IDLE_TIMERS = frozenset({"chunk", "range", "renew", "poll", "store"})
UNAWAITED = frozenset({"put", "renew"})
BREAKDOWN_TIMERS = frozenset({"silent", "order"})
OVER = "it has ended with the last state"

Event = tuple[object, ...]


class Node:
    """Holds the canonical state of one rank and its device. It is never modified once it is cached.

    timers:    the sorted (name, tag) of the timers that may fire, except ``IDLE_TIMERS``
    calls:     the store calls that still await an answer
    promised:  the round in which this replica promised to keep its state while a rollback is planned, or 0
    """

    __slots__ = ("at", "calls", "device", "promised", "rank", "timers")

    def __init__(
        self,
        at: Address,
        rank: Rank,
        device: WorldDevice,
        timers: tuple[tuple[str, int], ...],
        promised: Round,
    ) -> None:
        self.at, self.rank, self.device, self.promised = at, rank, device, promised
        awaits = rank.awaits
        self.timers = tuple(sorted({t for t in timers if t[0] not in IDLE_TIMERS and awaits(*t)}))
        self.calls = tuple(sorted(simplify(rank, UNAWAITED)))

    def key(self) -> bytes:
        return key((self.at, self.rank, self.device, self.timers, self.promised))

    @property
    def member(self) -> MemberId | None:
        """The member id of this replica; None unless this node is a registered leader."""
        leader = self.rank.leader
        return None if leader is None or leader.session.me.incarnation == 0 else leader.session.me

    @property
    def shrunk(self) -> bool:
        return self.rank.leader is not None and self.rank.leader.layout is not None


class EventOutcome(NamedTuple):
    """Holds a rank's reaction to one event: its next state ``node`` (0 if it exited), output and
    violations."""

    node: int
    sends: tuple[tuple[Address, int], ...]
    requests: tuple[tuple[int, int], ...]  # (call, number of the request)
    wrong: tuple[str, ...]
    ending: str = ""
    unlisted: Written | None = None


class Nodes:
    """Numbers every state of a single rank that was reached, and caches the transitions between them."""

    def __init__(self, config: JobConfig, blind: int = 0, until: Step = 0) -> None:
        self.config = config
        self._blind = blind
        self._until = until
        self.table: Table[Node] = Table()
        self.pending: list[bool] = [False]  # per node: its device has a pending event
        self.calls: list[tuple[int, ...]] = [()]  # per node: its ``calls``
        self.messages: Table[m.Message] = Table()
        self.requests: Table[s.Request] = Table()
        self.answers: Table[s.Answer] = Table()
        self.changes: Table[s.Change] = Table()
        self._steps: dict[tuple[int, Event], EventOutcome] = {}
        self._started: dict[tuple[Address, int, ShrunkLayout | None, bool], EventOutcome] = {}

    @property
    def steps(self) -> int:
        """The number of distinct (rank state, event) pairs for which the protocol code has run."""
        return len(self._steps)

    def number(self, node: Node) -> int:
        number = self.table.number(node, node.key())
        if number == len(self.pending):
            self.pending.append(bool(node.device.pending))
            self.calls.append(node.calls)
        return number

    def step(self, number: int, event: Event) -> EventOutcome:
        """Apply ``event`` to the rank state ``number``. An event is a tuple of its kind and these arguments:

        message (source, message)   answer (call, answer)   watch (change,)   device ()
        timer (name, tag)           reset (replica, incarnation)  confirm ()  grow ()  stop ()  withdraw ()
        Messages, answers and changes are given by their table numbers.
        """
        found = self._steps.get((number, event))
        if found is None:
            found = self._steps[number, event] = self._run(self.table[number], event)
        return found

    def start(
        self, at: Address, life: int, layout: ShrunkLayout | None = None, is_launched: bool = True
    ) -> EventOutcome:
        """Return the outcome of starting the process at ``at`` for the ``life``-th time, counted from 0."""
        found = self._started.get((at, life, layout, is_launched))
        if found is None:
            world = World(self.config)
            world.until, world.is_launched = self._until, is_launched
            world.lives[at[0]] = life
            world.start(at[0], layout)
            found = self._started[at, life, layout, is_launched] = self._harvest(world, at, None, 0)
        return found

    def _run(self, node: Node, event: Event) -> EventOutcome:
        world = World(self.config)
        world.blind = self._blind
        at = node.at
        world.ranks, world.devices = {at: clone(node.rank)}, {at: node.device.clone()}
        world.timers = {at: node.timers}
        leader = node.rank.leader
        if leader is not None and leader.session.client.head is not None:  # recorded checkpoints exist
            known = leader.session.client.head.checkpoints
            world.checkpoints = {c.name: Target(c.step, c.lineage) for c in known}
        world.requests, world.answers, world.watches = {at[0]: ()}, {at[0]: ()}, {at[0]: ()}
        try:
            self._happen(world, at, event)
        except Exception as error:  # any exception from the protocol is a violation
            return EventOutcome(0, (), (), (f"{type(error).__name__} at {at}: {error}",))
        return self._harvest(world, at, node, node.promised)

    def _happen(self, world: World, at: Address, event: Event) -> None:
        match event:
            case ("message", (int(r), int(p)), int(number)):
                world.links = {((r, p), at): (self.messages[number],)}
                world.do(Action("message", (r, p), at))
            case ("answer", int(call), int(number)):
                world.answers[at[0]] = ((call, self.answers[number]),)
                world.do(Action("answer", at))
            case ("watch", int(number)):
                world.watches[at[0]] = (self.changes[number],)
                world.do(Action("watch", at))
            case ("device",):
                world.do(Action("device", at))
            case ("timer", str(name), int(tag)):
                world.do(Action("timer", at, name=name, tag=tag))
            case ("reset", int(replica), int(incarnation)):
                world.tell(at, e.PeerLost(replica, incarnation, "connection reset"))
            case ("confirm",):
                world.tell(at, e.Confirmed())
            case ("stop",):
                world.tell(at, e.TrainingStopped())
            case ("withdraw",):
                world.tell(at, world.devices[at].withdraw())
            case ("grow",):
                world.tell(at, e.Grow())
            case _:
                raise ValueError(f"no event {event}")

    def _harvest(self, world: World, at: Address, before: Node | None, promised: Round) -> EventOutcome:
        sends = tuple(
            (to, self.messages.number(message))
            for (a, to), q in world.links.items()
            if a == at
            for message in q
        )
        asked = world.requests.get(at[0], ()) if at[1] == 0 else ()
        if at not in world.ranks:
            return EventOutcome(0, sends, (), (), OVER if world.over else world.exits[-1][1])
        rank, device = world.ranks[at], world.devices[at]
        if rank.leader is not None and any(note.what == DISMISSED for _, note in world.notes):
            return EventOutcome(
                0, sends, (), (), DISMISSED, next(reversed(rank.leader.saving.unlisted), None)
            )
        wrong = [f"device {at}: {text}" for text in device.wrong]
        if before is not None:
            wrong += _promise_broken(before, rank, device) + _unannounced(before, rank, world)
        if promised and _seen(rank) > promised:
            promised = 0
        requests = []
        for call, request in asked:
            if isinstance(request, s.Put):
                wrong += dishonest(request, device, self.config.ranks_per_replica == 1)
                promises = _promises(request, rank)
                promised = promises or promised
                if promises and any(isinstance(p, e.Applied) for p in device.pending):
                    wrong.append(f"{at} promises in round {promises} while it {stands(device)}")
            waits = not isinstance(request, s.Put | s.Renew)
            requests.append((call if waits else 0, self.requests.number(request)))
        node = Node(at, rank, device, world.timers[at], promised)
        return EventOutcome(self.number(node), sends, tuple(requests), tuple(wrong))


def _seen(rank: Rank) -> Round:
    """Return the newest round that ``rank`` has read from the store, or 0 if none or if it is no leader."""
    head = rank.leader.session.client.head if rank.leader is not None else None
    return 0 if head is None else head.round


def _promises(put: s.Put, rank: Rank) -> Round:
    """Return the round for which the store write ``put`` promises that the replica keeps its state while a
    rollback is planned. Return 0 if the write makes no such promise."""
    head = rank.leader.session.client.head if rank.leader is not None else None
    if head is None or head.status is not Status.RECOVERING or put.record.as_of < head.round:
        return 0
    return head.round


def _unannounced(before: Node, rank: Rank, world: World) -> list[str]:
    """Return a violation if a registered leader has just read of a rollback, and has not logged it."""
    if before.rank.leader is None or rank.leader is None:
        return []
    sessions = (before.rank.leader.session, rank.leader.session)
    old, new = (session.client.head for session in sessions)
    if old is None or new is None or any(session.phase is not Phase.ACTIVE for session in sessions):
        return []
    if new.rollback in (None, old.rollback) or any(note.what == "rollback" for _, note in world.notes):
        return []
    return [f"{before.at} sees {new.rollback}, and does not announce it"]


def _promise_broken(before: Node, rank: Rank, device: WorldDevice) -> list[str]:
    """Return a violation if the rank has broken its promise for a rollback (design 3.2). A rank that has
    promised must keep its state until it has seen the head of a later round."""
    kept = device.state == before.device.state or not before.promised or _seen(rank) > before.promised
    if kept:
        return []
    return [
        f"{before.at} promised {before.device.state} in round {before.promised} and went to {device.state}"
    ]
