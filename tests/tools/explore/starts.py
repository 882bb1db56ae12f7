"""Start states of explorations, each reached by one fixed order of events.

training   all replicas have begun the same round
returning  replica 1 died in it, was started again and has registered, while the others go on
lagging    replica 1 is back, and its data stream lags so far that others will train it if the replica leaves
cut        replica 0 trained alone and lost its lease; the others restarted from the initial state, and
           it has not yet seen that its state was cut off
abandoned  replica 1 lost its lease while catching up, and its source, replica 0, died: the job
           began again without it, and its record still names the state where its catch-up started
succeeded  replica 1 was taken for dead and has a successor, with which all train; a chunk that the
           old process sent to replica 0 is still under way
restoring  all replicas died one step after a checkpoint, and have just been started again
ending     all replicas have begun the job's last step, which they are to save
unsaved    the same without ``save_last``
"""

from collections.abc import Callable, Collection

from ftruntime.protocol.ids import Address, Replica
from ftruntime.protocol.messages import Chunk
from ftruntime.protocol.plan import Kind

from .bounds import Bounds
from .fair import Fair
from .job import ExploredJob, Move, Row
from .world import World

CALLS = ("request", "answer", "watch")
PASSING = ("turn", "round", "close", "grace")  # timers that fire when nothing else can happen
LIMIT = 10_000


class NoWay(Exception):
    """The job did not reach the requested start state."""


def start_world(bounds: Bounds, is_launched: bool = True) -> World:
    """Build a ``World``, and run it to the start of the exploration. Raises NoWay on failure."""
    world, everybody = World(bounds.config()), range(bounds.replicas)
    world.until, world.is_launched = bounds.until, is_launched
    if bounds.start == "cut":
        _cut(world, everybody)
        return world
    for replica in everybody:
        world.start(replica)
    _run(world, lambda: _trains(world, everybody))
    if bounds.start in ("returning", "abandoned"):
        _return(world, 1, everybody)
    elif bounds.start == "restoring":
        _lose_all(world, everybody)
    elif bounds.start == "lagging":
        while not _lags(world):
            _return(world, 1, everybody)
            _run(world, lambda: _trains(world, everybody))
    return world


def start_row(job: ExploredJob, is_launched: bool = True) -> Row:
    """Return the model checker's encoded start state, with its full fault budget. Starts in which a replaced
    process still runs are completed after encoding, as a ``World`` cannot represent them. Raises NoWay."""
    row = job.row(start_world(job.bounds, is_launched))
    if job.bounds.start == "abandoned":
        row = _abandon(job, row)
    elif job.bounds.start == "succeeded":
        row = _succeed(job, row)
    return job.refill(row)


def _abandon(job: ExploredJob, row: Row) -> Row:
    row = _play(job, row, lambda row: _half_way(job, row))
    head = job.head(row)
    assert head is not None
    for move in (("crash", 0), ("lapse", 1, head.incarnations[1][0])):
        row, _ = job.do(row, move, free=True)
    at_it: set[Move] = {("message", i, job.width) for i in range(job.size)}
    at_it |= {(kind, 1) for kind in (*CALLS, "device", "reset")} | {("timer", 1)}
    return _play(job, row, lambda row: _trains_anew(job, row), lambda m: m in at_it or m[:2] in at_it)


def _half_way(job: ExploredJob, row: Row) -> bool:
    """Whether replica 1's record shows a catch-up under way that began at its present state, after step 0."""
    for member, record in job.registers.table[row[job.register]].records.items():
        if (
            member.replica == 1
            and record.fetching is not None
            and record.fetching.lineage == record.held.lineage
        ):
            return record.fetching.step > 0
    return False


def _trains_anew(job: ExploredJob, row: Row) -> bool:
    head = job.head(row)
    return head is not None and head.end.step == 0 and head.plan.kind is Kind.TRAIN


def _succeed(job: ExploredJob, row: Row) -> Row:
    old = job.replicas * job.width  # replica 1's zombie seat follows that of replica 0
    old += job.width
    row = _play(job, row, lambda row: _sends_chunk(job, row))
    row, _ = job.do(row, ("succeed", 1), free=True)
    return _play(
        job, row, lambda row: _successor_trains(job, row), lambda m: m in {("message", old, 0), ("reset", 0)}
    )


def _sends_chunk(job: ExploredJob, row: Row) -> bool:
    slot = job.link(job.width, 0)
    return row[slot] > 0 and isinstance(job.nodes.messages[job.first(row, slot)], Chunk)


def _successor_trains(job: ExploredJob, row: Row) -> bool:
    head = job.head(row)
    return head is not None and any(m.replica == 1 and m.incarnation > 1 for m in head.plan.contributors)


def _play(
    job: ExploredJob,
    row: Row,
    reached: Callable[[Row], bool],
    held: Callable[[Move], bool] = lambda move: False,
) -> Row:
    """Apply transitions fairly from the state ``row``, and return the first state for which ``reached`` is
    true. Transitions for which ``held`` is true are skipped. Raises NoWay if no such state comes."""
    fair = Fair(job, held)
    for _ in range(LIMIT):
        if reached(row):
            return row
        move = fair.next(row)
        if move is None:
            break
        row, _ = job.do(row, move, free=True)
    raise NoWay


def _return(world: World, replica: Replica, everybody: Collection[Replica]) -> None:
    """Crash ``replica``, let the others go on without it, restart it, and run until it is catching up."""
    life, others = world.member(replica), [r for r in everybody if r != replica]
    assert life is not None
    world.crash(replica)
    world.lost(replica, life.incarnation)
    _run(world, lambda: _trains(world, others))
    world.start(replica)
    _run(world, lambda: _trains(world, others) and _catches_up(world, replica))


def _cut(world: World, everybody: range) -> None:
    """Let replica 0 commit a step alone and lose its lease, and let the others roll that step back."""
    world.start(0)
    _run(world, lambda: world.devices[0, 0].state[0] == 1 and _trains(world, [0]))
    life, others = world.member(0), everybody[1:]
    assert life is not None
    world.expire(life)
    for replica in others:
        world.start(replica)
    _run(world, lambda: _trains(world, others), without=0)


def _lose_all(world: World, everybody: range) -> None:
    """Train until the head lists a checkpoint older than the newest step, then restart all replicas."""

    def beyond_a_checkpoint() -> bool:
        head = world.head
        return head is not None and bool(head.checkpoints) and head.end.step > head.checkpoints[-1].step

    _run(world, beyond_a_checkpoint)
    for replica in everybody:
        life = world.member(replica)
        assert life is not None
        world.crash(replica)
        world.expire(life)
    for replica in everybody:
        world.start(replica)


def _trains(world: World, contributors: Collection[Replica]) -> bool:
    head = world.head
    if head is None or head.plan.kind is not Kind.TRAIN:
        return False
    return [m.replica for m in head.plan.contributors] == list(contributors)


def _catches_up(world: World, replica: Replica) -> bool:
    head = world.head
    return head is not None and any(c.member.replica == replica for c in head.plan.catchers)


def _lags(world: World) -> bool:
    assert world.head is not None
    ledger = world.head.plan.base.ledger
    return max(ledger) - ledger[1] > world.config.max_stream_lag


def _run(world: World, reached: Callable[[], bool], without: Replica | None = None) -> None:
    """Deliver events in ``world`` until ``reached()`` is true, then finish the pending store traffic. Events
    of the replica ``without`` are held back. Raises NoWay if the condition is never met."""
    last: dict[tuple[str, Address, Address], int] = {}  # when something of this kind last happened there
    for turn in range(LIMIT):
        actions = [a for a in world.actions() if without not in (a.at[0], a.to[0])]
        found = [a for a in actions if a.kind != "timer"]
        found = [a for a in found if a.kind != "device"] or found  # a step is longer than any message takes
        if reached():
            found = [a for a in found if a.kind in CALLS]
        if not found:
            found = [] if reached() else [a for a in actions if a.kind == "timer" and a.name in PASSING]
        if not found:
            if not reached():
                raise NoWay
            return
        action = min(found, key=lambda a: last.get(a[:3], -1))
        last[action[:3]] = turn
        world.do(action)
    raise NoWay
