"""Runtimes that are broken in one way each, and the tests that must notice. Run by test_broken.py.

They are models: a job in which a turn is a step, and nobody is a process.
"""

import time

import pytest

from tests.tools.runtime_suite import Commit, RuntimeConformance

STREAM = 4000
AWAY = 8  # turns until a replica that died is back

ONCE = "test_g5_undisturbed_each_sample_is_applied_once"
ONCE_THOUGH = "test_g5_each_sample_is_applied_once_though_a_replica_dies_and_returns"
SAME = "test_g4_all_replicas_hold_the_same_after_one_has_died"
RETURNS = "test_g7_who_dies_returns_and_trains_along"
AWAY_ON = "test_g8_the_others_train_on_while_one_is_away"
STILL_ON = "test_g8_the_others_train_on_while_one_stands_still"
STALL = "test_g10_a_death_restarts_nobody_else_and_stalls_them_no_longer_than_said"
VOTE = "test_g1_a_vote_that_is_missing_parts_nobody"


class ModelJob:
    """The smallest runtime that passes."""

    replicas = streams = 3
    patience_s = 1.0

    def __init__(self, wish):
        self.wish, self.step, self.turns, self.late = wish, 0, 0, 0.0
        self.cursors = [0] * self.streams
        self.params = [[0] * (self.streams * STREAM) for _ in range(self.replicas)]
        self.lives, self.back, self.stopped = [0] * self.replicas, {}, set()
        self.said = [[] for _ in range(self.replicas)]

    def commits(self, replica):
        return self.said[replica]

    def life(self, replica):
        return self.lives[replica]

    def stop(self, replica):
        self.stopped.add(replica)

    def go_on(self, replica):
        self.stopped.discard(replica)
        self.catch_up(replica)

    def close(self):
        pass

    def kill(self, replica):
        self.back[replica] = self.turns + AWAY

    def returns(self, replica):
        self.lives[replica] += 1
        self.catch_up(replica)

    def catch_up(self, replica):
        self.params[replica] = list(next(p for r, p in enumerate(self.params) if r != replica))

    def present(self):
        return [r for r in range(self.replicas) if r not in self.back and r not in self.stopped]

    def turn(self):
        time.sleep(1e-3)
        self.turns += 1
        for replica in [r for r, due in self.back.items() if due <= self.turns]:
            del self.back[replica]
            self.returns(replica)
        if self.wish.fails and self.wish.fails[1] == self.step:
            self.kill(self.wish.fails[0])
            self.wish = self.wish._replace(fails=None)
        self.train(self.present())

    def train(self, present):
        self.step += 1
        samples = [stream * STREAM + self.cursors[stream] for stream in present]
        for stream in present:
            self.cursors[stream] += 1
        for replica in present:
            for sample in samples:
                self.params[replica][sample] += 1
            counts = list(self.params[replica]) if self.step % self.wish.counts == 0 else None
            self.said[replica].append(Commit(time.monotonic() + self.late, self.step, len(present), counts))


class Base(RuntimeConformance):
    capabilities = frozenset({"fails", "stops"})
    job, fails = ModelJob, frozenset()

    @pytest.fixture
    def train(self):
        return self.job


class TestGood(Base):
    """Nothing is wrong with it."""


class TestSkipsASample(Base):
    fails = frozenset({ONCE, ONCE_THOUGH, VOTE})

    class job(ModelJob):
        def train(self, present):
            self.cursors[0] += self.step == 4
            super().train(present)


class TestTrainsAgainWhatTheDeadHadTrained(Base):
    fails = frozenset({ONCE_THOUGH, VOTE})

    class job(ModelJob):
        def returns(self, replica):
            super().returns(replica)
            self.cursors[replica] -= 1


class TestReturnsWithAnOldState(Base):
    fails = frozenset({SAME, ONCE_THOUGH, VOTE})

    class job(ModelJob):
        def catch_up(self, replica):
            """What it had is good enough."""


class TestNobodyReturns(Base):
    fails = frozenset({RETURNS, SAME, ONCE_THOUGH, STALL, VOTE})

    class job(ModelJob):
        def kill(self, replica):
            self.back[replica] = float("inf")


class TestWaitsForEverybody(Base):
    fails = frozenset({AWAY_ON, STILL_ON})

    class job(ModelJob):
        def train(self, present):
            if len(present) == self.replicas:
                super().train(present)


class TestRestartsEverybody(Base):
    fails = frozenset({STALL})

    class job(ModelJob):
        def returns(self, replica):
            super().returns(replica)
            self.lives = [self.lives[replica]] * self.replicas


class TestStallsTheOthers(Base):
    fails = frozenset({STALL})

    class job(ModelJob):
        def kill(self, replica):
            super().kill(replica)
            self.late = 5.0


class TestAppliesTheGradientOfAMissingVote(Base):
    fails = frozenset({VOTE})

    class job(ModelJob):
        def kill(self, replica):
            super().kill(replica)
            for params in self.params if self.wish.fails else ():
                params[replica * STREAM + self.cursors[replica]] += 1
