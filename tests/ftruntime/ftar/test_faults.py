"""Injects faults into FTAR. Each must be detected and classified, change no sum, and leave the next round
working."""

import gc
import os
import subprocess
import threading
import time
from collections import Counter

import msgspec
import psutil
import pytest

from ftruntime.ftar import communicator as communicators
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.ftar.exchange import Patience
from ftruntime.ftar.grants import CUT_DRAIN_S, DRAIN_S, Writer
from ftruntime.ftar.transport.member_cards import Process
from ftruntime.ftar.transport.wire import Done, Failed, Gone, Heard, Quiet, WireError
from ftruntime.ftar.transport.wire_errors import CLASSES, error_class
from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Chunk, Join
from ftruntime.seams import Failure

from .members import Members, wait_until

SIZES = [4 * 900, 4 * 3]
both_loops = pytest.mark.parametrize("loop", ["python", "native"])
IMPATIENT = Patience(chunk=0.5, kernel=20.0, retries=5)


@pytest.fixture
def ring():
    made = []

    def make(*arguments, **options):
        made.append(Members(*arguments, stream=lambda blocks: CpuStream(), **options))
        return made[-1]

    yield make
    for members in made:
        members.close()


class Damage:
    """Changes the bytes of the ``at``-th write, once."""

    def __init__(self, at, change):
        self.at, self.change, self.seen = at, change, 0

    def __call__(self, there):
        if self.seen == self.at:
            self.change(there)
        self.seen += 1


def flip(there):
    """A bit of an exponent: one of the last places may be lost when a larger number is added."""
    there[len(there) // 2 | 3] ^= 1


def test_the_reference_notices_a_damaged_chunk(ring):
    """So the other tests would see a fault that changes a sum."""
    members = ring(3, chunk_bytes=256)
    members.damage = Damage(5, flip)
    with pytest.raises(AssertionError, match="other bits"):
        members.check(members.reduce(1, SIZES))


def ignored(members):
    """What all of them have seen that must have no effect."""
    return sum((one.ignored for one in members.all.values()), Counter())


def meddle(members, change):
    """``change`` the list of everything that each wire brings."""
    for one in members.all.values():
        poll = one.wire.poll
        one.wire.poll = lambda poll=poll: change(poll())


def test_duplicate_messages_have_no_effect(ring):
    members = ring(3)
    meddle(members, lambda sights: [s for s in sights for _ in range(1 + isinstance(s, Heard))])
    for round in (1, 2):
        members.check(members.reduce(round, SIZES, seed=round))
    assert ignored(members)["repeated"]


def test_messages_of_another_round_or_incarnation_have_no_effect(ring):
    members = ring(3)
    left = MemberId(2, 1)
    stale = [
        Heard(left, Chunk(1, 1, 0, True)), Heard(left, Chunk(2, 9, 0, True)), Heard(left, Quiet(0, 1)),
        Heard(MemberId(1, 1), Join(1, 1, 1)),
    ]  # fmt: skip
    members.check(members.reduce(1, SIZES))
    sent = iter([stale])
    one = members.all[MemberId(0, 1)]
    poll = one.wire.poll
    one.wire.poll = lambda: [*(next(sent, []) if one._begun == 2 else []), *poll()]
    members.check(members.reduce(2, SIZES, seed=2))
    assert members.all[MemberId(0, 1)].ignored["stale"] >= 2


def test_late_write_completions_only_delay_the_round(ring):
    """A write may be acknowledged by its receiver before its sender hears that it is done."""
    members = ring(2, slots=2, chunk_bytes=64)
    for one in members.all.values():
        poll, late = one.wire.poll, []

        def held(poll=poll, late=late):
            late.append(poll())
            sights = [s for s in late[-1] if not isinstance(s, Done)]
            return sights + ([s for s in late.pop(0) if isinstance(s, Done)] if len(late) > 3 else [])

        one.wire.poll = held
    members.check(members.reduce(1, [4 * 200]))


# -- deaths and stops -----------------------------------------------------------------------------


def at_chunk(members, victim, number, act):
    """``act`` once ``victim`` has been told of ``number`` chunks."""
    one = members.all[victim]
    poll, seen = one.wire.poll, [0]

    def watched():
        sights = poll()
        before = seen[0]
        seen[0] += sum(isinstance(s, Heard) and isinstance(s.word, Chunk) for s in sights)
        if before <= number < seen[0] or (number < 0 and before == 0 and number != seen[0]):
            act()
        return sights

    one.wire.poll = watched


def time_out(members):
    """Round 1 with a short timeout. Later rounds must succeed however slow the machine is."""
    with pytest.MonkeyPatch.context() as patch:
        for one in members.all.values():
            patch.setattr(one, "_patience", IMPATIENT)
        return members.reduce(1, SIZES)


@pytest.mark.parametrize("phase", [0, 8, 20])
@pytest.mark.real_time
def test_a_member_that_dies_costs_its_round_and_no_more(ring, phase):
    members = ring(4, chunk_bytes=128)
    victim = MemberId(2, 1)
    at_chunk(members, victim, phase, lambda: members.net.kill(victim))
    found = time_out(members)
    survivors = tuple(me for me in members.ids if me != victim)
    accused = {a for me in survivors for a in getattr(getattr(found[me], "report", None), "accused", ())}
    assert accused == {victim.replica}, "whoever noticed names the dead"
    members.check(members.reduce(2, SIZES, members=survivors, seed=2))


@both_loops
@pytest.mark.real_time
def test_a_member_that_waits_in_an_earlier_round_names_the_culprit_and_is_not_accused(ring, loop):
    """A member that stalls at the end of a round may let one neighbour finish it, and not the other."""
    members = ring(3, loop=loop)
    behind, stalled, ahead = members.ids
    members.all[ahead]._patience = IMPATIENT
    over = threading.Event()
    earlier = threading.Thread(
        target=lambda: members.reduce(1, SIZES, skip=(stalled, ahead), given_up=over.is_set)
    )
    earlier.start()
    wait_until(lambda: members.all[behind]._begun == 1)
    found = members.reduce(2, SIZES, skip=(stalled, behind))
    over.set()
    earlier.join()
    assert found[ahead].report.accused == (stalled.replica,)


@pytest.mark.parametrize("phase", [0, 8, 20])
@pytest.mark.real_time
def test_a_stalled_member_is_left_out_and_corrupts_nothing_when_it_resumes(ring, phase):
    members = ring(3, chunk_bytes=128)
    victim, right = MemberId(1, 1), MemberId(2, 1)
    at_chunk(members, victim, phase, lambda: members.net.stop(victim))
    found = time_out(members)
    assert all(isinstance(outcome, Failure) for outcome in found.values())
    survivors = tuple(me for me in members.ids if me != victim)
    others = [members.all[me] for me in survivors]
    # What it posted while it stood still may land whenever it goes on: also in the middle of the next round.
    late = threading.Timer(0.05, lambda: members.net.go_on(victim))
    late.start()
    members.check(members.reduce(2, SIZES, members=survivors, seed=2))
    late.join()
    assert others[1].me == right and others[1].engine.revoked <= 1
    members.check(members.reduce(3, SIZES, members=members.ids, seed=3))


@pytest.mark.real_time
def test_revoked_slots_are_reused_once_their_writer_releases_them(ring):
    members = ring(3, chunk_bytes=128)
    victim, right = MemberId(1, 1), members.all[MemberId(2, 1)]
    at_chunk(members, victim, 8, lambda: members.net.stop(victim))
    time_out(members)
    survivors = (MemberId(0, 1), MemberId(2, 1))
    members.check(members.reduce(2, SIZES, members=survivors, seed=2))
    if right.engine.revoked:
        right._handle_outside_round(Gone(victim, "NIXL_ERR_BACKEND"))
        assert len(right.grants.reserved) == 1 and not right.grants.spare, (
            "who is cut off may still write there"
        )
        members.net.kill(victim)
        members.check(members.reduce(3, SIZES, members=survivors, seed=3))
        assert not right.grants.reserved and len(right.grants.spare) == 1


@pytest.mark.parametrize("status", ["unreachable: no route", "NIXL_ERR_BACKEND"])
@pytest.mark.real_time
def test_an_unreachable_writers_slots_stay_reserved_until_it_is_replaced(ring, status):
    one, cut_off = ring(2).all[MemberId(0, 1)], MemberId(1, 1)
    one.grants.grant(Writer(cut_off, 1), ())
    one.grants.revoke()
    one._handle_outside_round(Gone(cut_off, status))
    assert len(one.grants.reserved) == 1 and not one.grants.spare
    one._cards[MemberId(1, 2)] = b""
    one._handle_outside_round(Gone(cut_off, status))
    assert not one.grants.reserved and len(one.grants.spare) == 1


@pytest.mark.parametrize("kept", [True, False])
@pytest.mark.real_time
def test_waiting_for_quiet_is_what_keeps_late_writes_out_of_the_slots(ring, monkeypatch, kept):
    """Without it, a write of a round that was given up lands in the slots of the next one (wire.py)."""
    members = ring(3, chunk_bytes=128)
    victim, survivors = MemberId(1, 1), (MemberId(0, 1), MemberId(2, 1))
    wire = members.all[victim].wire
    if not kept:
        forget = lambda self, chosen, given_up: setattr(self.grants, "current", None)  # noqa: E731
        monkeypatch.setattr(communicators.Communicator, "_clear_slots", forget)
    at_chunk(members, victim, 0, lambda: members.net.stop(victim))
    time_out(members)
    assert wire._posted or wire._adrift, "it had a write under way"
    at_chunk(members, MemberId(2, 1), 3, lambda: (members.net.go_on(victim), wire.poll()))
    members.reduce(2, SIZES, members=survivors, seed=2)
    assert not wire._posted and not wire._adrift and bool(members.intruders) != kept


# -- the own device -------------------------------------------------------------------------------


def test_a_kernel_that_fails_is_fatal_for_its_rank_only(ring, monkeypatch):
    members = ring(2)
    one = members.all[MemberId(0, 1)]
    one.engine._constants["UNIT"] = "nonsense"
    found = members.reduce(1, SIZES)
    report = found[one.me].report
    assert report.error_class is ErrorClass.LOCAL_FATAL and "kernel" in report.reason and not report.accused


@pytest.mark.real_time
def test_a_kernel_that_hangs_is_noticed(ring, monkeypatch):
    patience = Patience(chunk=20.0, kernel=0.3, retries=1)
    members = ring(2, patience=patience)
    one = members.all[MemberId(0, 1)]
    monkeypatch.setattr(one.engine._stream, "launch", lambda *arguments: None)
    found = members.reduce(1, SIZES)
    report = found[one.me].report
    assert report.error_class is ErrorClass.LOCAL_FATAL and "has not done operation" in report.reason


# -- errors have classes --------------------------------------------------------------------------


def test_every_transport_status_has_one_error_class():
    statuses = [status for known in CLASSES.values() for status in known]
    assert len(set(statuses)) == len(statuses) and set(CLASSES) == set(ErrorClass)
    assert error_class("IBV_WC_RETRY_EXC_ERR: port 1") is ErrorClass.TRANSIENT
    assert error_class("something new") is ErrorClass.PEER_LOST


STATUSES = [
    ("IBV_WC_RETRY_EXC_ERR", None),
    ("NIXL_ERR_BACKEND", ErrorClass.PEER_LOST),
    ("NIXL_ERR_INVALID_PARAM", ErrorClass.LOCAL_FATAL),
    ("NIXL_ERR_REMOTE_DISCONNECT", ErrorClass.PEER_LOST),
]


@pytest.mark.parametrize("status, kind", STATUSES)
def test_a_failed_write_is_retried_if_its_error_is_transient(ring, status, kind):
    members = ring(2, chunk_bytes=256)
    one = members.all[MemberId(0, 1)]
    write, failed = one.wire.write, []

    def fail_third(peer, slot, size, word):
        number = write(peer, slot, size, word)
        if len(failed) < 3:
            failed.append(number)
        return number

    one.wire.write = fail_third
    poll = one.wire.poll
    one.wire.poll = lambda: [
        Failed(s.write, status) if isinstance(s, Done) and s.write == (failed + [-1] * 3)[2] else s
        for s in poll()
    ]
    found = members.reduce(1, SIZES)
    if kind is None:
        members.check(found)
    else:
        assert found[one.me].report.error_class is kind


# -- nothing is left behind -----------------------------------------------------------------------


@pytest.mark.slow
@both_loops
def test_two_hundred_reconfigurations_leak_no_resources(ring, loop):
    members = ring(3, loop=loop, chunk_bytes=1024)
    ids, sizes = members.ids, [4 * 30]
    process = psutil.Process(os.getpid())

    def held():
        gc.collect()  # garbage of earlier tests holds descriptors
        return process.num_fds(), threading.active_count()

    members.check(members.reduce(1, sizes))
    before = held()
    for round in range(2, 202):
        present = ids if round % 2 else ids[round // 2 % 2 : round // 2 % 2 + 2]
        if round % 25 == 0:
            members.reduce(round, sizes, members=present, given_up=lambda: True)
        else:
            members.check(members.reduce(round, sizes, members=present, seed=round))
    descriptors, threads = held()
    assert descriptors <= before[0] and threads <= before[1]
    for one in members.all.values():
        assert len(one.grants.reserved) + len(one.grants.spare) <= len(ids), "slots do not pile up"
        assert len(one._windows) <= len(ids) and len(one._early) <= communicators.MAX_EARLY_MESSAGES


@both_loops
def test_an_abandoned_round_ends_without_waiting_for_a_timeout(ring, loop):
    never = Patience(chunk=1e6, kernel=1e6, retries=5)
    members = ring(3, chunk_bytes=128, patience=never, loop=loop)
    began = time.monotonic()
    missing = MemberId(1, 1)
    found = members.reduce(1, SIZES, given_up=lambda: time.monotonic() > began + 0.2, skip=[missing])
    assert set(found) == set(members.ids) - {missing}
    assert all(isinstance(outcome, Failure) for outcome in found.values())


def leave_slots_to(members, absent):
    """Two rounds, of which ``absent`` hears nothing. Returns its right neighbour."""
    right, others = members.all[MemberId(2, 1)], tuple(me for me in members.ids if me != absent)
    members.reduce(1, SIZES, skip=[absent], given_up=lambda: right._begun == 1)
    members.check(members.reduce(2, SIZES, members=others))
    assert list(right.grants.reserved) == [Writer(absent, 1)]
    return right


@both_loops
def test_slots_are_released_by_a_member_that_never_ran_their_round(ring, loop):
    members = ring(3, loop=loop, quiet=5.0)
    right = leave_slots_to(members, MemberId(1, 1))
    for round in (3, 4, 5):
        members.check(members.reduce(round, SIZES))
    assert not right.grants.reserved


@both_loops
@pytest.mark.parametrize("same_host", [True, False])
def test_slots_are_released_when_their_writer_died_unnoticed(ring, loop, same_host):
    members, absent = ring(3, loop=loop, quiet=5.0), MemberId(1, 1)
    right = leave_slots_to(members, absent)
    with subprocess.Popen(["true"]) as ended:
        process = Process(Process.this().namespace if same_host else "another host", ended.pid)
    right._cards[absent] = msgspec.structs.replace(right._cards[absent], process=process)
    members.check(members.reduce(3, SIZES, members=(MemberId(0, 1), right.me)))
    assert bool(right.grants.reserved) != same_host, "a PID says nothing about another host"
    if not same_host:
        right._handle_outside_round(Gone(absent, "NIXL_ERR_REMOTE_DISCONNECT"))
        for round, later_s in ((4, 2 * DRAIN_S), (5, CUT_DRAIN_S), (6, CUT_DRAIN_S + DRAIN_S)):
            right._clock = right.grants._clock = lambda later_s=later_s: time.monotonic() + later_s
            members.check(members.reduce(round, SIZES, members=(MemberId(0, 1), right.me)))
            assert (Writer(absent, 1) in right.grants.reserved) == (round < 6)


@both_loops
@pytest.mark.parametrize("replaced", [False, True])
def test_a_reset_connection_does_not_free_the_slots_of_a_live_writer(ring, loop, replaced):
    members, absent = ring(3, loop=loop, quiet=5.0), MemberId(1, 1)
    right = leave_slots_to(members, absent)
    others = (MemberId(0, 1), right.me)
    right._handle_outside_round(Gone(absent, "NIXL_ERR_REMOTE_DISCONNECT"))
    members.check(members.reduce(3, SIZES, members=others))
    assert Writer(absent, 1) in right.grants.reserved
    if replaced:
        right._cards[MemberId(1, 2)] = right._cards[absent]
    for round in (4, 5, 6):
        members.check(members.reduce(round, SIZES, members=others if replaced else members.ids))
    assert Writer(absent, 1) not in right.grants.reserved


def test_slots_are_released_when_reconnecting_to_their_writer_had_failed(ring):
    """As on nixl, where nothing is sent to a peer without a connection, so nothing fails either."""
    members, absent = ring(3, quiet=5.0), MemberId(1, 1)
    right = leave_slots_to(members, absent)
    meet = right.wire.meet

    def refuse(peer, card):
        if peer == absent:
            raise WireError("unreachable: no route")
        meet(peer, card)

    right.wire.meet = refuse
    right._handle_outside_round(Gone(absent, "NIXL_ERR_BACKEND"))
    with pytest.raises(Failure):
        right.meet(absent, members.all[absent].card)
    members.add(MemberId(1, 2))
    members.check(members.reduce(3, SIZES, members=tuple(me for me in members.ids if me != absent)))
    assert not right.grants.reserved


def test_reserved_slots_are_bounded(ring, monkeypatch):
    one = ring(2).all[MemberId(0, 1)]
    monkeypatch.setattr("ftruntime.ftar.grants.RESERVED_BYTES", 6 * one.engine.received.nbytes)
    with pytest.raises(Failure, match="6 sets of slots are reserved") as raised:
        for round in range(1, 20):
            one.grants.grant(Writer(MemberId(1, round), round), ())
            one.grants.revoke()
    assert raised.value.report.error_class is ErrorClass.LOCAL_FATAL
    assert len(one.grants.spare) + len(one.grants.reserved) == 6
