"""Tests all-reduces that run outside the protocol: what a rank reports about them, and that one crash loses
no commit."""

import itertools
import random

import pytest

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.external_sum import ENDS, MOVES, ExternalSum, ExternalSumState
from ftruntime.protocol.task import Part
from tests.tools.explore.nodes import BREAKDOWN_TIMERS
from tests.tools.explore.world import World

from .builders import job

FTAR = {"buckets": [64], "chunk_bytes": 16, "slots": 4, "sums": "nccl"}  # of which World has no model
ALONE = ErrorReport(ErrorClass.PEER_LOST, "nobody else has them", (1,))
LIMIT = 400  # turns for all after the last fault


@pytest.mark.parametrize(("here", "there"), list(itertools.product(ExternalSumState, repeat=2)))
def test_an_external_sum_follows_its_transition_table(here, there):
    allowed = {(ExternalSumState.SUMMING, ExternalSumState.LEAVING)} | {
        (ExternalSumState.SUMMING, s) for s in ENDS
    }
    allowed |= {(ExternalSumState.LEAVING, s) for s in ENDS}
    assert (there in MOVES[here]) == ((here, there) in allowed)


@pytest.mark.parametrize(("whole", "report"), [(True, None), (True, ALONE), (False, ALONE)])
def test_an_external_sum_is_aborted_once_and_completes_once(whole, report):
    sum, out = ExternalSum(7, 4), []
    sum.leave(out)
    sum.leave(out)
    assert out == [f.Abort(7)] and (sum.complete, sum.finished_count) == (False, 0)
    sum.summed(whole, report)
    assert (sum.complete, sum.finished_count, sum.failure) == (whole, 4 * whole, report)
    with pytest.raises(AssertionError, match="round 7"):
        sum.summed(whole, report)


class Beside(World):
    """With an all-reduce that does whatever ``ftruntime.seams.AllReduce`` allows, whenever it likes.

    summing:  (round, rank) -> the ring's ranks of its position
    laid:     gradients that were given to it, None for zeros;
    whole:    who has all sums;  asked: who is to give up
    """

    def __init__(self, config):
        super().__init__(config)
        self.summing, self.laid, self.whole, self.asked, self.gone = {}, {}, set(), set(), set()
        self.chain = self.undone = ()

    def _publish(self):
        if self.head is not None:
            self.undone += tuple(commit for commit in self.chain if commit.step > self.head.end.step)
            self.chain = self.head.chain
        super()._publish()

    def cut(self):
        """Commits of several contributors that a rollback has cut off."""
        return [commit for commit in self.undone if len(commit.contributors) > 1]

    def _compute(self, at, device, effect, event):
        if isinstance(effect, f.Abort):
            self.asked.add((effect.round, at))
            return
        if isinstance(effect, f.Drop):  # a device finishes its pass, and a late replica stays out until then
            buckets = [one for one in device.pending if isinstance(one, e.BucketReady)]
            device.drop(effect.round)
            device.pending = (*(one for one in buckets if one.round == effect.round), *device.pending)
            return
        super()._compute(at, device, effect, event)
        if isinstance(effect, f.Launch) or (isinstance(effect, f.Hold) and effect.task.part is Part.ZEROS):
            round = effect.plan.round
            self.summing[round, at] = [(member.replica, at[1]) for member in effect.plan.ring()]
            self.laid[round, at] = device.gradient if isinstance(effect, f.Launch) else None

    def crash(self, replica, seen=True):
        for key in [key for key in self.summing if key[1][0] == replica]:
            self._end(key)
        super().crash(replica, seen)

    def _end(self, key):
        del self.summing[key]
        self.gone.add(key)

    def moves(self):
        """What the all-reduce may do next: (what, round, rank)."""
        for (round, at), ranks in self.summing.items():
            others = [(round, rank) for rank in ranks if rank != at]
            if (round, at) in self.whole:
                contributors = {other for other in others if self.laid[other] is not None}
                if not contributors or self.whole & contributors:
                    yield "well", round, at
            elif all((round, rank) in self.laid for rank in ranks):
                yield "whole", round, at
            if (round, at) in self.asked or self.gone & set(others):
                yield "fail", round, at

    def move(self, what, round, at):
        if what == "whole":
            self.whole.add((round, at))
            buffer = self.devices[at].buffers.get(round)
            if buffer is not None:
                laid = (self.laid[round, rank] for rank in self.summing[round, at])
                total = tuple(sorted(gradient for gradient in laid if gradient is not None))
                buffer.reduced = [total] * self.config.ftar.shape(1).finished_total
            return
        self._end((round, at))
        self.tell(at, e.Summed(round, (round, at) in self.whole, None if what == "well" else ALONE))


def possible(world, timers):
    """(act, what) of everything that may happen next; time passes when nothing else is left."""
    ready = [(world.do, a) for a in world.actions() if a.kind != "timer"]
    ready += [(lambda move: world.move(*move), move) for move in world.moves()]
    if timers or not ready:
        usual = (a for a in world.actions() if a.kind == "timer" and a.name not in BREAKDOWN_TIMERS)
        ready += [(world.do, a) for a in usual]
    return ready


def go_on(world):
    """Everything that may happen now does, so nobody is left behind for ever."""
    for act, what in possible(world, timers=False):
        if what in [other for _, other in possible(world, timers=False)]:
            act(what)
    for action in world.actions():
        if action.kind == "timer" and action.name == "recheck":
            world.do(action)


def behind(world, step):
    """Ranks whose state is not as far as ``step``."""
    return [at for at, device in world.devices.items() if device.state[0] < step]


@pytest.mark.parametrize("seed", range(34))
def test_one_death_loses_no_commit_whatever_the_all_reduce_does(seed):
    draw = random.Random(seed)
    replicas = draw.choice((2, 3))
    # The chain must be long enough to keep the state of a replica that has fallen far behind.
    settings = {"catch_up": {"window": 4, "mode": ("tap", "zeros")[seed % 2]}, "chain_limit": 256}
    config = job(replicas, ranks_per_replica=draw.choice((1, 2)), scalars=0, ftar=FTAR, **settings)
    world = Beside(config)
    for replica in range(replicas):
        world.start(replica)
    for _ in range(draw.randint(50, 900)):
        act, what = draw.choice(possible(world, timers=draw.random() < 0.01))
        act(what)
    victim = draw.randrange(replicas)
    if (victim, 0) in world.ranks:
        life = world.member(victim)
        world.crash(victim)
        if life is not None:
            world.lost(victim, life.incarnation)
    assert not world.cut()
    goal = world.head.end.step + 3
    for _ in range(LIMIT):
        for replica in range(replicas):
            if (replica, 0) not in world.ranks:
                world.start(replica)
        if behind(world, goal) == []:
            break
        go_on(world)
    assert behind(world, goal) == []
    assert not world.cut() and [d.wrong for d in world.devices.values() if d.wrong] == []


def test_a_seal_is_answered_when_the_all_reduce_has_ended():
    """Until then another member may hear that all sums are here, and commit on it."""
    config = job(2, ranks_per_replica=1, scalars=0, ftar=FTAR)
    world = Beside(config)
    for replica in range(2):
        world.start(replica)
    while not world.summing:
        world.settle()
    (round, at), *_ = world.summing
    member, out = world.ranks[at].member, []
    member.command(at, m.Seal(round), 0.0, out)
    assert out == [f.Abort(round)] and not member.up
    member.summed(round, True, ALONE, out)
    assert m.Sealed(round, True) in member.up
