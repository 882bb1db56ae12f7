"""Runs one rank's FTAR all-reduces: successive rounds, each with its own members (ftar/README.md).

Slots stay registered and connections stay up between rounds. Receive slots are reused only after the local
kernel has ended, and the peer that wrote to them has confirmed that its writes are over (``Quiet``) or has
lost its write permission (``grants.py``). A broken connection is replaced only between rounds: within one,
late bytes of the old connection could overwrite those of the new one (!).
"""

import dataclasses
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import torch

from ftruntime.protocol.congestion import Tier, Window, fresh_window
from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.geometry import Geometry, geometry
from ftruntime.protocol.ids import MemberId, Round
from ftruntime.protocol.messages import Probe
from ftruntime.seams import Failure, Summing

from ._deadline import Deadline
from .device.engine import Engine, check_sums
from .device.kernel_launcher import KernelLauncher
from .device.sum_buffers import SumBuffers
from .exchange import Exchange, Patience, RoundSpec, is_cut
from .grants import CUT_DRAIN_S, Grants, Writer
from .native.loop import SIGNALS_VERSION, NativeLoop, NativeOutcome
from .native_exchange import NativeExchange
from .python_exchange import PythonExchange
from .transport.member_cards import MemberCard, Process, read_card
from .transport.wire import (
    Done,
    Failed,
    Gone,
    Grant,
    Heard,
    Quiet,
    Wire,
    WireError,
    WireEvent,
    encode,
)
from .transport.wire_errors import error_class, is_dead, is_disconnect
from .waiting import check_given_up, failure, rest

MAX_EARLY_MESSAGES: Final = 256  # messages kept for future rounds; dropped ones are requested again


class LateWrite(NamedTuple):
    """A write, posted by the Python loop, that was still in flight when its round ended."""

    peer: MemberId
    round: Round
    slot: int


class Communicator:
    """Sums gradients with the ranks of the same position in other replicas.

    me:       this rank's replica and its incarnation
    loop:     the C++ polling loop, used in rounds whose members all have one; else Python drives ``wire``
    tier_of:  gives the network distance of a peer, which sets the first congestion window
    direct:   whether to offer ``sum_buffers`` on a GPU too. This saves a copy, but needs two more sum buffers
    quiet:    seconds to wait for the writes of an earlier round to end, before its slots are replaced

    Only one thread may call it. Raises WireError if ``loop`` cannot register the slots.
    """

    notices = False

    def __init__(
        self,
        engine: Engine,
        wire: Wire,
        me: MemberId,
        *,
        loop: NativeLoop | None = None,
        patience: Patience | None = None,
        tier_of: Callable[[MemberId], Tier] = lambda peer: Tier.RACK,
        direct: bool = True,
        quiet: float = 0.02,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.engine = engine
        self.wire = wire
        self.loop = loop
        self.me = me
        self._patience = patience or Patience()
        self._tier_of = tier_of
        self._quiet = quiet
        self._clock = clock
        self.grants = Grants(engine, clock)
        if loop is not None and not all(
            map(loop.register, (engine.sent, engine.received, *self.grants.spare))
        ):
            raise WireError(f"nixl cannot register slots of {engine.sent.nbytes} bytes on {engine.device}")
        engine.flags.set_deadline(self._patience.kernel)
        self._kernel_launcher = KernelLauncher(engine, self._patience.kernel)
        self._buffers = SumBuffers(engine.device, on_gpu_too=direct)
        self._cards: dict[MemberId, MemberCard] = {}
        self._windows: dict[MemberId, Window] = {}
        self._early: deque[Heard] = deque(maxlen=MAX_EARLY_MESSAGES)
        self._gone: set[MemberId] = set()
        self._dead: set[MemberId] = set()
        self._disconnected_at: dict[MemberId, float] = {}  # peers that are probably dead
        self._round: Round = 0
        self._begun: Round = 0  # messages of later rounds are kept in ``_early``
        self._late_writes: dict[int, LateWrite] = {}
        self._late_rounds: dict[Round, MemberId] = {}  # rounds with pending native writes, and their target
        # Outgoing writes that may still land. For cut writes, the time of the receiver's first probe.
        self._unsettled: dict[tuple[MemberId, Round], float | None] = {}
        self._failed = False  # whether the previous round failed
        self.ignored: Counter[str] = Counter()  # the sum of ``Exchange.ignored`` over all rounds

    @property
    def card(self) -> bytes:
        """The connection details that another member passes to its ``meet``."""
        version, loop = (0, b"") if self.loop is None else (SIGNALS_VERSION, self.loop.card)
        return encode(MemberCard(self.wire.card, Process.this(), self.engine.dtypes, version, loop))

    def meet(self, peer: MemberId, card: bytes) -> None:
        """Connect to ``peer``, whose earlier incarnations are dropped later. Raises Failure if it cannot be
        reached or uses other dtypes."""
        try:
            self._cards[peer] = known = read_card(card)
            if known.dtypes != self.engine.dtypes:
                reason = f"{peer} sums and sends {known.dtypes}, this rank {self.engine.dtypes}"
                raise failure(ErrorClass.JOB_FATAL, reason)
            self._reach(peer)
        except WireError as error:
            raise failure(error_class(str(error)), f"{peer}: {error}", (peer.replica,)) from None

    def _reach(self, peer: MemberId) -> None:
        """Connect to ``peer``, even if it was reported gone. Raises WireError if that fails."""
        self._gone.add(peer)  # if this fails it is tried again, or the peer's death would never be seen (!)
        self.wire.meet(peer, self._cards[peer].wire)
        self._gone.discard(peer)
        self._dead.discard(peer)
        self._disconnected_at.pop(peer, None)

    def sum_buffers(self, sizes: Sequence[int]) -> list[torch.Tensor] | None:
        """Return registered buffers into which the left neighbour can write sums directly, or None if there
        are none (see ``OffersSumBuffers``). Any thread may call it."""
        compressed = self.engine.dtypes[0] != self.engine.dtypes[1]
        return None if self.loop is None or compressed else self._buffers.take(sizes)

    def all_reduce(self, wanted: Summing) -> None:
        """Sum the gradients of one round (see ``AllReduce``). It returns when this rank and its right
        neighbour have all sums, and raises Failure otherwise."""
        members = wanted.members
        assert wanted.round > self._round, f"round {wanted.round} after round {self._round}"
        for bucket in range(len(wanted.sizes)) if wanted.events is None else ():  # before any peer waits
            check_sums(wanted.sums[bucket], wanted.sizes[bucket])
        buffer = self._buffers.buffer_of(wanted.sums, wanted.sizes)
        if buffer is not None and self.grants.is_exposed(buffer):
            raise ValueError("a failed round may still write to these sums: call sum_buffers for each round")
        self._round = wanted.round
        on_gpu = self.engine.device.type != "cpu"
        shape = geometry(wanted.sizes, len(members), self.engine.chunk_bytes, self.engine.slots, on_gpu)
        self.engine.begin(shape, members.index(self.me), wanted.grads, wanted.sums)
        if len(members) == 1:
            self._reduce_alone(wanted)
            return
        exchange = self._exchange(shape, wanted, buffer)
        failed = self._failed
        self._failed = True
        try:
            self._clear_slots(members if failed else (), wanted.given_up)
            self._run(exchange, wanted)
            self._failed = False
        except Failure as error:
            error.whole = exchange.stop()  # nothing is acknowledged from here on, so it stays true (!)
            raise
        finally:
            exchange.stop()
            self.engine.abort()
            self.ignored += exchange.ignored
            self._clean_up(exchange)
        self._windows[exchange.right] = exchange.window

    def _reduce_alone(self, wanted: Summing) -> None:
        """Run a round whose only member is this rank: the kernel copies the gradients to the sums."""
        self._kernel_launcher.begin(wanted, self.engine.ready)
        try:
            for bucket in range(len(wanted.sums)):
                self._copy_bucket(bucket, wanted.given_up)
        finally:
            self.engine.abort()
            self._kernel_launcher.end()

    def _copy_bucket(self, bucket: int, given_up: Callable[[], bool]) -> None:
        deadline = None
        idle = 0
        while deadline is None or not self.engine.complete_up_to(bucket):
            self._kernel_launcher.poll()
            check_given_up(given_up)
            if deadline is None and self._kernel_launcher.launched > bucket:
                deadline = Deadline(self._patience.kernel, self._clock())
                idle = 0
                self.engine.keep(bucket)
            elif deadline is not None and deadline.has_passed(self._clock()):
                reason = f"the kernel has not copied a bucket in {self._patience.kernel:g} s"
                raise failure(ErrorClass.LOCAL_FATAL, reason)
            if deadline is not None or not self._kernel_launcher.doze():
                idle = rest(idle)

    def _exchange(self, shape: Geometry, wanted: Summing, buffer: torch.Tensor | None) -> Exchange:
        members = wanted.members
        loop = self.loop
        index = members.index(self.me)
        left = members[index - 1]
        right = members[(index + 1) % len(members)]
        window = self._windows.get(right) or fresh_window(self._tier_of(right), self.engine.slots)
        patience = dataclasses.replace(self._patience, chunk=self._patience.chunk + wanted.patience_s)
        spec = RoundSpec(wanted.round, shape, members, self.me, window, patience, wanted.grads is not None)
        versions = {self._cards[peer].loop_version for peer in members if peer in self._cards}
        if loop is None or versions != {SIGNALS_VERSION} or left not in self._cards or not shape.total:
            return PythonExchange(self.engine, self.wire, spec, self._clock())
        sums = buffer.data_ptr() if buffer is not None and loop.register(buffer) else 0
        return NativeExchange(self.engine, self.wire, spec, self._clock(), loop, self._cards[left].loop, sums)

    # -- a round -------------------------------------------------------------------------------

    def _clear_slots(self, retrying: tuple[MemberId, ...], given_up: Callable[[], bool]) -> None:
        """Wait until no remote write of an earlier round can reach the receive slots (!), or else switch to
        other slots. After a failed round, ``retrying`` has the members of the retry; a previous writer that
        is not among them is not waited for."""
        until = self._clock() + self._quiet
        idle = 0
        while (writer := self.grants.current) is not None:
            for event in self._poll():
                self._handle_outside_round(event)
            check_given_up(given_up)
            absent = writer.peer in self._gone or (retrying and writer.peer not in retrying)
            if self.grants.current == writer and (absent or self._clock() > until):
                self.grants.revoke()
                self.wire.revoke(self.engine.received)
            idle = rest(idle)

    def _run(self, exchange: Exchange, wanted: Summing) -> None:
        direct = isinstance(exchange, NativeExchange) and exchange.registered_sums
        self.grants.grant(Writer(exchange.left, exchange.round), list(wanted.sums) if direct else ())
        self._begun = exchange.round
        self._hand_over_late_writes(exchange)
        broken = self._connect(exchange)
        exchange.start(self._clock())
        self._kernel_launcher.begin(wanted, exchange.launch, wakes=isinstance(exchange, PythonExchange))
        events: list[WireEvent] = [*broken, *self._early]
        self._early.clear()
        idle = 0
        while not exchange.finished:
            self._kernel_launcher.poll()
            events += self._poll()
            for event in events:
                if not self._handle_outside_round(event):
                    exchange.see(event, self._clock())
                elif isinstance(event, Heard) and isinstance(event.word, Probe):
                    if event.word.round > exchange.round:
                        exchange.probed_from(event.peer, event.word.round, self._clock())
            moved = exchange.turn(self._clock()) or bool(events)
            events = []
            if exchange.failure is not None:
                raise Failure(exchange.failure)
            check_given_up(wanted.given_up)
            if not moved and not exchange.doze(self._kernel_launcher.doze):
                exchange.rest(idle)
            idle = 0 if moved else idle + 1

    def _hand_over_late_writes(self, exchange: Exchange) -> None:
        """Deal with writes of earlier rounds that are still in flight. If ``exchange`` runs in Python, tell
        it which send slots are still being read by writes to its right neighbour. Disconnect from every other
        peer that has such a write pending, because that peer is probably lost.
        """
        kept = {exchange.right} if isinstance(exchange, PythonExchange) else set()
        for peer in sorted({write.peer for write in self._late_writes.values()} - kept):
            self._part(peer)
        if isinstance(exchange, PythonExchange):
            exchange.held = {number: write.slot for number, write in self._late_writes.items()}

    def _connect(self, exchange: Exchange) -> list[Gone]:
        """Reconnect to peers whose connections broke, and ask writers of earlier rounds whether their writes
        have ended, so that their slots can be reused. Return the peers that cannot be reached."""
        for peer in sorted({writer.peer for writer in self.grants.awaited} & self._cards.keys()):
            if self._has_ended(peer):
                self._release_dead(peer)
        writers = {writer.peer for writer in self.grants.awaited}
        self._forget_earlier_incarnations(writers)
        broken = []
        probably_dead = self._disconnected_at.keys() - set(exchange.members)  # not dialled in every round
        for peer in sorted(self._gone & ({exchange.left, exchange.right} | (writers - probably_dead))):
            try:
                self._reach(peer)
            except WireError as error:
                broken.append(Gone(peer, str(error)))
        for peer, round in sorted(self.grants.awaited):
            self.wire.feel(peer)
            if peer in exchange.members:  # others do not poll, and the probes would pile up there
                self.wire.tell(peer, Probe(round, self.me.incarnation))
        return broken

    def _has_ended(self, peer: MemberId) -> bool:
        process = self._cards[peer].process
        if peer in self._dead or process.has_ended():
            return True
        if (since := self._disconnected_at.get(peer)) is None:
            return False
        return self._is_replaced(peer) or (not process.is_local() and self._clock() - since >= CUT_DRAIN_S)

    def _is_replaced(self, peer: MemberId) -> bool:
        return any(other.replica == peer.replica and other > peer for other in self._cards)

    def _forget_earlier_incarnations(self, writers: set[MemberId]) -> None:
        """Disconnect from incarnations that a later one has replaced. Those in ``writers`` are kept: slots
        are reserved for their late writes, so their death must still be detected."""
        last = {peer.replica: peer for peer in sorted(self._cards)}
        for peer in sorted(self._cards.keys() - set(last.values()) - writers):
            del self._cards[peer]
            self._windows.pop(peer, None)
            self._disconnected_at.pop(peer, None)
            self.wire.part(peer)
            if self.loop is not None:
                self.loop.disconnect(peer)
        self._gone &= self._cards.keys()
        self._dead &= self._cards.keys()
        self._unsettled = {key: at for key, at in self._unsettled.items() if key[0] in self._cards}

    def _part(self, peer: MemberId) -> None:
        """Disconnect from ``peer``. Its writes to this rank may still land afterwards."""
        self._gone.add(peer)
        self.wire.part(peer)

    def _release_dead(self, peer: MemberId) -> None:
        self._dead.add(peer)
        self.grants.release_dead(peer, peer in self._cards and self._cards[peer].process.is_local())
        if self.loop is not None:
            self.loop.disconnect(peer)

    # -- events outside the running round --------------------------------------------------------

    def _poll(self) -> list[WireEvent]:
        self._settle_late_rounds()
        return self.wire.poll()

    def _handle_outside_round(self, event: WireEvent) -> bool:
        """Handle ``event`` if it concerns a lost peer, or a write or message of another round. Return True if
        the event is fully handled, and False if the running round must see it too.
        """
        if isinstance(event, Heard):
            return self._handle_message_outside_round(event)
        if not isinstance(event, Gone):
            self._settle_late_write(event)
            return False
        if event.status.startswith("closed"):  # by this rank (``_part``), maybe a round ago
            return True
        self._gone.add(event.peer)
        if is_dead(event.status, self._is_replaced(event.peer)):
            self._release_dead(event.peer)
        elif is_disconnect(event.status) and event.peer in self._cards:
            self._disconnected_at.setdefault(event.peer, self._clock())
            if self.loop is not None:
                self.loop.disconnect(event.peer)
        return False

    def _handle_message_outside_round(self, heard: Heard) -> bool:
        peer, word = heard
        round = word.join.round if isinstance(word, Grant) else word.round
        if isinstance(word, Quiet):
            self.grants.release(Writer(peer, round))
        elif isinstance(word, Probe) and round < self._round:  # the peer asks to have its slots back
            if (peer, round) not in self._unsettled or self._has_drained(peer, round):
                self._send_quiet(peer, round)
        elif round > self._begun:
            self._early.append(heard)
        else:
            return False
        return True

    def _has_drained(self, peer: MemberId, round: Round) -> bool:
        """Return whether no write of ``round`` to ``peer`` can land any more.

        A write on a broken connection never reports completion, so it is given a fixed time to drain. That
        time counts from the receiver's first probe, which shows that both processes run and that the network
        delivers again.
        """
        if round in self._late_rounds or any(write.round == round for write in self._late_writes.values()):
            return False
        if (asked_at := self._unsettled[peer, round]) is None:
            asked_at = self._unsettled[peer, round] = self._clock()
        return self._clock() - asked_at >= CUT_DRAIN_S

    def _send_quiet(self, peer: MemberId, round: Round) -> None:
        self._unsettled.pop((peer, round), None)
        self.wire.tell(peer, Quiet(round, self.me.incarnation))

    def _settle_late_write(self, end: Done | Failed) -> None:
        """Record the end of a write that outlasted its round. After the round's last such write, tell the
        receiver that it may reuse its slots (``Quiet``), unless a broken connection interrupted one of
        them."""
        if (write := self._late_writes.pop(end.write, None)) is None:
            return
        if is_cut(end):
            self._late_writes = {n: w for n, w in self._late_writes.items() if w.round != write.round}
        elif all(other.round != write.round for other in self._late_writes.values()):
            self._send_quiet(write.peer, write.round)

    def _settle_late_rounds(self) -> None:
        for round, peer in list(self._late_rounds.items()):
            assert self.loop is not None
            outcome = self.loop.outcome(round)
            if outcome is not NativeOutcome.PENDING:
                del self._late_rounds[round]
            if outcome is NativeOutcome.DONE:
                self._send_quiet(peer, round)

    # -- the end of a round --------------------------------------------------------------------

    def _clean_up(self, exchange: Exchange) -> None:
        """Wait for the round's kernels to end. Also arrange to send the right neighbour a ``Quiet`` message
        once all writes to it have ended, which may be several rounds later."""
        if isinstance(exchange, PythonExchange):
            self._end_writes(exchange)
        elif exchange.finished:  # each chunk was written once and has arrived, here and at the neighbour
            self.grants.release(Writer(exchange.left, exchange.round))
            self._send_quiet(exchange.right, exchange.round)
        else:
            self._unsettled[exchange.right, exchange.round] = None
            self._late_rounds[exchange.round] = exchange.right
            self._settle_late_rounds()
        self._kernel_launcher.end()

    def _end_writes(self, exchange: PythonExchange) -> None:
        right = exchange.right
        round = exchange.round
        until = self._clock() + self._quiet
        idle = 0
        while exchange.writes and not exchange.right_is_lost and self._clock() < until:
            for event in self._poll():
                if not self._handle_outside_round(event) and isinstance(event, Done | Failed):
                    exchange.forget(event)
            idle = rest(idle)
        if exchange.writes or exchange.cut:
            self._unsettled[right, round] = None
        if exchange.right_is_lost:
            self._part(right)  # writes in flight may land at any time
        elif exchange.writes:
            self._late_writes |= {n: LateWrite(right, round, slot) for n, slot in exchange.writes.items()}
        else:
            self._send_quiet(right, round)

    def close(self) -> None:
        """Release all resources."""
        if self.loop is not None:
            self.loop.close()
        self._kernel_launcher.close()
        self.engine.close()
        self.wire.close()
