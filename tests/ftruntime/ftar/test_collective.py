"""FTAR by a collective library. gloo stands for NCCL, which needs a GPU for each member."""

import os
import signal
import threading
import types
import weakref
from concurrent.futures import wait
from contextlib import closing

import pytest
import torch

from conformance.allreduce import Ring
from conformance.allreduce.ring import total
from ftruntime.ftar.library import _bfloat16
from ftruntime.ftar.library.collective import Collective, Gloo, Nccl
from ftruntime.ftar.waiting import Failure
from ftruntime.protocol.errors import ConfigError, ErrorClass, ErrorReport
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing

from .ranks import Ranks

HOST = "127.0.0.1"
PATIENCE_S = 60.0


@pytest.fixture
def ring():
    made = Ring(lambda me, dtype: Collective(me, Gloo(), dtype, host=HOST, patience=PATIENCE_S), 3, "float32")
    yield made
    made.close()


def sums(ring, *numbers):
    """A round of the members ``numbers``, and how many groups each member has made so far."""
    grads = ring.whole(numbers, (64, 16))
    for found in ring.reduce(grads).values():
        assert [part.tolist() for part in found] == [part.tolist() for part in total(grads)]
    return [ring.all[me].made for me in ring.ids]


def test_a_group_is_reused_while_its_members_stay_the_same(ring):
    assert sums(ring, 0, 1, 2) == sums(ring, 0, 1, 2) == [1, 1, 1]
    assert sums(ring, 2, 0) == [2, 1, 2]
    assert sums(ring, 1) == [2, 1, 2]
    assert sums(ring, 0, 1, 2) == [3, 2, 3]


def test_all_members_make_a_new_group_after_one_failed_alone(ring):
    """One member gave a round up after the others had their sums: the group that they kept is of no use."""
    assert sums(ring, 0, 1, 2) == [1, 1, 1]
    ring.all[ring.ids[1]]._end_group()
    assert sums(ring, 0, 1, 2) == [2, 2, 2]


def test_groups_are_rebuilt_also_when_the_member_with_the_store_is_gone(ring):
    sums(ring, 0, 1, 2)
    ring.restart(0)
    for members in ((2, 1), (0, 2), (1, 0, 2)):
        sums(ring, *members)  # which checks the result


@pytest.mark.parametrize("elements", [4, 64, 68, 128, 132, 1000])
def test_a_bucket_is_rounded_and_widened_in_its_own_memory(monkeypatch, elements):
    monkeypatch.setattr(_bfloat16, "FIRST_ELEMENTS", 64)
    values = torch.randn(elements, generator=torch.Generator().manual_seed(0))
    bucket = values.clone().view(torch.uint8)
    _bfloat16.round_into(bucket, bucket)
    assert torch.equal(_bfloat16.front_half(bucket).view(torch.bfloat16), values.bfloat16())
    _bfloat16.widen(bucket)
    assert torch.equal(bucket.view(torch.float32), values.bfloat16().float())


def test_bfloat16_halves_the_bytes_of_large_buckets_within_the_error_of_the_manual(ring):
    sent, chance, lengths = [], torch.Generator().manual_seed(0), (20_001, 16)
    for one in ring.all.values():
        one.sends_bfloat16 = True
        one._sum = lambda tensor, *rest, start=one._sum: sent.append(tensor.nbytes) or start(tensor, *rest)
    grads = {me: [torch.randn(length, generator=chance) for length in lengths] for me in ring.ids}
    for own in grads.values():
        own[0][0] = -0.0
    requests = ring.requests(grads)
    requests[ring.ids[2]] = requests[ring.ids[2]]._replace(grads=None)
    first, *others = ring.finish(ring.start(requests)).values()
    assert sorted(sent) == [64] * 3 + [2 * 20_004] * 3
    assert all(
        torch.equal(a.view(torch.int32), b.view(torch.int32))
        for one in others
        for a, b in zip(one, first, strict=True)
    )
    large, small = (torch.stack([grads[me][bucket] for me in ring.ids[:2]]) for bucket in (0, 1))
    assert ((first[0] - large.sum(0)).abs() <= 2 * 2**-8 * large.abs().sum(0)).all() and first[0][0].signbit()
    assert torch.equal(first[1], small.sum(0))
    (alone,) = ring.reduce({ring.ids[0]: grads[ring.ids[0]]}).values()
    assert torch.equal(alone[0], large[0])


def test_an_unsupported_dtype_is_refused():
    with pytest.raises(ConfigError, match="int8 cannot be summed"):
        Collective(MemberId(0, 1), Gloo(), "int8", host=HOST)


@pytest.mark.slow
@pytest.mark.parametrize("victim, how", [(1, signal.SIGKILL), (1, signal.SIGSTOP), (0, signal.SIGSTOP)])
@pytest.mark.real_time
def test_a_process_that_dies_or_stalls_costs_one_round(tmp_path, victim, how):
    """The first one has the store in which they meet."""
    others = [replica for replica in range(3) if replica != victim]
    rounds = [[0, 1, 2], [0, 1, 2], others]
    job = Ranks(
        tmp_path, 3, rounds, library="gloo", patience=3.0, sizes=[2 << 20] * 2, fault=(victim, 2, how)
    )
    try:
        assert all(job.hear(replica, "round", 1)["ok"] for replica in others)
        for replica in others:
            assert not job.hear(replica, "round", 2)["ok"]
        for replica in others:
            assert job.hear(replica, "round", 3)["ok"]
    finally:
        job.end()


def test_a_round_waits_for_the_device_before_writing_sums_and_keeps_no_memory():
    alone, sums = Collective(MemberId(0, 1), Gloo(), host=HOST), torch.zeros(64, dtype=torch.uint8)
    grads, kept, seen = torch.ones(16), weakref.ref(sums), []
    begins = types.SimpleNamespace(query=lambda: bool(seen.append(int(kept().sum())) or len(seen) > 2))
    wanted = Summing(1, (alone.me,), (64,), [grads.view(torch.uint8)], [sums], begins=begins)
    alone.all_reduce(wanted)
    assert seen == [0] * 3 and torch.equal(sums.view(torch.float32), grads)
    del wanted, sums
    assert kept() is None


def test_nccl_error_handling_is_changed_only_for_ftars_own_groups(monkeypatch):
    """There is no GPU: only what torch would read is looked at."""
    name, made = "TORCH_NCCL_BLOCKING_WAIT", []
    options = types.SimpleNamespace(config=types.SimpleNamespace())
    connected = []
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)

    def group(store, rank, size, options):
        made.append((os.environ[name], os.environ["TORCH_NCCL_NONBLOCKING_TIMEOUT"]))
        return types.SimpleNamespace(eager_connect_single_device=connected.append)

    group.Options = lambda: options
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", group, raising=False)
    monkeypatch.setenv("TORCH_NCCL_NONBLOCKING_TIMEOUT", "")
    monkeypatch.delenv("TORCH_NCCL_NONBLOCKING_TIMEOUT")
    for before in (None, "0"):
        if before is not None:
            monkeypatch.setenv(name, before)
        Nccl().group(None, 0, 2, 7.5)
        assert os.environ.get(name) == before
    assert made == [("1", "22")] * 2 and options.config.blocking is False
    assert connected == [torch.device("cuda:3")] * 2


@pytest.mark.real_time
def test_a_collective_of_a_library_without_a_watchdog_is_aborted_at_its_deadline():
    ended = []
    stuck = types.SimpleNamespace(allreduce=lambda tensors: types.SimpleNamespace(is_completed=lambda: False))
    library = types.SimpleNamespace(
        aborts=True, group=lambda *_: stuck, end=lambda _, busy: ended.append(busy)
    )
    ring = Ring(lambda me, dtype: Collective(me, library, dtype, host=HOST, patience=2.0), 2, "float32")
    reports = ring.reduce(ring.whole((0, 1), (64,)))
    ring.close()
    assert [report.reason for report in reports.values()] == ["all-reduce: timed out after 2 s"] * 2
    assert ended == [True, True]


@pytest.mark.real_time
def test_a_member_that_joins_a_round_but_never_has_its_gradient_is_accused():
    ring = Ring(lambda me, dtype: Collective(me, Gloo(), dtype, host=HOST, patience=3.0), 2, "float32")
    healthy, hung = ring.ids
    over = threading.Event()

    def reduce(me, events):
        grads, sums = torch.zeros(64, dtype=torch.uint8), torch.zeros(64, dtype=torch.uint8)
        wanted = Summing(1, (healthy, hung), (64,), [grads], [sums], events=events, given_up=over.is_set)
        with pytest.raises(Failure) as raised:
            ring.all[me].all_reduce(wanted)
        return raised.value.report

    waiting = threading.Thread(target=reduce, args=(hung, []))
    waiting.start()
    report = reduce(healthy, [None])
    over.set()
    waiting.join()
    ring.close()
    assert report.accused == (hung.replica,) and "did not finish computing" in report.reason


class Late(Gloo):
    """Its collectives begin when ``begins`` is set; ``works``: all that were begun."""

    def __init__(self):
        super().__init__()
        self.begins, self.works = threading.Event(), []

    def group(self, store, rank, size, seconds):
        made = super().group(store, rank, size, seconds)

        def allreduce(tensors):
            assert self.begins.wait(PATIENCE_S)
            self.works.append(made.allreduce(tensors))
            return self.works[-1]

        return types.SimpleNamespace(allreduce=allreduce)


def test_an_abandoned_round_does_not_write_into_a_later_rounds_sums():
    """gloo cannot abort: who stood still in the old round goes on, and brings the sums to an end there."""
    libraries = iter([quick := Late(), slow := Late()])
    ring = Ring(lambda me, dtype: Collective(me, next(libraries), dtype, host=HOST), 2, "float32")
    grads, sums = torch.ones(16), torch.zeros(64, dtype=torch.uint8)
    one, other = ring.ids
    quick.begins.set()

    def reduce(me, into, given_up):
        with pytest.raises(Failure, match="given up"):
            ring.all[me].all_reduce(Summing(1, ring.ids, (64,), [grads.view(torch.uint8)], [into], given_up))

    late = threading.Thread(
        target=reduce, args=(other, sums.clone(), lambda: any(work.is_completed() for work in slow.works))
    )
    late.start()
    reduce(one, sums, lambda: bool(quick.works))
    ring.all[one].all_reduce(Summing(2, (one,), (64,), [grads.view(torch.uint8)], [sums]))
    slow.begins.set()
    late.join(PATIENCE_S)
    quick.works[0].wait()
    assert torch.equal(sums.view(torch.float32), grads)
    ring.close()


class Aborting:
    """As in NCCL, one member's abort completes the others' collectives, which have then summed nothing."""

    aborts = True

    def __init__(self):
        self.aborted = threading.Event()

    def group(self, store, rank, size, seconds):
        work = types.SimpleNamespace(is_completed=self.aborted.is_set, wait=bool)
        return types.SimpleNamespace(allreduce=lambda tensors: work)

    def end(self, group, busy):
        self.aborted.set()


@pytest.mark.parametrize("aborter", [0, 2])
def test_collectives_that_an_abort_has_completed_are_no_success(aborter):
    library, news = Aborting(), threading.Event()
    with closing(Ring(lambda me, dtype: Collective(me, library, host=HOST), 3, "float32")) as ring:
        requests = ring.requests(ring.whole((0, 1, 2), (64,)), given_up=news.is_set)
        me = ring.ids[aborter]
        requests[me] = requests[me]._replace(given_up=lambda: ring.all[me].made)
        started = ring.start(requests)
        assert library.aborted.wait(PATIENCE_S)
        wait(started.values(), 0.1)
        news.set()
        assert all(isinstance(outcome, ErrorReport) for outcome in ring.finish(started).values())


@pytest.mark.parametrize("victim", [0, 2])
def test_the_survivors_go_on_while_their_connection_to_a_dead_member_is_pending(victim):
    """The pending calls hold their connections to the store, which may be a survivor's."""
    died, ended, revived = threading.Event(), [], threading.Event()

    class Dying(Gloo):
        def group(self, store, rank, size, seconds):
            if (rank, size) == (victim, 3):
                died.set()
                revived.wait(PATIENCE_S)
            made = super().group(store, rank, size, seconds)
            ended.append(size)
            return made

    with closing(Ring(lambda me, dtype: Collective(me, Dying(), host=HOST), 3, "float32")) as ring:
        reports = ring.reduce(ring.whole((0, 1, 2), (64,)), given_up=died.is_set)
        assert {report.error_class for report in reports.values()} == {ErrorClass.TRANSIENT}
        ring.check(sorted({0, 1, 2} - {victim}), (64,))
        assert ended == [2, 2]
        revived.set()
