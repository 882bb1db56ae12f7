"""Tests a network with one-sided writes for FTAR (``ftruntime.ftar.transport.wire.Wire``, ftar/README.md).

    class TestMine(WireConformance):
        @pytest.fixture
        def make(self):
            return lambda me, sent, received: MyWire(me, sent, received)

Control messages (``words``) must arrive in order, and written data before the message that announces it. Each
write must complete exactly once. A late write to a revoked buffer must not reach the buffer that replaced it.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any, ClassVar

import pytest
import torch
from hypothesis import strategies as st

from conformance.examples import for_all
from conformance.suite import Conformance
from ftruntime.ftar.transport.wire import Done, Failed, Gone, Heard, Wire, WireError, WireEvent
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack, Chunk

Make = Callable[[MemberId, torch.Tensor, torch.Tensor], Wire]
SLOTS, SIZE = 4, 256
PATIENCE_S = 60.0


class End:
    """Holds one end of a connection under test: its transport, its buffers, and all events polled so far."""

    def __init__(self, make: Make, replica: int, slots: int = SLOTS) -> None:
        self.me = MemberId(replica, 1)
        self.sent, self.received = (torch.zeros(slots, SIZE, dtype=torch.uint8) for _ in range(2))
        self.wire = make(self.me, self.sent, self.received)
        self.seen: list[WireEvent] = []

    def of(self, kind: type) -> list[Any]:
        return [sight for sight in self.seen if isinstance(sight, kind)]

    @property
    def words(self) -> list[Any]:
        return [heard.word for heard in self.of(Heard)]

    def has_heard(self, word: Any) -> bool:
        return word in self.words

    def fill(self, slot: int, value: int) -> None:
        self.sent[slot] = torch.arange(SIZE).add(value).to(torch.uint8)


def until(ends: tuple[End, ...], done: Callable[[], bool], what: str) -> None:
    """Poll the transports of all ``ends`` until ``done()`` is true. On timeout, fail and name ``what``."""
    end = time.monotonic() + PATIENCE_S
    while not done():
        assert time.monotonic() < end, f"{what}: not within {PATIENCE_S:g} s"
        for one in ends:
            one.seen += one.wire.poll()
        time.sleep(0 if end - time.monotonic() > PATIENCE_S - 0.05 else 0.001)  # or a core stays busy


class WireConformance(Conformance):
    """Tests a network transport (``Wire``). Inherit from it, and provide the fixture ``make``: a function
    that creates one rank's transport from its send and receive buffers, each a byte tensor of shape [slots,
    bytes of a slot].

    examples:  how many sequences of writes and messages are generated
    """

    SEAMS: ClassVar = (Wire,)
    CAPABILITIES: ClassVar = {}
    examples: ClassVar[int] = 15

    @pytest.fixture
    def pair(self, make: Make) -> Iterator[tuple[End, End]]:
        one, other = End(make, 0), End(make, 1)
        one.wire.meet(other.me, other.wire.card)
        other.wire.meet(one.me, one.wire.card)
        yield one, other
        for end in (one, other):
            end.wire.close()

    def test_g9_words_come_once_and_in_their_order(self, pair: tuple[End, End]) -> None:
        one, other = pair
        words = [Ack(1, 1, number) for number in range(300)]
        for word in words:
            one.wire.tell(other.me, word)
        until(pair, lambda: len(other.words) >= len(words), "all words")
        assert other.words == words

    def test_g9_the_last_credit_is_seen(self, pair: tuple[End, End]) -> None:
        """The last flow-control credit must arrive. Earlier ones may be coalesced, but never reordered."""
        one, other = pair
        other.wire.write(one.me, 0, SIZE, Chunk(1, 1, 0, True))  # credits go to a peer that writes
        for round in (1, 2):
            last = Ack(round, 1, 50)
            for count in range(51):
                one.wire.credit(other.me, Ack(round, 1, count))
            until(pair, partial(other.has_heard, last), "the last credit")
        seen = [(ack.round, ack.count) for ack in other.words]
        assert seen == sorted(set(seen))

    @pytest.mark.parametrize("size", [1, 100, SIZE])
    def test_g6_data_is_there_before_its_word(self, pair: tuple[End, End], size: int) -> None:
        one, other = pair
        one.fill(2, 7)
        number = one.wire.write(other.me, 2, size, Chunk(1, 1, 0, True))
        until(pair, lambda: bool(other.words), "the word of a write")
        assert torch.equal(other.received[2, :size], one.sent[2, :size])
        assert not other.received[2, size:].any() and not other.received[[0, 1, 3]].any()
        until(pair, lambda: bool(one.of(Done)), "the end of a write")
        assert one.of(Done) == [Done(number)] and not one.of(Failed)

    @pytest.mark.randomised
    def test_g6_whatever_is_written_arrives_in_order(self, pair: tuple[End, End]) -> None:
        """Send random writes and messages, and refill each slot as soon as its last write is done."""
        one, other = pair
        move = st.tuples(st.integers(0, SLOTS - 1), st.integers(0, 255), st.booleans())

        def holds(moves: list[tuple[int, int, bool]]) -> None:
            one.seen.clear()
            other.seen.clear()
            expected: list[Any] = []
            last: dict[int, int] = {}
            busy: dict[int, int] = {}
            for number, (slot, value, writes) in enumerate(moves):
                expected.append(Chunk(1, 1, number, False) if writes else Ack(1, 1, number))
                if not writes:
                    one.wire.tell(other.me, expected[-1])
                    continue
                if slot in busy:
                    until(pair, partial(one.seen.__contains__, Done(busy[slot])), "the end of a write")
                one.fill(slot, value)
                last[slot] = value
                busy[slot] = one.wire.write(other.me, slot, SIZE, expected[-1])
            until(pair, lambda: len(other.words) >= len(expected), "all words")
            assert other.words == expected
            for slot in last:
                assert torch.equal(other.received[slot], one.sent[slot])

        for_all(st.lists(move, max_size=12), holds, self.examples, self.seed)

    def test_g9_slots_that_are_taken_away_are_written_no_more(self, pair: tuple[End, End]) -> None:
        one, other = pair
        for slot in (0, 1):
            one.fill(slot, 1 + slot)
        one.wire.write(other.me, 0, SIZE, Chunk(1, 1, 0, True))
        until(pair, lambda: bool(other.words), "the word of a write")
        fresh = torch.zeros_like(other.received)
        other.wire.revoke(fresh)
        number = one.wire.write(other.me, 1, SIZE, Chunk(1, 1, 1, True))
        until(pair, lambda: any(s.write == number for s in one.of(Done) + one.of(Failed)), "its end")
        one.wire.tell(other.me, Ack(1, 1, 9))
        until(pair, lambda: Ack(1, 1, 9) in other.words, "a later word")
        assert not fresh.any(), "who knows the old slots alone has written into the new ones"
        one.wire.meet(other.me, other.wire.card)
        one.wire.write(other.me, 1, SIZE, Chunk(2, 1, 0, True))
        until(pair, lambda: Chunk(2, 1, 0, True) in other.words, "a write to the new slots")
        assert torch.equal(fresh[1], one.sent[1])

    def test_g10_who_parts_has_an_end_of_every_write_and_is_told(self, pair: tuple[End, End]) -> None:
        one, other = pair
        numbers = [one.wire.write(other.me, slot, SIZE, Chunk(1, 1, slot, False)) for slot in range(SLOTS)]
        one.wire.part(other.me)
        until(pair, lambda: bool(one.of(Gone)), "the end of the connection")
        ended = sorted(sight.write for sight in one.of(Done) + one.of(Failed))
        assert ended == numbers, "each write ends once"
        one.wire.tell(other.me, Ack(1, 1, 5))
        late = one.wire.write(other.me, 0, SIZE, Chunk(1, 1, 9, False))
        until(pair, lambda: any(sight.write == late for sight in one.of(Failed)), "a write to nobody")

    def test_g9_a_neighbour_with_other_slots_is_refused(self, make: Make, pair: tuple[End, End]) -> None:
        one, _ = pair
        stranger = End(make, 2, slots=SLOTS + 1)
        with closing(stranger.wire), pytest.raises(WireError) as refused:
            one.wire.meet(stranger.me, stranger.wire.card)
        assert str(refused.value) and "\n" not in str(refused.value)
