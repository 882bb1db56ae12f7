"""Plays a script on a simulated job with the real protocol: a schedule of the regressions, or a test's
scenario.

Each line is one of these commands. R is a replica: ``0``, or ``old0`` for its replaced processes. RANK is
``0/1``, or ``0`` for the leader. In a QUEUE, ``0`` means all ranks of the replica, and ``*`` every replica.

    start R ...          launchers start the processes of these replicas
    ask N                processes that start from now on are asked for N steps
    crash R [unseen] [silent]
                         its processes are gone. unseen: the lease stands. silent: no connection is reset
    reset R              all connections to R are reset; after a silent crash, those to the dead processes
    late R               the store requests that R had in flight when it crashed arrive
    succeed R            the launcher presumes R dead and starts it again, while the old processes run on
    expire R             the lease of R ends
    hang RANK            the rank does nothing more until its replica is started again
    flip RANK            a bit of the rank's state flips unnoticed
    spoil RANK           the rank's next gradient is not finite
    cut 0-1, heal 0-1    the connections between two replicas are reset, and new ones fail or work again
    flap 0>1             the messages in flight are lost, and the sender sees a transient error
    isolate R            all queues between R and the others or the store are held, and its lease ends
    rejoin R             they are released. R has lost its requests and answers, and asks the store again
    forget [N]           the store restarts without its last N heads, or empty
    confirm R            the operator lets R's leader rebuild the head without the missing records
    hold QUEUE [at ITEM [N]]
                         the queue is paused; with ITEM (and N), only while that item is next
    release QUEUE        it goes on
    let QUEUE            its next item is delivered, held or not
    lose QUEUE           a link loses all its messages. ``answers R``: R's next request runs unanswered
    fire NAME RANK [TAG] the rank's timers of that name fire; with TAG only that one, even if it is obsolete
    wait SECONDS         the clock advances
    settle               everything happens that is not held and is no timer, until nothing is in flight
    times N COMMAND      runs COMMAND and ``settle``, N times
    until STATEMENT      like ``settle``, but it stops as soon as the statement is true
    expect STATEMENT     the statement must be true now; ``Player.found`` lists the statements
    soon STATEMENT       like ``expect``, but a false statement is a violation: it must need no timeout

A QUEUE is ``link 0>1``, ``link 0-1`` (both ways), ``requests R ...``, ``answers R ...``, ``watch R ...`` or
``device R ...``. ITEM names a message, event or request (``Commit`` is a Cas that lengthens the chain), and N
is the number of a chunk or acknowledgement.

Events happen in turns: everything that can happen at the start of a turn happens once. Devices are slow, and
get a turn only when nothing else is in flight. Round 1 of a job only waits for replicas; round 2 is step 1.
"""

from collections.abc import Callable, Iterator
from typing import TypeAlias

from ftruntime.protocol import events as e
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Status
from ftruntime.protocol.ids import Address, MemberId, Replica
from ftruntime.protocol.store import Cas
from tests.tools.explore.world import Action

from .checks import Watcher, level, torn
from .stage import OLD, Stage

TURNS = 2_000  # turns after which a job that should come to rest is taken for one that never will
LOOKS = ("store", "poll", "renew")  # timers that only talk to the store again
KINDS = {"requests": "request", "answers": "answer", "watch": "watch", "device": "device"}
Place: TypeAlias = tuple[Replica | None, int | None]  # an address in which None matches anything
Queue: TypeAlias = tuple[str, Place, Place]  # an action's kind, ``at`` and ``to``


class Elsewhere(AssertionError):
    """Raised when the job is not in the state that a command expects."""


class Player:
    """Plays commands on ``world``, while ``watcher`` collects the violations. ``do_NAME`` is a command."""

    def __init__(self, config: JobConfig, stage: type[Stage] = Stage) -> None:
        self.world, self.watcher = stage(config), Watcher()
        self._held: dict[Queue, tuple[str, ...]] = {}  # with the ITEM and N at which each is held
        self._dead: dict[Replica, MemberId | None] = {}  # last lives whose connections are not reset yet
        self._hung: set[Address] = set()

    def play(self, step: str) -> None:
        """Execute one line. Raises ValueError if it is no command, and Elsewhere if it cannot happen now."""
        verb, *words = step.split()
        if not hasattr(self, f"do_{verb}"):
            raise ValueError(f"no such command: {verb}")
        getattr(self, f"do_{verb}")(*words)
        self.watcher.look(self.world)

    # -- processes -----------------------------------------------------------------------------

    def do_start(self, *names: str) -> None:
        for replica in map(int, names):
            self._hung = {rank for rank in self._hung if rank[0] != replica}
            self.world.start(replica)

    def do_ask(self, steps: str) -> None:
        self.world.until = int(steps)

    def do_crash(self, name: str, *how: str) -> None:
        replica = address(name)[0]
        self._dead[replica] = self.world.member(replica) if "silent" in how else None
        self.world.crash(replica, seen="unseen" not in how, silent="silent" in how)

    def do_reset(self, name: str) -> None:
        member = self._dead.pop(int(name), None) or self._member(name)
        self.world.lost(member.replica, member.incarnation)

    def do_late(self, name: str) -> None:
        for _, request in self.world.strays.pop(address(name)[0], ()):
            self.world.late(request)

    def do_succeed(self, name: str) -> None:
        replica = int(name)
        self._dead[replica] = self.world.member(replica)
        self._hung = {(r + OLD if r == replica else r, position) for r, position in self._hung}
        self.world.succeed(replica)

    def do_expire(self, name: str) -> None:
        for member in [m for m in self.world.register.leases if m.replica == int(name)]:
            self.world.expire(member)

    def do_hang(self, name: str) -> None:
        self._hung.add(address(name))

    def do_flip(self, name: str) -> None:
        self.world.devices[address(name)].flipped = True

    def do_spoil(self, name: str) -> None:
        self.world.devices[address(name)].overflows = True

    def _member(self, name: str) -> MemberId:
        member = self.world.member(address(name)[0])
        assert member is not None, f"replica {name} has not registered"
        return member

    # -- the network and the store -------------------------------------------------------------

    def do_cut(self, link: str) -> None:
        self.world.part(*map(int, link.split("-")))

    def do_heal(self, link: str) -> None:
        self.world.join(*map(int, link.split("-")))

    def do_flap(self, link: str) -> None:
        assert self.world.head is not None
        source, to = map(int, link.split(">"))
        self.do_lose("link", link)
        for at in [a for a in self.world.ranks if a[0] == source]:
            self.world.tell(at, e.Transient(self.world.head.round, to, "retry exceeded"))

    def do_isolate(self, name: str) -> None:
        self._around(name, self.do_hold)
        self.do_expire(name)

    def do_rejoin(self, name: str) -> None:
        self._around(name, self.do_release)
        for queues in (self.world.requests, self.world.answers, self.world.watches):
            queues[int(name)] = ()
        for timer, tag in self.world.timers[address(name)]:
            if timer in LOOKS:
                self.world.fire(address(name), timer, tag)

    def _around(self, name: str, act: Callable[..., None]) -> None:
        act("link", *(f"{name}-{r}" for r in range(self.world.config.replicas) if r != int(name)))
        for queue in ("requests", "answers", "watch"):
            act(queue, name)

    def do_forget(self, heads: str = "0") -> None:
        newest = self.world.head
        self.world.forget(int(heads))
        self.watcher.forgot(newest, self.world.head)

    def do_confirm(self, name: str) -> None:
        self.world.tell(address(name), e.Confirmed())

    # -- queues --------------------------------------------------------------------------------

    def do_hold(self, *words: str) -> None:
        end = words.index("at") if "at" in words else len(words)
        self._held |= dict.fromkeys(_queues(*words[:end]), words[end + 1 :])

    def do_release(self, *words: str) -> None:
        for queue in _queues(*words):
            if self._held.pop(queue, None) is None:
                raise ValueError(f"not held: {' '.join(words)}")

    def do_let(self, *words: str) -> None:
        self.world.do(self._waiting(*words)[0])

    def do_lose(self, what: str, where: str) -> None:
        if what == "answers":
            self.world.lose_answer(self._waiting("requests", where)[0].at[0])
        elif what == "link":
            for action in self._in_flight(what, where):
                del self.world.links[action.at, action.to]
        else:
            raise ValueError(f"only a link or answers can be lost, not: {what}")

    def _in_flight(self, *words: str) -> list[Action]:
        return [a for a in self.world.actions() if any(_within(a, queue) for queue in _queues(*words))]

    def _waiting(self, *words: str) -> list[Action]:
        if not (actions := self._in_flight(*words)):
            raise Elsewhere(f"nothing is in flight in: {' '.join(words)}")
        return actions

    def _may_happen(self, action: Action) -> bool:
        """Whether ``action`` still has an item, and neither a hold nor a hung rank stops it."""
        if (action.to if action.kind == "message" else action.at) in self._hung:
            return False
        if action.kind == "timer":
            return True
        if (item := self.world.next_item(action)) is None:
            return False
        names, head = {type(item).__name__}, self.world.head
        if isinstance(item, Cas) and head is not None and item.head.end.step > head.end.step:
            names.add("Commit")
        numbers = [str(getattr(item, name)) for name in ("seq", "index", "count") if hasattr(item, name)]
        holds = [at for queue, at in self._held.items() if _within(action, queue)]
        return not any({*at[:1]} <= names and {*at[1:]} <= {*numbers} for at in holds)

    # -- time ----------------------------------------------------------------------------------

    def do_fire(self, timer: str, name: str, tag: str = "") -> None:
        at = address(name)
        due = [a.tag for a in self.world.actions() if (a.kind, a.at, a.name) == ("timer", at, timer)]
        if at not in self.world.ranks or not (due or tag):
            raise Elsewhere(f"rank {name} has set no timer {timer}")
        for each in [int(tag)] if tag else due:
            self.world.fire(at, timer, each)

    def do_wait(self, seconds: str) -> None:
        self.world.now += float(seconds)

    def do_times(self, count: str, *words: str) -> None:
        for _ in range(int(count)):
            self.play(" ".join(words))
            self.do_settle()

    def do_settle(self) -> None:
        self._run(lambda: False)

    def do_until(self, *words: str) -> None:
        self._run(lambda: self.found(*words) == words)
        self.do_expect(*words)

    def _run(self, enough: Callable[[], bool]) -> None:
        for _ in range(TURNS):
            if enough() or not (turn := self._turn()):
                return
            for action in turn:
                self._do(action)
                if enough():
                    return
        raise AssertionError(f"the job does not come to rest in {TURNS} turns")

    def _turn(self) -> list[Action]:
        ready = [a for a in self.world.actions() if a.kind != "timer" and self._may_happen(a)]
        return [a for a in ready if a.kind != "device"] or ready

    def _do(self, action: Action) -> None:
        if self._may_happen(action):  # an earlier action of its turn may have ruled it out
            self.world.do(action)
            self.watcher.look(self.world)

    # -- statements ----------------------------------------------------------------------------

    def do_expect(self, *words: str) -> None:
        if (found := self.found(*words)) != words:
            raise Elsewhere(f"expected {' '.join(words)}, found {' '.join(found)}")

    def do_soon(self, *words: str) -> None:
        if (found := self.found(*words)) != words:
            self.watcher.report("overdue", f"{' '.join(words)} is owed, and found is {' '.join(found)}")

    def found(self, *words: str) -> tuple[str, ...]:
        """Return the statement in ``words`` with the job's actual values. The statements are:

        RANK holds N, R recorded N:  the step of a device, or of a replica's record
        held N:                      the lowest step that a live leader holds
        step N, round N:             the end of the chain, or the open round
        status S:                    the head is ``running``, ``recovering`` or ``lost``
        plan R ..., catchers R ...:  the contributors, or the catchers, of the open round
        R knows all:                 R's leader is right about every record and lease
        R says no:                   R has voted no in the open round
        """
        world, head, first = self.world, self.world.head, words[0]
        match words:
            case (_, "holds", _):
                steps = [d.state[0] for at, d in world.devices.items() if at == address(first)]
                return first, "holds", *map(str, steps)
            case ("held", _):
                return first, str(min(leader.held.step for leader in world.leaders()))
            case _ if head is None:
                return "no", "head"
            case ("step" | "round", _):
                return first, str(head.end.step if first == "step" else head.round)
            case ("status", _):
                return first, head.status.name.lower()
            case ("plan", *_):
                return first, *(str(m.replica) for m in head.plan.contributors)
            case ("catchers", *_):
                return first, *(str(c.member.replica) for c in head.plan.catchers)
            case (_, "knows", _):
                return first, "knows", "all" if _knows_all(world, address(first)) else "less"
            case (_, "recorded", _):
                return first, "recorded", str(world.register.records[self._member(first)].held.step)
            case (_, "says", _):
                record = world.register.records[self._member(first)]
                return first, "says", record.stance.name.lower() if record.round == head.round else "nothing"
        raise ValueError(f"no such statement: {' '.join(words)}")

    # -- the end -------------------------------------------------------------------------------

    def finish(self) -> None:
        """Run on fairly without faults, and report a violation unless all replicas train together again."""
        world = self.world
        self._held.clear()
        world.parted.clear()
        for member in filter(None, self._dead.values()):
            world.lost(member.replica, member.incarnation)
        goal = 2 if world.head is None else world.head.end.step + 2
        if not self._trains_together(goal):
            assert world.head is not None
            why = f"{world.head.status.name.lower()}, {world.head.plan.reason}"
            self.watcher.report("stuck", f"not all trained step {goal} together: {why}")
            return
        self.play("hold requests * at Cas")
        self.do_settle()
        for replica in torn(world):
            self.watcher.report("torn", f"the ranks of replica {replica} hold different states")
        if not level(world):
            self.watcher.report("two lineages", "not every replica came to the end of the chain")

    def _trains_together(self, goal: int) -> bool:
        """Take turns, restart dead replicas and fire timers until all replicas commit step ``goal`` or a
        later one. When only backward passes and timers are left, the one that waited longest is next, but
        no timeout fires during a backward pass."""
        world, replicas = self.world, range(self.world.config.replicas)
        fired: dict[object, int] = {}
        for clock in range(1, TURNS):
            self.do_start(*(str(r) for r in replicas if (r, 0) not in world.ranks))
            turn = self._turn()
            if all(isinstance(world.next_item(a), e.BucketReady) for a in turn):
                timers = [a for a in world.actions() if a.kind == "timer" and self._may_happen(a)]
                turn += [a for a in timers if a.name in LOOKS or not turn]
                turn = sorted(turn, key=lambda a: fired.get(a[:4], 0))[:1]
                fired |= {a[:4]: clock for a in turn}
            for action in turn:
                self._do(action)
                head = world.head
                if head is not None and head.status is Status.RUNNING and head.end.step >= goal:
                    if head.end.contributors == tuple(map(world.member, replicas)):
                        return True
        return False


def _knows_all(world: Stage, at: Address) -> bool:
    leader = world.ranks[at].leader
    assert leader is not None
    members, store = leader.session.client.members, world.register
    return {r.member: r for r in members.records} == store.records and members.leased == set(store.leases)


def _place(name: str) -> Place:
    replica, _, position = name.removeprefix("old").partition("/")
    old = OLD if name.startswith("old") else 0
    return None if replica == "*" else int(replica) + old, int(position) if position else None


def address(name: str) -> Address:
    """Parse a rank's name: ``1/2`` is rank 2 of replica 1, and ``old1/2`` the same rank of its zombie."""
    replica, position = _place(name)
    if replica is None:
        raise ValueError("this command needs one replica, not *")
    return replica, position or 0


def _queues(what: str, *names: str) -> Iterator[Queue]:
    for name in names:
        if what == "link":
            source, to = map(_place, name.split(">" if ">" in name else "-"))
            yield "message", source, to
            if "-" in name:
                yield "message", to, source
        elif what in KINDS:
            yield KINDS[what], _place(name), (None, None)
        else:
            raise ValueError(f"no such queue: {what}")


def _within(action: Action, queue: Queue) -> bool:
    kind, at, to = queue
    pairs = zip((*at, *to), (*action.at, *action.to), strict=True)
    return action.kind == kind and all(wanted in (None, actual) for wanted, actual in pairs)
