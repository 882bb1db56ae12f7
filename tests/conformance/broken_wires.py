"""Wires that are broken in one way each, and the tests that must notice. Run by test_broken.py."""

from contextlib import suppress

import pytest

import conformance.wires.suite as suite
from conformance.wires import WireConformance
from ftruntime.ftar.transport.wire import Failed, Gone, WireError
from tests.ftruntime.ftar.memory_wire import MemoryWire, Net

ORDER = "test_g9_words_come_once_and_in_their_order"
CREDIT = "test_g9_the_last_credit_is_seen"
ANY = "test_g6_whatever_is_written_arrives_in_order"
DATA = "test_g6_data_is_there_before_its_word"
TAKEN = "test_g9_slots_that_are_taken_away_are_written_no_more"
PARTS = "test_g10_who_parts_has_an_end_of_every_write_and_is_told"


class Base(WireConformance):
    examples = 40
    wire, fails, exact = MemoryWire, frozenset(), False

    @pytest.fixture(autouse=True)
    def impatient(self, monkeypatch):
        monkeypatch.setattr(suite, "PATIENCE_S", 2.0)

    @pytest.fixture
    def make(self):
        net = Net()
        return lambda *arguments: self.wire(net, *arguments)


class TestGood(Base):
    """Nothing is wrong with it."""


class TestWordsOvertakeEachOther(Base):
    fails = frozenset({ORDER, CREDIT, ANY})

    class wire(MemoryWire):
        def poll(self):
            return super().poll()[::-1]


class TestTellsOfWhatIsNotThereYet(Base):
    fails = frozenset({DATA, ANY, TAKEN})

    class wire(MemoryWire):
        def _land(self, write):
            """Some other time."""


class TestFindsSlotsThatWereTakenAway(Base):
    fails = frozenset({TAKEN})

    class wire(MemoryWire):
        def revoke(self, received):
            self._received = received.numpy()


class TestForgetsWritesWhenItParts(Base):
    fails = frozenset({PARTS})

    class wire(MemoryWire):
        def part(self, peer):
            super().part(peer)
            kept = [sight for sight in self._inbox if not isinstance(sight, Failed)]
            self._inbox.clear()
            self._inbox.extend(kept)
            assert any(isinstance(sight, Gone) for sight in kept)


class TestWritesWholeSlots(Base):
    fails = frozenset({DATA})

    class wire(MemoryWire):
        def write(self, peer, slot, size, word):
            return super().write(peer, slot, suite.SIZE, word)


class TestDropsWordsWhen256Wait(Base):
    fails = frozenset({ORDER})

    class wire(MemoryWire):
        def poll(self):
            return super().poll()[:256]


class TestHoldsTheLastCreditBack(Base):
    fails = frozenset({CREDIT})

    class wire(MemoryWire):
        def credit(self, peer, ack):
            if ack.count % 4 == 0:
                super().credit(peer, ack)


class TestAcceptsSlotsOfAnotherSize(Base):
    fails = frozenset({"test_g9_a_neighbour_with_other_slots_is_refused"})

    class wire(MemoryWire):
        def meet(self, peer, card):
            with suppress(WireError):
                super().meet(peer, card)
