"""A replica's agreement to abort its collectives, under drawn orders of ticks, messages and losses."""

import random
from collections import deque
from types import SimpleNamespace

import pytest

from ftruntime.driver.handlers._blocked_save import BlockedSave
from ftruntime.driver.handlers.holdups import Holdups
from ftruntime.ftar.waiting import Failure, as_they_come
from ftruntime.observe.holdup import Activity, Survey
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.record import Need, Reason
from ftruntime.protocol.tree import parent
from ftruntime.seams import Summing

CONFIG = JobConfig(1, 7, fan_out=2)


class Rank:
    """Plays all that surrounds one ``BlockedSave``: its device, its state and its connections."""

    writer = None  # the position whose step has written to the state

    def __init__(self, position, replica, leader):
        self.position, self.replica, self.queue = position, replica, self
        self.copies = 0
        self.is_updated = self.is_copying = self.has_left_loop = self.is_spoilt = False
        self.is_fenced = self.has_given_up = self.has_aborted = self.has_ended = False
        self.inbox, self.exits = deque(), []
        self.on_abort_order = lambda order: None
        self.parts = SimpleNamespace(
            settings=SimpleNamespace(config=CONFIG, position=position, replica=0),
            device=SimpleNamespace(state=self),
            rank=SimpleNamespace(leader=None if position else leader),
            loop=self,
        )
        self.store = SimpleNamespace(children=self, parent=self if position else None)
        BlockedSave(self.parts, self.store, self, self, self, self.exits.append)

    def after(self, seconds, tick):
        self.tick = tick

    def inquire(self, child, order):
        self.replica[child].inbox.append(lambda: self.replica[child].on_abort_order(order))

    def answer(self, report):
        above = self.replica[parent(self.position, CONFIG.fan_out)]
        above.inbox.append(lambda: above.on_abort_report(self.position, report))

    def busy_s_of(self, thread):
        return float(self.is_copying)

    def has_finished_change(self):
        return self.is_updated

    def would_abort_spoil(self):
        return self.position == self.writer

    def give_up(self, round):
        self.has_given_up = True

    def abort_collectives(self):
        assert all(rank.is_fenced and rank.has_given_up and rank.is_updated for rank in self.replica)
        assert not self.has_aborted
        self.has_aborted = True

    def end(self):
        self.has_ended = True


def run(seed, reason=Reason.EXIT, must_end=True, advances=False, **facts):
    """Return the ranks after a drawn history, in which one of them copies its state and has ``facts``."""
    draw = random.Random(seed)
    saving = SimpleNamespace(turns=SimpleNamespace(need=Need(reason)))
    leader = SimpleNamespace(saving=saving, leaving=SimpleNamespace(must_end=must_end))
    replica = []
    replica += [Rank(position, replica, leader) for position in range(CONFIG.ranks_per_replica)]
    vars(draw.choice(replica)).update(facts, is_copying=True)
    updated_at = [draw.randrange(600) for _ in replica]
    for turn in range(2000):
        rank = draw.choice(replica)
        rank.is_updated = turn >= updated_at[rank.position]
        rank.copies += advances
        if draw.random() < 0.2:
            rank.tick()
        elif rank.inbox and (deliver := rank.inbox.popleft()) and draw.random() < 0.9:
            deliver()
    return replica


def test_all_ranks_abort_but_none_before_all_are_fenced_and_have_their_update():
    for seed in range(20):
        assert all(rank.has_aborted and not (rank.has_ended or rank.exits) for rank in run(seed)), seed


def test_the_search_finds_an_abort_that_does_not_wait_for_the_update(monkeypatch):
    monkeypatch.setattr(Rank, "has_finished_change", lambda rank: True)
    with pytest.raises(AssertionError):
        run(0)


@pytest.mark.parametrize(
    "case",
    [{"reason": Reason.ROUTINE}, {"reason": Reason.END}, {"advances": True}, {"has_left_loop": True}],
    ids=str,
)
def test_a_replica_keeps_its_groups_unless_a_rank_in_its_step_blocks_a_last_save(case):
    assert not any(rank.is_fenced for rank in run(0, **case))


def test_a_replica_that_only_seemed_to_hang_ends_after_its_save():
    (effect,) = (effect for rank in run(0, must_end=False) for effect in rank.exits)
    assert effect.restart and effect.overdue


@pytest.mark.parametrize("writer", range(CONFIG.ranks_per_replica))
def test_a_suspicion_alone_aborts_nothing_if_any_step_has_written_to_the_state(monkeypatch, writer):
    monkeypatch.setattr(Rank, "writer", writer)
    assert not any(rank.is_fenced or rank.exits for rank in run(0, must_end=False))
    assert all(rank.has_aborted for rank in run(0))


def test_no_rank_waits_for_the_save_of_a_spoilt_state():
    for seed in range(10):
        assert all(rank.has_ended for rank in run(seed, is_spoilt=True)), seed


def test_a_gradient_that_passes_after_its_round_was_given_up_is_not_summed():
    aborted = []
    event = SimpleNamespace(query=lambda: aborted.append(True) or True)
    wanted = Summing(1, (), (4,), [b""], [b""], events=[event], given_up=lambda: bool(aborted))
    with pytest.raises(Failure):
        next(as_they_come(wanted))


@pytest.mark.parametrize(
    ("on_gpu", "is_compiled", "busy", "culprits"),
    [(False, False, 1, (2,)), (True, False, 0, (2,)), (True, False, 1, ()), (True, True, 0, ())],
)
def test_a_silent_rank_is_not_blamed_if_it_may_wait_for_its_gpu(on_gpu, is_compiled, busy, culprits):
    rank = Rank(0, [], None)
    rank.queue = SimpleNamespace(launches_hold_gil=lambda: is_compiled) if on_gpu else None
    holdups = Holdups(rank.parts, rank.store, None)
    holdups._judge(Survey(late=True, busy=busy, silent=(Activity(2, "c"),)))
    assert holdups.found.culprits == culprits
    assert ("TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER=0" in holdups.found.line) == is_compiled
