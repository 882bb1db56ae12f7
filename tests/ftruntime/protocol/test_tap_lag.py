"""Tests what happens when a catcher gets the sums more slowly than the contributors make them."""

import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol.advice import should_wait
from ftruntime.protocol.orders import without_fault
from ftruntime.protocol.plan import Catcher
from ftruntime.protocol.planner import Members
from ftruntime.protocol.record import Stance
from ftruntime.protocol.tap_lag import TapLag

from .builders import committed, head_of, job, life, lives, target, train_plan, word
from .chair import Chair

PAIR = lives(0, 1)


class Returning:
    """Replica 2 fetches step 2 while the others commit rounds, whose sums it gets only when the test says."""

    def __init__(self, served_rounds, frozen=False):
        self.frozen = frozen  # a rank answers no roll call
        self.config = job(served_rounds=served_rounds)
        self.head = head_of(self.config, self._plan(2))
        self.chair = Chair(self.config, self.head, step=0, replica=2)

    def _plan(self, step):
        return train_plan(self.config, step, PAIR, (Catcher(life(2), target(self.config, 2), PAIR, life(0)),))

    def commit(self):
        self.head = committed(self.config, self.head, self._plan(self.head.plan.base.step + 1))
        self.chair.see(self.head)
        self.answer()

    def answer(self):
        self.named = "lagging" in [what for what, _, _ in self.chair.notes()]
        for call in () if self.frozen else self.chair.asked(m.RollCall):
            self.chair.done(call.order)

    @property
    def awaited(self):
        record = self.chair.leader.session.draft
        return should_wait(self.config, self.head, Members((record,), frozenset(lives(0, 1, 2))))


@pytest.mark.parametrize(("served_rounds", "awaited_from"), [(1, 2), (3, 3)])
def test_a_late_catcher_is_named_after_two_steps_and_awaited_before_its_tap_ends(served_rounds, awaited_from):
    returning = Returning(served_rounds)
    for steps in (1, 2, 3):
        returning.commit()
        assert (returning.named, returning.awaited) == (steps == 2, steps >= awaited_from)
    returning.chair.yes(returning.head.round)
    assert not returning.awaited, "it has the sums of the open round"


def test_a_catcher_that_is_one_step_late_is_neither_named_nor_awaited():
    returning = Returning(served_rounds=1)
    for _ in range(3):
        returning.commit()
        assert not (returning.named or returning.awaited)
        returning.chair.yes(returning.head.round - 1)


def test_a_tap_that_ends_with_the_next_round_pending_counts_as_late():
    returning = Returning(served_rounds=1)
    returning.commit()
    returning.chair.no(returning.head.round - 1, without_fault("the source ended the tap"))
    returning.answer()
    assert returning.named and returning.chair.leader.session.draft.lagging


def test_a_catcher_is_awaited_for_two_windows_and_cannot_ask_again():
    config = job(served_rounds=1)
    lag = TapLag().late(config, 10, 2, False, []).answered(config, 10, [])
    last = 10 + 2 * config.catch_up.window
    assert lag.is_awaited(last) and not lag.late(config, last + 1, 9, True, []).is_awaited(last + 1)


def test_a_catcher_with_a_frozen_rank_is_named_and_never_awaited():
    returning = Returning(served_rounds=1, frozen=True)
    for steps in (1, 2, 3, 4):
        returning.commit()
        assert (returning.named, returning.awaited) == (steps == 2, False)


@pytest.mark.parametrize("delivers", [False, True])
def test_a_wait_that_runs_out_is_repeated_only_if_the_tap_has_delivered(delivers):
    returning = Returning(served_rounds=1)
    first = returning.head.round
    returning.commit()
    returning.commit()
    returning.chair.timer("tap", returning.head.round)
    if delivers:
        returning.chair.yes(first)
    returning.commit()
    assert returning.awaited == delivers
    returning.chair.yes(first + 1)
    returning.answer()
    assert returning.awaited


def test_a_lagging_catcher_that_has_stopped_reporting_delays_two_rounds():
    returning = Returning(served_rounds=1)
    record = word(returning.config, life(2), 0, returning.head.round, stance=Stance.RUNNING, lagging=True)
    waits = []
    for _ in range(3):
        waits.append(
            should_wait(returning.config, returning.head, Members((record,), frozenset(lives(0, 1, 2))))
        )
        returning.commit()
    assert waits == [True, True, False]


@pytest.mark.parametrize(("rounds", "asks"), [("tttt", True), ("ttt-ttt", False)])
def test_a_catcher_whose_delay_stays_small_asks_to_be_awaited_after_four_rounds(rounds, asks):
    config = job(served_rounds=4)
    lag = TapLag()
    for round, mark in enumerate(rounds, start=1):
        lag = lag.trailed(config, round, mark == "t", [])
    assert lag.answered(config, len(rounds), []).is_awaited(len(rounds)) == asks
