"""The one-sided reads of a recovery, on verbs."""

import queue

import numpy as np
import pytest

from ftruntime.ftar.transport.nixl_reads import NixlReads
from ftruntime.protocol.ids import MemberId
from ftruntime.system.memory import Pool

from .hosts import Host, interrupt
from .network import NICS

STATE = np.arange(1 << 19, dtype=np.uint32).view(np.uint8)


class Rank:
    def __init__(self, me):
        self._pool = Pool()
        self._reads = NixlReads(me, self._pool)
        self._answers = queue.SimpleQueue()

    def offer(self):
        block = self._pool.take(len(STATE))
        block[:] = STATE
        self._reads.offer(block.data, self._answers.put, self._answers.put)
        return self._answers.get()

    def read(self, region):
        """Read twice at a time, as a recovery does. Return whether both have succeeded."""
        buffers = np.zeros((2, len(STATE)), np.uint8)
        for into in buffers:
            self._reads.read(region, into.data, self._answers.put)
        failures = [self._answers.get() for _ in buffers]
        assert any(failures) or (buffers == STATE).all()
        return not any(failures)


class Pair:
    def __init__(self):
        self.reader = Host(NICS[1], Rank, MemberId(1, 1))
        self.start_source(incarnation=1)

    def start_source(self, incarnation):
        self.source = Host(NICS[0], Rank, MemberId(0, incarnation))
        self._region = self.source.call("offer")

    def reads(self):
        return self.reader.call("read", self._region)

    def interrupt(self, fault):
        interrupt(lambda: self.reader.begin("read", self._region), NICS[1], len(STATE) // 8, fault)


@pytest.fixture(scope="module")
def pair():
    made = Pair()
    assert made.reads()
    return made


def test_a_frozen_source_is_read_because_its_nic_answers(pair):
    pair.source.freeze()
    assert pair.reads()
    pair.source.thaw()


def test_a_pulled_cable_fails_the_read_and_the_first_one_after_it_succeeds(pair):
    pair.source.nic.unplug()
    assert not pair.reads()
    pair.source.nic.plug_in()
    assert pair.reads()


def test_a_killed_source_fails_the_read_and_its_restart_is_read(pair):
    pair.source.kill()
    assert not pair.reads()
    pair.start_source(incarnation=2)
    assert pair.reads()


def test_a_source_outlives_the_kill_of_its_reader(pair):
    pair.interrupt(pair.reader.kill)
    pair.reader = Host(NICS[1], Rank, MemberId(1, 2))
    assert pair.reads()
