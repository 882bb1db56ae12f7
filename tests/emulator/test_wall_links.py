"""Tests the links between the workers of a real-time run, over real sockets in one process."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from emulator.realtime import envelopes as w
from emulator.realtime.worker_side import HubAddress, WorkerSide
from tests.processes import Processes


@pytest.fixture
def workers():
    """Workers 1 and 2, of replicas 1 and 2. ``resets`` counts the resets that each has told its ranks of."""
    both = [WorkerSide(number, HubAddress(0, b"a token of this test"), 1.0, 1, None) for number in (1, 2)]
    for side in both:
        side.job, side.resets = SimpleNamespace(kernel=SimpleNamespace(next_time=0.0)), []
        side._reset_ranks = side.resets.append
    both[0].hear(0, w.Peer(0.0, 2, (2,)))
    both[1].hear(0, w.Peer(0.0, 1, (1,), both[0].port))
    turn_until(lambda: all(side.links for side in both), *both)
    yield both
    for side in both:
        side.close()


def turn_until(done, *sides):
    limit = time.monotonic() + Processes.patience_s
    while not done():
        assert time.monotonic() < limit
        for side in sides:
            side._send()
            side._receive(0.001)


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [0, 1], ids=["acceptor", "dialer"])
def test_the_link_to_a_worker_that_does_not_read_is_reset_and_comes_back(workers, stopped):
    still, busy = workers[stopped], workers[1 - stopped]
    first = busy.links[still.number]
    first.room = 1 << 16
    still.hear = lambda other, envelope: None

    def overflowed():
        busy.say(still.number, w.Ready(0.0, tuple(range(1 << 14))))
        return busy.resets

    turn_until(overflowed, busy)
    turn_until(lambda: still.resets and all(side.links for side in workers), *workers)
    assert busy.links[still.number] is not first
    assert (busy.resets, still.resets) == ([[still.number]], [[busy.number]])


def test_a_worker_that_was_replaced_is_dialled_no_more(workers):
    old, dialer = workers
    dialer.hear(0, w.Peer(0.0, 3, (1,)))
    assert dialer.resets == [(1,)] and not dialer.links and 1 not in dialer._ports
    turn_until(lambda: old.resets, old)
