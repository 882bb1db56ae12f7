"""Tests that a reported death ends the round of an all-reduce back end, since RDMA sends no reset."""

import threading

import pytest

from ftruntime.driver.handlers.external_sums import ExternalSums, SumCallbacks
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Failure, Summing
from ftruntime.wire import Loop

ME, PEER = MemberId(0, 1), MemberId(1, 1)


class BackEnd:
    card, notices = b"here", False

    def meet(self, peer, card):
        pass

    def all_reduce(self, wanted):
        if wanted.given_up():
            raise Failure(ErrorReport(ErrorClass.TRANSIENT, "the round was given up"))

    def close(self):
        pass


@pytest.mark.parametrize("notices", [False, True])
@pytest.mark.parametrize("here", [frozenset(), frozenset({PEER})])
def test_a_lost_peer_ends_the_round_unless_it_is_connected_again(monkeypatch, here, notices):
    monkeypatch.setattr(BackEnd, "notices", notices)
    loop, ended = Loop(), []
    callbacks = SumCallbacks(
        lambda: None, lambda summed: (ended.append(summed), loop.stop()), lambda report: loop.stop()
    )
    sums = ExternalSums(loop, lambda me: BackEnd(), lambda peer: b"there", 20.0, callbacks)
    sums.begin(ME)
    sums.lost(PEER)
    sums.sum(Summing(1, (ME, PEER), (16,), [], []), here)
    loop.run()
    sums.close()
    assert ended[0].whole == bool(here)


@pytest.mark.parametrize("hangs", [True, False])
@pytest.mark.real_time
def test_a_back_end_that_hangs_after_its_round_was_given_up_ends_the_rank(hangs):
    loop, failed, entered, released = Loop(), [], threading.Event(), threading.Event()
    back_end = BackEnd()
    back_end.all_reduce = lambda wanted: (entered.set(), released.wait())
    callbacks = SumCallbacks(lambda: None, lambda summed: None, lambda r: (failed.append(r), loop.stop()))
    sums = ExternalSums(loop, lambda me: back_end, lambda peer: b"there", 0.01, callbacks)
    sums.begin(ME)
    sums.sum(Summing(2, (ME, PEER), (16,), [], []), frozenset())
    assert entered.wait(60)
    sums.give_up(2 if hangs else 1)
    loop.after(60 if hangs else 0.1, loop.stop)
    loop.run()
    released.set()
    sums.close()
    assert [report.error_class for report in failed] == [ErrorClass.LOCAL_FATAL] * hangs


def test_an_idle_back_end_does_not_count_as_hung_after_a_round_was_given_up():
    loop, failed = Loop(), []
    callbacks = SumCallbacks(lambda: None, lambda summed: None, failed.append)
    ExternalSums(loop, lambda me: BackEnd(), lambda peer: b"there", 0.001, callbacks).give_up(2)
    loop.after(0.1, loop.stop)
    loop.run()
    assert not failed
