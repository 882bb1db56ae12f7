"""Which path a ring chooses: the rules under a search, and their members on gloo."""

import itertools
import os
import random
import threading
import time
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from msgspec.structs import replace

from conformance.allreduce import AllReduceConformance, Ring
from ftruntime.ftar import _link_history, backends, verified
from ftruntime.ftar._link_history import LinkHistory
from ftruntime.ftar.choice import MOST_TURNS, PATHS, Findings, NoPath, Result, Try, Use, decide
from ftruntime.ftar.library.collective import Collective, Gloo
from ftruntime.ftar.verified import Offer, Verified
from ftruntime.ftar.waiting import failure
from ftruntime.protocol.config import Ftar, JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError, ErrorClass
from ftruntime.seams import AllReduceOptions
from ftruntime.train.configure import fallbacks

NEW = Findings(PATHS)
NO_RDMA = Findings(PATHS, objections={"ftar": "no RDMA"})


def links(group):
    return {frozenset(pair) for pair in zip(group, (*group[1:], group[0]), strict=True)}


def outcome(members, fails=lambda trial: False):
    ring = dict(enumerate(members))
    for _ in range(MOST_TURNS + 1):
        if not isinstance(decision := decide(ring), Try):
            return decision
        busy = [replica for trial in decision.trials for replica in trial.group]
        assert len(busy) == len(set(busy))
        for trial in decision.trials:
            result = Result(False, "no route") if fails(trial) else Result(True)
            for replica in trial.group:
                ring[replica] = replace(ring[replica], results={**ring[replica].results, trial: result})
    raise AssertionError("the trials do not end")


def subsets(items):
    return [set(some) for count in range(len(items) + 1) for some in itertools.combinations(items, count)]


@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("paths", [PATHS, ("ftar",)])
@pytest.mark.parametrize("hit", [PATHS, ("ftar",)])
def test_every_set_of_broken_links_and_of_newcomers(size, paths, hit):
    everyone = tuple(range(size))
    for broken, old in itertools.product(subsets(links(everyone)), subsets(everyone)):
        if any(link <= old for link in broken):
            continue
        members = [Findings(paths, chosen="ftar" * (replica in old)) for replica in everyone]
        found = outcome(
            members, lambda trial, broken=broken: trial.path in hit and links(trial.group) & broken
        )
        if isinstance(found, NoPath):
            assert broken and not old and set(paths) <= set(hit) and "no route" in found.error
        else:
            assert found.path in paths and len(found.left_out) < size
            assert found.path not in hit or all(link & set(found.left_out) for link in broken)
            assert old or 2 * len(found.left_out) < size
            assert broken or found == Use("ftar")
        for bad in set(everyone) - old if size > 2 or old else ():
            if broken == {link for link in links(everyone) if bad in link}:
                assert (found.path, found.left_out) == ("ftar", (bad,))


@pytest.mark.parametrize(
    ("members", "path", "why"),
    [
        ([NO_RDMA, NO_RDMA], "nccl", ("no RDMA",)),
        ([NEW, NO_RDMA], "nccl", ("no RDMA",)),
        ([NEW, NEW, NO_RDMA], "ftar", ()),
        ([replace(NEW, chosen="ftar"), NO_RDMA], "ftar", ()),
        ([replace(NO_RDMA, chosen="nccl"), NEW, NEW], "nccl", ()),
        ([replace(NEW, chosen="ftar"), replace(NEW, chosen="nccl")], "nccl", ()),
        ([replace(NEW, gpu=gpu) for gpu in "aba"], "host", ("replicas 0 and 2 share a GPU",)),
        (
            [Findings(PATHS, "a", chosen="nccl"), Findings(PATHS, "a")],
            "host",
            ("replicas 0 and 1 share a GPU",),
        ),
        ([Findings(("ftar",), "a")] * 2, "ftar", ()),
    ],
)
def test_the_path_follows_from_the_hosts_unless_it_is_chosen_already(members, path, why):
    assert outcome(members) == Use(path, why)


@pytest.mark.parametrize("size", [2, 3])
def test_a_trial_that_fails_once_ends_no_job(size):
    assert outcome([Findings(("ftar",))] * size, lambda trial: trial.is_ring) == Use("ftar")


@pytest.mark.parametrize("chosen", ["", "ftar"])
def test_a_network_of_two_islands_is_not_taken_for_two_bad_hosts(chosen):
    members = [replace(NEW, chosen=chosen)] * 2 + [NEW] * 2
    found = outcome(members, lambda one: one.path == "ftar" and len({at // 2 for at in one.group}) > 1)
    assert (found.path, found.left_out, found.fell_back) == ("nccl", (), True)


def placements(count):
    """Yield the host of each replica. Host "0" is bad, and there are at least two others."""
    chance = random.Random(0)
    for _ in range(count):
        hosts = [
            str(host) for host in range(chance.randint(3, 5)) for _ in range(chance.choice([1, 2, 4, 8]))
        ]
        if chance.random() < 0.7:
            chance.shuffle(hosts)
        yield hosts


@pytest.mark.parametrize("needs_nic_within_host", [False, True])
@pytest.mark.parametrize("moment", ["start", "training", "recovery", "retry"])
def test_a_bad_host_costs_only_its_own_replicas(moment, needs_nic_within_host):
    good, bad = {
        "start": (NEW, NEW),
        "training": [replace(NEW, chosen="ftar", since=1, doubts=True)] * 2,
        "recovery": (replace(NEW, chosen="ftar", since=1), replace(NEW, trains=False)),
        "retry": [replace(NEW, chosen="host", since=1, retries=True)] * 2,
    }[moment]
    for hosts in placements(15):
        cut = {replica for replica, host in enumerate(hosts) if host == "0"}
        if needs_nic_within_host and 2 * len(cut) >= len(hosts):
            continue  # that may look like a dead network

        def fails(trial, cut=cut):
            is_local = cut >= {*trial.group} and not needs_nic_within_host
            return trial.path != "host" and cut & {*trial.group} and not is_local

        found = outcome([replace(bad if host == "0" else good, host=host) for host in hosts], fails)
        assert (found.path, set(found.left_out)) == ("ftar", cut), hosts


def test_any_findings_and_results_end_in_a_choice_that_keeps_the_state_and_no_untried_member():
    chance = random.Random(1)
    for _ in range(400):
        members = [
            Findings(
                PATHS,
                chosen=chance.choice(["", "", *PATHS]),
                doubts=chance.random() < 0.1,
                trains=not replica or chance.random() < 0.5,
                host=chance.choice("abc"),
                since=chance.randrange(3),
                retries=chance.random() < 0.3,
                backs_off=chance.random() < 0.1,
            )
            for replica in range(chance.randint(2, 7))
        ]
        rate, passed = chance.random(), set()

        def fails(trial, rate=rate, passed=passed):
            return chance.random() < rate or passed.update((trial.path, replica) for replica in trial.group)

        if isinstance(found := outcome(members, fails), NoPath):
            assert not any(one.chosen for one in members)
            continue
        kept = {replica: one for replica, one in enumerate(members) if replica not in found.left_out}
        assert any(one.trains for one in kept.values())
        for replica, one in kept.items():
            assert len(kept) == 1 or one.chosen == found.path or (found.path, replica) in passed


@pytest.mark.parametrize("hosts", ["ab", "abc", "aabb", "aabbcc"])
def test_an_outage_of_the_switch_does_not_move_a_ring_that_has_trained(hosts):
    def fails(trial):
        return trial.path != "host" and len({hosts[replica] for replica in trial.group}) > 1

    first = outcome([replace(NEW, chosen="nccl", since=1, doubts=True, host=host) for host in hosts], fails)
    again = outcome([replace(NEW, chosen="nccl" * (host == "a"), host=host) for host in hosts], fails)
    assert (first.path, again.path) == ("nccl", "nccl")
    assert first.left_out == again.left_out == tuple(at for at, host in enumerate(hosts) if host != "a")


@pytest.mark.parametrize(("hit", "expected"), [(["ftar"], ("nccl", ())), (PATHS[:2], ("ftar", (3, 4)))])
def test_a_smaller_island_of_hosts_is_left_out_only_if_nccl_cannot_reach_it_either(hit, expected):
    members = [replace(NEW, host=host) for host in "abcde"]
    found = outcome(members, lambda one: one.path in hit and len({at // 3 for at in one.group}) > 1)
    assert (found.path, found.left_out) == expected


def test_a_member_that_has_missed_the_return_from_host_memory_follows_it():
    assert outcome([replace(NEW, chosen="host", since=1), replace(NEW, chosen="nccl", since=9)]) == Use(
        "nccl"
    )


@pytest.mark.parametrize("obstacle", [{"gpu": "a"}, {"wrong_sums": True}])
def test_a_shared_gpu_or_wrong_sums_keep_a_ring_in_host_memory(obstacle):
    assert outcome([replace(NEW, chosen="host", retries=True, **obstacle)] * 2) == Use("host")


def test_trials_take_a_small_share_of_a_long_outage_and_a_short_one_blames_no_host():
    chance = random.Random(2)
    for _ in range(20):
        history, trial_s, pause_s = LinkHistory(10.0), chance.uniform(0.1, 12), chance.uniform(5, 60)
        now_s = spent_s = round = 0
        while now_s < 20_000:
            round += 64
            history.began(round, ())
            if not history.backs_off(now_s):
                now_s, spent_s = now_s + trial_s, spent_s + trial_s
                history.left_out(now_s, trial_s)
                assert history.is_cut_off(now_s) == (now_s >= 30 + trial_s)
                assert not history.is_cut_off(now_s + 11) and not history.backs_off(now_s + 241)
            now_s += pause_s
        assert spent_s < 0.06 * now_s


def test_a_bad_host_that_has_begun_alone_does_not_keep_the_good_ones_out():
    members = [NEW, *[replace(NEW, trains=False)] * 2]
    found = outcome(members, lambda trial: trial.path == "ftar" and 0 in trial.group)
    assert (found.path, found.left_out) == ("nccl", ())


class Network:
    """Every path is gloo. ``cut``, ``spoilt`` and ``missing`` hold pairs of a path and a replica."""

    def __init__(self, paths=PATHS, replicas=3, cut=(), spoilt=(), missing=()):
        self.paths, self.replicas = paths, replicas
        self.cut, self.spoilt, self.missing = set(cut), set(spoilt), set(missing)
        self.cards, self.calls = {}, []
        self.silence_s = 0
        self.accused = ()
        self.ftar = Ftar()
        self.before_failure = lambda: None

    def join(self, me, dtype, timeout_s=60.0):
        config = JobConfig(replicas=self.replicas, ftar=self.ftar, timeouts=Timeouts(chunk=timeout_s))
        factories = {path: partial(self._back_end, path, dtype, timeout_s) for path in self.paths}
        offer = Offer(factories, AllReduceOptions(dtype, "", "cpu", config), str(me), "", {}, str)
        return Verified(me, offer, self.cards.get, partial(self.cards.__setitem__, me))

    def _back_end(self, path, dtype, timeout_s, me):
        if (path, me.replica) in self.missing:
            raise RuntimeError("no such device")
        made = Collective(me, Gloo(), dtype, host="127.0.0.1", patience=timeout_s)

        def all_reduce(wanted, plain=made.all_reduce):
            self.calls.append(path)
            if wanted.members[1:] and any((path, one.replica) in self.cut for one in wanted.members):
                time.sleep(self.silence_s)
                self.before_failure()
                raise failure(ErrorClass.PEER_LOST, f"no route in round {wanted.round}", self.accused)
            plain(wanted)
            if (path, me.replica) in self.spoilt:
                wanted.sums[0][-2] ^= 1

        made.all_reduce = all_reduce
        return made

    def ring(self):
        return closing(Ring(self.join, self.replicas, "float32"))


def accusations(ring, members, suspect):
    """Run a round that fails. As in a job, it is given up at ``suspect`` once the others have voted."""
    over = threading.Event()
    started = ring.start(ring.requests(ring.whole(members, (8,)), given_up=over.is_set))
    last = started.pop(ring.ids[suspect])
    found = {report.accused for report in ring.finish(started).values()}
    over.set()
    assert not last.result().accused
    return found


@pytest.mark.parametrize(
    ("fault", "said"), [("cut", "no route in round 1"), ("spoilt", "WRONG"), ("missing", "no such")]
)
def test_the_first_round_falls_back_once_and_a_new_life_follows(fault, said, capfd):
    network = Network(replicas=2, **{fault: {("ftar", 1)}})
    with network.ring() as ring:
        ring.check([0, 1], (8,))
        (line,) = (line for line in capfd.readouterr().err.splitlines() if "the job sums" in line)
        assert "by nccl" in line and said in line
        getattr(network, fault).clear()
        network.calls.clear()
        ring.check([0, 1], (8,))
        assert network.calls == ["nccl"] * 2
        ring.restart(0)
        ring.check([0, 1], (8,))
        assert network.calls == ["nccl"] * 6


@pytest.mark.parametrize("wire_dtype", ["same", "bfloat16"])
def test_a_fallback_sums_in_bfloat16_only_if_that_is_set(wire_dtype):
    def is_rounded(*numbers):
        grads = {ring.ids[number]: [torch.full((20_000,), 1 + 2**-10)] for number in numbers}
        (total,) = {value for found in ring.reduce(grads).values() for value in found[0].tolist()}
        return {len(numbers): True, len(numbers) * (1 + 2**-10): False}[total]

    network = Network(missing={("ftar", replica) for replica in range(3)})
    network.ftar = Ftar(sums="ftar", wire_dtype=wire_dtype)
    is_set = wire_dtype == "bfloat16"
    with network.ring() as ring:
        assert is_rounded(0, 1, 2) == is_set
        ring.restart(2)
        assert is_rounded(0, 1, 2) == is_set


def test_a_path_that_the_user_chose_ends_the_job_with_its_error(monkeypatch):
    monkeypatch.setattr(verified, "FAREWELL_S", 0)
    with Network(("ftar",), cut={("ftar", replica) for replica in range(3)}).ring() as ring:
        for members, kind in (([0, 1], ErrorClass.PEER_LOST), ([0, 1, 2], ErrorClass.JOB_FATAL)):
            for report in ring.reduce(ring.whole(members, (8,))).values():
                assert report.error_class is kind and "no route" in report.reason


@pytest.mark.parametrize("fault", ["cut", "spoilt"])
def test_a_bad_host_stays_out_also_in_its_next_life_until_it_works(fault):
    network = Network(**{fault: {("ftar", 0)}})
    with network.ring() as ring:
        for _ in range(2):
            assert accusations(ring, [0, 1, 2], suspect=0) == {(0,)}
            ring.check([1, 2], (8,))
            ring.restart(0)
        getattr(network, fault).clear()
        ring.check([0, 1, 2], (8,))
        assert set(network.calls) == {"ftar"}


@pytest.mark.parametrize("members", [[0, 1], [1, 0, 2]])
def test_a_link_that_breaks_later_is_found_although_the_library_names_nobody(members):
    network = Network(("nccl", "host"))
    with network.ring() as ring:
        ring.check(members, (8,))
        network.cut.add(("nccl", 1))
        assert accusations(ring, members, suspect=1) == {()}
        assert accusations(ring, members, suspect=1) == {(1,)}
        network.cut.clear()
        ring.check(members, (8,))
        assert set(network.calls) == {"nccl"}


@pytest.mark.parametrize("paths", [PATHS, ("ftar", "host")])
def test_a_ring_leaves_host_memory_after_an_outage_at_its_start(monkeypatch, paths):
    monkeypatch.setattr(_link_history, "MAX_RETRY_FACTOR", 0)
    network = Network(paths, replicas=2, cut={("ftar", 1), ("nccl", 1)})
    with network.ring() as ring:
        for expected in ("host", "ftar"):
            for _ in range(5):
                ring.check([0, 1], (8,))
            assert {one.path for one in ring.all.values()} == {expected}
            network.cut.clear()


def test_a_member_that_the_back_end_keeps_accusing_is_tried_and_then_counts_as_cut_off(monkeypatch):
    monkeypatch.setattr(_link_history, "CUT_OFF_TIMEOUTS", 0)
    network = Network(("ftar",))
    with network.ring() as ring:
        ring.check([0, 1, 2], (8,))
        network.cut, network.accused = {("ftar", 1)}, (1,)
        # A member that began after the suspect's failure would await its trial, as no driver ends the round.
        network.before_failure = partial(threading.Barrier(3).wait, 60)
        for _ in range(2):
            ring.reduce(ring.whole([0, 1, 2], (8,)))
            ring.check([0, 2], (8,))
        network.before_failure = lambda: None
        for is_confirmed in (False, True):
            assert accusations(ring, [0, 1, 2], suspect=1) == {(1,)}
            assert [one.is_cut_off for one in ring.all.values()] == [False, is_confirmed, False]
        network.cut.clear()
        ring.check([0, 1, 2], (8,))
        assert not ring.all[ring.ids[1]].is_cut_off


def test_a_card_that_asks_for_a_trial_too_late_ends_the_round_without_an_accusation():
    network, over = Network(replicas=2), threading.Event()
    with network.ring() as ring:
        ring.check([0, 1], (8,))
        network.calls.clear()
        requests, (early, late) = ring.requests(ring.whole([0, 1], (8,)), given_up=over.is_set), ring.ids
        summing = ring.start({early: requests[early]})
        while not network.calls:
            time.sleep(0.001)
        ring.all[late]._update(chosen="")
        waiting = ring.start({late: requests[late]})
        assert ring.finish(summing)[early].error_class is ErrorClass.TRANSIENT
        over.set()
        ring.finish(waiting)
        ring.check([0, 1], (8,))


@pytest.mark.real_time
def test_a_member_that_misses_the_first_round_is_accused_and_no_path_is_judged():
    network = Network(("ftar",), 2)
    with closing(Ring(partial(network.join, timeout_s=0.1), 2, "float32")) as ring:
        (report,) = ring.reduce(ring.whole([0, 1], (8,)), absent=[ring.ids[1]]).values()
    assert (report.error_class, report.accused, network.calls) == (ErrorClass.PEER_LOST, (1,), [])


@pytest.mark.real_time
def test_a_member_without_a_trial_outwaits_those_of_a_network_that_drops_packets():
    network = Network(("nccl", "host"), cut={("nccl", replica) for replica in range(3)})
    network.silence_s = 1.25
    with closing(Ring(partial(network.join, timeout_s=0.5), 3, "float32")) as ring:
        ring.check([0, 1, 2], (8,))


@pytest.mark.slow
class TestAfterAFallback(AllReduceConformance):
    stalls = 5
    capabilities = frozenset({"bfloat16", "float16", "names"})

    @pytest.fixture
    def join(self):
        return Network(cut={("ftar", replica) for replica in range(3)}).join


@pytest.mark.parametrize("lacks", ["nixl", "headers"])
def test_a_host_that_cannot_run_ftar_objects_or_else_refuses_to_start(monkeypatch, lacks):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(backends, "missing_modules", lambda name: ["nixl"] * (lacks == "nixl"))
    monkeypatch.setattr(backends, "require_supported", lambda index: None)
    monkeypatch.setattr(backends.platform, "gpu", lambda device: None)
    monkeypatch.setattr("triton.runtime.driver", Mock(**{"active.get_current_target.side_effect": OSError}))
    options = AllReduceOptions("float32", "127.0.0.1", "cuda:0", JobConfig(ftar=Ftar(sums="ftar")))
    assert lacks in backends.offer(options, PATHS[1:], (0, 0)).objections["ftar"]
    with pytest.raises(ConfigError, match=lacks):
        backends.offer(options, (), (0, 0))


@pytest.mark.parametrize(
    ("has_nic", "variables", "sums", "warns"),
    [
        (True, {}, "ftar", True),
        (False, {}, "ftar", False),
        (True, {"NCCL_IB_DISABLE": "1"}, "ftar", False),
        (True, {}, "nccl", False),
    ],
)
def test_nccl_is_a_warning_if_the_host_has_a_nic_and_the_user_has_not_chosen(
    monkeypatch, tmp_path, has_nic, variables, sums, warns
):
    if has_nic:
        (tmp_path / "mlx5_0").mkdir()
    monkeypatch.setattr(os, "environ", os.environ | variables)
    monkeypatch.setattr(backends.ucx, "RDMA_DEVICES", tmp_path)
    monkeypatch.setattr(backends, "missing_modules", lambda name: ["nixl"] * (name == "ftar"))
    monkeypatch.setattr(verified, "say", warned := Mock())
    monkeypatch.setattr(verified, "inform", informed := Mock())
    config = JobConfig(2, ftar=Ftar(sums=sums), timeouts=Timeouts(chunk=60.0))
    options, cards = AllReduceOptions("float32", "127.0.0.1", "cpu", config), {}

    def join(me, dtype):
        offer = backends.offer(options, PATHS[1:] if sums == "ftar" else (), (me.replica, 0))
        return Verified(me, offer, cards.get, partial(cards.__setitem__, me))

    with closing(Ring(join, 2, "float32")) as ring:
        ring.check([0, 1], (8,))
    assert (warned.call_count, informed.call_count) == (warns, not warns)
    (line,) = (warned if warns else informed).call_args.args
    assert (
        "by nccl" in line and ("FTHSDP_SUMS=nccl" in line) == warns and ("nixl" in line) == (sums == "ftar")
    )


@pytest.mark.parametrize(
    ("sums", "settings", "layouts", "expected"),
    [
        ("", {"ftar": {"slots": 4}}, None, ("nccl", "host")),
        ("", {}, "of a job that may shrink", ("host",)),
        ("ftar", {}, None, ()),
        ("", {"ftar": {"sums": "ftar"}}, None, ()),
    ],
)
def test_only_the_default_has_fallbacks(sums, settings, layouts, expected):
    assert (
        fallbacks(Mock(sums=sums, layouts=layouts), JobConfig(ftar=Ftar(sums="ftar")), settings) == expected
    )
