"""Hosts have records and places: who is blamed, who is excluded and returns, and where a replica lies."""

import contextlib
import os
import random
import signal
import stat
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from emulator.virtual.job.spare_hosts import SpareHosts
from faultinject.shape import JobShape
from fthsdp.cli import main
from ftruntime.checkpoints import stalled_disk
from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver.process import AGAIN
from ftruntime.health.failure_record import (
    BROKEN_GPU,
    COMPUTES_DIFFERENTLY,
    HANG,
    FailureRecord,
    write_failure,
)
from ftruntime.launch.hosts import RankExit, RankReport
from ftruntime.launch.nodes import _fleet, _host_blame, _liveness, _placement, host_records, node, node_pool
from ftruntime.launch.nodes.host_records import HostRecords
from ftruntime.launch.nodes.node_messages import NodeReport
from ftruntime.launch.ranks import locality
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.ranks.processes import REAL_RANKS
from ftruntime.launch.rules.blame import blame
from ftruntime.launch.rules.cut_off import CutOffHosts, Remedy
from ftruntime.launch.rules.failure import Failure
from ftruntime.launch.rules.placement import Host, is_scattered, place_replica
from ftruntime.launch.run_status import RunStatus
from ftruntime.observe.holdup import Activity
from ftruntime.observe.status_text import host_table
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.query import Unreachable
from ftruntime.wire import Endpoint, Loop
from tests.ftruntime.driver.launchers import view_of
from tests.ftruntime.stores.served import TOKEN
from tests.ftruntime.wire.pair import turn_until
from tests.processes import Processes, free_port

from .test_nodes import Site, running

BROKEN_LINK = FailureRecord(3, "RuntimeError", "CUDA error: uncorrectable NVLink error")
DEAD_GPU = FailureRecord(3, BROKEN_GPU, "NVML reports Xid 79 for GPU 0: the GPU has fallen off the bus")


def left(error="", record=None, start=None):
    return RankExit(0, -9, error, record, start)


def blamed(ends, failed):
    found = blame(Failure("", statuses=failed), {p: RankReport(p) for p in ends}, ends)
    return found.culprits, found.fault


@pytest.mark.parametrize(
    ("ends", "failed", "expected"),
    [
        ({2: left("uncorrectable ECC error")}, {0: 1}, ((2,), "hardware")),
        ({0: left("uncorrectable ECC error"), 1: left("", DEAD_GPU)}, {0: 1}, ((1,), "hardware")),
        ({0: left("unspecified launch failure")}, {0: 1}, ((0,), "crash")),
        ({1: left("", FailureRecord(3, HANG, "", culprits=(2,)))}, {0: 1}, ((2,), "hang")),
        (
            {
                1: left("", FailureRecord(3, HANG, "", culprits=(2,))),
                2: left("", FailureRecord(3, "OSError", "")),
            },
            {1: AGAIN},
            ((2,), "crash"),
        ),
        ({0: left("", FailureRecord(3, HANG, ""))}, {0: AGAIN, 1: 1}, ((), "hang")),
        ({0: left("", FailureRecord(0, COMPUTES_DIFFERENTLY, ""))}, {0: AGAIN}, ((0, 1, 2), "wrong bits")),
        ({}, {0: AGAIN, 1: 1, 2: -9}, ((2,), "crash")),
        ({}, {0: AGAIN}, ((), "crash")),
    ],
)
def test_a_failure_is_charged_by_its_strongest_evidence(ends, failed, expected):
    assert blamed(dict.fromkeys(range(3), left()) | ends, failed) == expected


WAITS = Activity(0, "a", "it is in barrier", "barrier", waits=True)
LOADS = Activity(0, "b", "it is in load", "load")


@pytest.mark.parametrize(
    ("notes", "failed", "expected"),
    [
        ([WAITS, LOADS, WAITS], {}, ((1,), "hang")),
        ([WAITS, WAITS, None], {}, ((2,), "hang")),
        ([WAITS, LOADS, WAITS], {0: 1, 2: -signal.SIGABRT}, ((1,), "hang")),  # their waits have timed out
        ([WAITS, LOADS, WAITS], {0: -signal.SIGKILL}, ((0,), "crash")),
        ([WAITS, LOADS, WAITS], {1: 1}, ((1,), "crash")),
        ([WAITS, WAITS, WAITS], {}, ((), "hang")),
        ([WAITS, WAITS, WAITS], {2: 1}, ((2,), "crash")),
        ([LOADS, LOADS, None], {}, ((), "hang")),
        ([WAITS, LOADS, msgspec.structs.replace(LOADS, host="c")], {}, ((), "hang")),
    ],
)
def test_a_start_that_hangs_is_charged_to_the_rank_for_which_the_others_wait(notes, failed, expected):
    assert blamed({position: left(start=note) for position, note in enumerate(notes)}, failed) == expected


class HostSite(Site):
    def fail(self, name, record=None):
        """Kill a rank on a node, which leaves ``record``, and wait until its life is over."""
        lives = self.launcher.life(0) + self.launcher.life(1)
        _, environment, process = [one for one in self.started if one[0] == name][-1]
        if record is not None:
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("FTHSDP_FAILURE_FILE", environment["FTHSDP_FAILURE_FILE"])
                write_failure(record)
        process.kill()
        turn_until(self.loop, lambda: self.launcher.life(0) + self.launcher.life(1) > lives, 30)

    def quit(self, name):
        self.nodes[name]._dial = lambda: None
        self.nodes[name]._connection.lose("it has ended")
        turn_until(self.loop, lambda: name not in self.pool._fleet.nodes, 30)

    def tell(self, *words):
        return CliRunner().invoke(main, ["tell", str(self.folder), *words])

    def excluded(self):
        return {host: r.excluded_by for host, r in HostRecords(self.folder).all.items() if r.excluded_by}


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(_liveness, "SILENT_TICKS", 10**6)
    monkeypatch.setattr(node, "CHECK_S", 0.05)
    with running(HostSite, tmp_path, monkeypatch, "abcd") as made:
        yield made


def test_a_broken_gpu_excludes_its_host_at_once_and_for_new_nodes_until_it_is_admitted(site):
    site.join("e")
    site.fail("b", DEAD_GPU)
    site.expect("aaee", "ccdd")
    site.quit("b")
    site.join(["b/2"])
    site.fail("a")
    site.expect("aaee", "ccdd")
    found = {"status": "running"}
    RunStatus._add_from_folder(site.folder, found)
    assert [row[:3] for row in host_table(found).rows] == [
        ["b", "excluded (hardware)", "1"],
        ["a", "in use", "1"],
    ]
    assert site.tell("admit", "--host", "b").exit_code == 0
    turn_until(site.loop, lambda: site.pool.spares() == (["b/2"], {}), 30)


def test_only_a_minority_that_is_cut_off_takes_spares_and_each_seat_at_most_two_in_an_outage():
    chance = random.Random(0)
    for _ in range(200):
        rule, count = CutOffHosts(), chance.randint(2, 8)
        for now_s in (0, 100):
            cut = set(chance.sample(range(count), chance.randint(1, count)))
            spares, moved = chance.randint(0, 5), []
            for replica in chance.sample([*cut] * 3, 3 * len(cut)):
                remedy = rule.judge(replica, 0, set(range(count)) - cut, count, spares - len(moved), now_s)
                assert (remedy is Remedy.ACQUIT) == (moved.count(replica) == 2)
                moved += [replica] * (remedy is Remedy.REPLACE)
            assert len(moved) == (min(2 * len(cut), spares) if len(cut) <= count // 2 else 0)
            for replica in cut:
                rule.trained(replica)


@pytest.fixture
def cut_off(site, monkeypatch):
    """The hosts whose ranks say that they are cut off, while replica 1 trains."""
    cut_off = {"b"}

    def set_as_reported(part, name, value):
        reported = value._replace(is_cut_off=part.node in cut_off) if name == "vitals" else value
        object.__setattr__(part, name, reported)

    monkeypatch.setattr(_fleet.Part, "__setattr__", set_as_reported, raising=False)
    site.view.contributes = lambda replica: replica == 1
    return cut_off


def test_a_cut_off_host_is_a_spare_again_after_a_while_and_keeps_its_record(site, cut_off, monkeypatch):
    monkeypatch.setattr(_host_blame, "SUSPECT_S", 0)
    site.join("e")
    site.expect("aaee", "ccdd")
    assert (site.pool._fleet.records["b"].suspect, site.pool._fleet.records["b"].failures) == (False, 1)


def test_a_cut_off_host_waits_for_a_spare_and_is_acquitted_if_two_are_cut_off_too(site, cut_off):
    site.wait_out_silence()
    assert site.launcher.life(0) == 0
    site.join("efg")
    site.expect("aaee", "ccdd")
    assert [host for host, record in HostRecords(site.folder).all.items() if record.suspect] == ["b"]
    cut_off.update("ef")
    turn_until(site.loop, lambda: not site.pool._fleet.records["b"].suspect, 30)
    assert (site.launcher.life(0), site.launcher.life(1)) == (2, 0) and not site.pool._fleet.records[
        "e"
    ].suspect


@pytest.mark.parametrize(("culprits", "hosts", "suspects"), [((3,), "aaee", ["b"]), ((), "aabb", [])])
def test_a_mismatch_replaces_only_the_host_that_it_names(site, monkeypatch, culprits, hosts, suspects):
    monkeypatch.setattr(_host_blame, "MOST_SUSPECTS", 1)
    site.join("e")
    site.fail("a", FailureRecord(0, COMPUTES_DIFFERENTLY, "it is not admitted", culprits=culprits))
    site.expect(hosts, "ccdd")
    assert [host for host, record in HostRecords(site.folder).all.items() if record.suspect] == suspects


def test_a_dry_run_names_and_blames_ranks_and_not_their_processes(site, monkeypatch, capsys):
    monkeypatch.setenv(REAL_RANKS, "0,3,130,226")
    site.join("e")
    site.fail("a", FailureRecord(0, COMPUTES_DIFFERENTLY, "it is not admitted", culprits=(226,)))
    site.expect("aaee", "ccdd")
    said = capsys.readouterr().err
    assert "host b, which ran rank 226 of replica 0 " in said and "from rank 130" in said
    assert site.launcher.reason(0).startswith("rank 3 was ended by SIGKILL")


def test_an_error_that_two_hosts_report_excludes_neither(site):
    site.join("e")
    environment = next(environment for on, environment, _ in site.started if on == "a")
    Path(environment["FTHSDP_FAILURE_FILE"]).write_bytes(msgspec.json.encode(BROKEN_LINK))
    site.fail("b", BROKEN_LINK)
    records = HostRecords(site.folder)
    assert (records["a"].suspect, records["b"].suspect, site.excluded()) == (True, True, {})


@pytest.mark.real_time
def test_the_host_that_hung_is_the_last_choice_and_the_one_that_waited_keeps_its_seat(site):
    site.join("e")
    site.fail("a", FailureRecord(3, HANG, "rank 3 hangs in load", culprits=(3,)))
    site.expect("aaee", "ccdd")
    assert "rank 3 hangs in load" in (site.launcher.reason(0), site.launcher.reason(1))
    site.fail("e")
    site.expect("aaee", "ccdd")
    site.quit("e")
    site.fail("a")
    site.expect("aabb", "ccdd")


@pytest.mark.slow
def test_a_host_that_always_fails_is_replaced_even_by_one_that_has_hung(site):
    site.join("e")
    site.fail("a", FailureRecord(3, HANG, "rank 3 hangs in load", culprits=(3,)))
    for _ in range(5):
        site.expect("aaee", "ccdd")
        site.fail("e")
    site.expect("aabb", "ccdd")


@pytest.mark.slow
def test_a_host_that_has_failed_often_is_healthy_again_once_it_is_admitted(site):
    for _ in range(5):
        site.fail("b")
        site.expect("aabb", "ccdd")
    assert site.tell("admit", "--host", "b").exit_code == 0
    site.pool._fleet.records.note("e", suspect=True)
    site.join("e")
    site.fail("b")
    site.expect("aabb", "ccdd")


def test_a_check_runs_before_each_life_and_on_spares_and_a_host_returns_when_it_passes(site, tmp_path):
    broken = tmp_path / "broken"
    broken.touch()
    site.join("e", check=f"echo no link; test ! -e {broken}")
    assert site.pool.spares() == ([], {"e": "its check exited with 1: no link"})
    broken.unlink()
    turn_until(site.loop, lambda: not site.excluded(), 30)
    site.fail("a")
    site.expect("eebb", "ccdd")
    broken.touch()
    site.fail("b")
    turn_until(site.loop, lambda: site.ranks_on("a") and site.ranks_on("b") and site.excluded(), 30)
    assert site.excluded() == {"e": "check"} and [on for on, _, _ in site.started].count("e") == 2


def test_a_check_that_cannot_be_run_is_a_mistake_and_excludes_nobody(site):
    with pytest.raises(ConfigError, match="--check 'no-such-check' cannot be run"):
        site.join("e", check="no-such-check")


def test_an_operator_moves_a_replica_off_a_host_without_a_failure(site):
    site.join("e")
    assert "did you mean 'a'" in site.tell("exclude", "--host", "aa").stderr
    assert site.tell("exclude", "--host", "a").exit_code == 0
    site.expect("eebb", "ccdd")
    assert site.excluded() == {"a": "operator"}
    assert not any(record.failures for record in HostRecords(site.folder).all.values())


def test_a_stalled_disk_delays_only_new_lives_and_loses_no_record(site, monkeypatch, capsys):
    answers = threading.Event()
    monkeypatch.setattr(stalled_disk, "WAIT_S", 0.05)
    monkeypatch.setattr(host_records, "durable", lambda *file: answers.wait() and durable(*file))
    site.join("e")
    try:
        site.fail("b", DEAD_GPU)
        site.fail("d", DEAD_GPU)
        site.join("f")
        turn_until(site.loop, lambda: "/lives: the storage does not answer" in capsys.readouterr().err, 30)
        assert (site.placed(0), site.placed(1), site.excluded()) == ("", "", {})
    finally:
        answers.set()
    monkeypatch.setattr(stalled_disk, "WAIT_S", 30)  # a busy disk may need more than 0.05 s for each write
    turn_until(site.loop, lambda: set(site.placed(0) + site.placed(1)) == set("acef"), 30)
    assert site.excluded() == {"b": "hardware", "d": "hardware"}


def test_nodes_of_one_machine_are_hosts_of_their_own(site):
    site.join(["e/1", "e/2"])
    turn_until(site.loop, lambda: HostRecords(site.folder).known() == {*"abcde", "e#2"}, 30)


@pytest.mark.parametrize("shrinks", [False, True])
def test_hosts_that_keep_joining_are_placed_once_and_stored_once_a_tick(tmp_path, monkeypatch, shrinks):
    choices, opened, path_open = [], [], Path.open
    monkeypatch.setattr(
        _placement, "place_replica", lambda *given: choices.append(1) or place_replica(*given)
    )
    monkeypatch.setattr(Path, "open", lambda path, *how: opened.append(path.name) or path_open(path, *how))
    job = JobSpec("job", 3, 64, 1, "", str(tmp_path), "", False)
    pool = node_pool.NodePool(
        Loop(), Endpoint("127.0.0.1", 0), TOKEN.encode(), job, 0, view_of(range(3), 64), None
    )
    with contextlib.closing(pool):
        for host in range(180):
            link = SimpleNamespace(send=lambda frame: None, close=lambda: None)
            place = ("east", f"leaf-{host // 8}")
            pool._reported(link, NodeReport(f"h{host}/1/a", pool.endpoint, None, {}, (), False, place=place))
            if shrinks:
                assert sum(map(bool, pool.next_gpus(0, frozenset()))) == min(host + 1, 64)
            waits = pool.reserve(0, (), frozenset())
            assert waits == (
                _placement.SCATTERED if host >= 63 else f"waits for nodes: {host + 1} of 64 are free"
            )
        assert (choices, opened) == ([], [])
        for _ in range(_placement.SETTLE_TICKS):
            pool._tick()
        assert pool.reserve(0, (), frozenset()) == ""
    assert (len(choices), opened) == (1, [host_records.JOINED])


def test_ranks_are_told_the_place_of_their_replica(tmp_path, monkeypatch):
    with running(HostSite, tmp_path, monkeypatch, "abcd") as site:
        assert not any("FTHSDP_PLACE" in environment for _, environment, _ in site.started)
        site.join("ef", place="west.rack-2")
        site.fail("a")
        site.expect("eeff", "ccdd")
        assert {environment["FTHSDP_PLACE"] for _, environment, _ in site.started[-4:]} == {"west.rack-2"}


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"format": 2}', b'{"failures": "many"}'])
def test_a_record_that_cannot_be_read_excludes_its_host(tmp_path, content):
    (tmp_path / "hosts").mkdir()
    (tmp_path / "hosts/a.json").write_bytes(content)
    assert HostRecords(tmp_path)["a"].reason.startswith("a.json cannot be read: ")


@pytest.mark.real_time
def test_replicas_wait_to_lie_in_one_domain_and_say_when_they_cannot(tmp_path, monkeypatch, capsys):
    class Buildings(HostSite):
        def join(self, names):
            for name in names:
                super().join(name, place="east" if name in "abf" else "west")

    monkeypatch.setattr(_placement, "SETTLE_TICKS", 10**6)
    monkeypatch.setattr(_liveness, "SILENT_TICKS", 10**6)
    with running(Buildings, tmp_path, monkeypatch, "acbdfe") as site:  # the west is never the larger
        site.fail("a", DEAD_GPU)
        site.expect("ffbb", "ccdd")
        assert "spans" not in capsys.readouterr().err
        site.fail("b", DEAD_GPU)
        site.expect("ffee", "ccdd")
        assert "spans east (1), west (1)" in capsys.readouterr().err


def test_placement_keeps_seats_and_uses_one_domain_whenever_one_is_large_enough():
    chance = random.Random(0)
    places = [(), *((building, rack) for building in "ab" for rack in "123")]
    for _ in range(2000):
        hosts = [
            Host(str(n), chance.choice(places), chance.random() < 0.2) for n in range(chance.randint(1, 20))
        ]
        count = chance.randint(1, 5)
        first = place_replica([None] * count, hosts)
        free = [host for host in hosts if host != first[0]]
        second = place_replica(first, free)
        used = [host for host in second if host is not None]
        assert len(set(used)) == len(used) == min(count, len(free)) and set(used) <= set(free)
        assert all(first.index(host) == second.index(host) for host in used if host in first)
        good = [host for host in free if not host.flaw]
        assert sum(host.flaw for host in used) == max(0, len(used) - len(good))
        if any(sum(host.place == place for host in good) >= count for place in places[1:]):
            assert not is_scattered(used) and used[0].place


@pytest.mark.parametrize(("replicas", "buildings"), [(12, 12), (7, 3), (2, 5)])
def test_the_emulated_layout_is_that_of_whole_hosts_and_of_earlier_releases(replicas, buildings):
    shape = JobShape(replicas=replicas, ranks_per_replica=24, buildings=buildings)
    free = [Host(f"{b}-{n}", (str(b),)) for b in range(buildings) for n in range(10)]
    for replica in range(replicas):
        hosts = place_replica([None] * shape.hosts_per_replica, free)
        assert {host.place for host in hosts} == {(str(shape.building_of(replica)),)}
        assert shape.building_of(replica) == replica % buildings, "stored runs would not replay"
        free = [host for host in free if host not in hosts]


def test_an_emulated_replica_takes_a_far_spare_only_while_its_building_has_none():
    spares = SpareHosts(replicas=2, seats=4, buildings=2, spares=2)
    spares.place(0, {1: 50.0})
    assert (spares.count(0.0), spares.spanning) == (1, set())
    spares.place(0, {2: 90.0})
    assert (spares.count(0.0), spares.spanning) == (0, {0})
    assert spares.count(50.0) == 1
    spares.place(0, {})  # its next restart gives the far host back
    spares.place(1, {0: 99.0})
    assert (spares.count(50.0), spares.spanning) == (0, set())


SMI = """#!/bin/sh
if [ "$1" = -q ]; then printf '  Fabric\\n    CliqueId    : 7\\n    ClusterUUID  : %s\\n' "$CLUSTER"
else printf '0, GPU-aa, 00000000:1B:00.0\\n1, GPU-bb, 00000000:9A:00.0\\n'; fi
"""


@pytest.fixture
def smi(tmp_path, monkeypatch):
    (tmp_path / "nvidia-smi").write_text(SMI)
    (tmp_path / "nvidia-smi").chmod(stat.S_IRWXU)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    locality._smi.cache_clear()
    yield
    locality._smi.cache_clear()


@pytest.mark.parametrize(("digit", "last"), [("0", "leaf"), ("a", f"nvlink-{'a' * 36}-7")])
def test_a_place_comes_from_the_option_or_from_slurm_and_nvlink(smi, monkeypatch, digit, last):
    monkeypatch.setenv("CLUSTER", digit * 36)
    slurm = {"SLURM_TOPOLOGY_ADDR": "spine.leaf.gpu-1"}
    assert (locality.own_place("east.7", slurm), locality.own_place("", slurm)) == (
        ("east", "7"),
        ("spine", last),
    )


def test_a_rank_is_bound_to_the_cores_of_its_visible_gpu(smi, tmp_path, monkeypatch):
    first, *_, last = sorted(os.sched_getaffinity(0)) * 2
    for bus, listed in (("0000:1b:00.0", f"{first},5000-5003"), ("0000:9a:00.0", f"{last}-{last}")):
        (tmp_path / bus).mkdir()
        (tmp_path / bus / "local_cpulist").write_text(listed + "\n")
    monkeypatch.setattr(locality, "PCI_DEVICES", Path(tmp_path))
    assert locality.gpu_cores({}) == [{first}, {last}]
    assert (
        locality.gpu_cores({"FTHSDP_BIND": "off"}) == locality.gpu_cores({"CUDA_VISIBLE_DEVICES": ""}) == []
    )
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-b,0")
    with running(Site, tmp_path, monkeypatch, "abcd") as site:
        assert [os.sched_getaffinity(rank.pid) for rank in site.ranks_on("a")] == [{last}, {first}]


ELASTIC = """
import os, time, torch, fthsdp
from torch.distributed.fsdp import fully_shard
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(2, 1), mesh=fthsdp.replica_mesh())
data = torch.utils.data.DataLoader(torch.randn(64, 2), batch_size=1)
long = {"timeouts": dict.fromkeys(["start_grace", "linger", "rollback_grace"], 3600)}
optimizer = torch.optim.SGD(model.parameters(), 0.01)
job = fthsdp.Trainer(model, optimizer, data=data, config=long)
for step in job.steps(10**6):
    for x in step:
        time.sleep(0.02)
        step.backward(model(x).square().mean())
    if job.last_update is not None:
        print(job.last_update.samples, optimizer.param_groups[0]["lr"], file=open("updates", "a"))
"""


@pytest.mark.slow
def test_an_elastic_job_takes_and_returns_hosts_without_a_wait_a_failure_or_another_batch(tmp_path):
    (tmp_path / "train.py").write_text(ELASTIC)
    port, nodes = free_port(), []

    def status():
        with contextlib.suppress(ConfigError, Unreachable):
            return RunStatus(str(tmp_path / "run"), "job").read()
        return {"replicas": []}

    def await_replicas(count):
        job.until(lambda: sum(row["state"] == "up" for row in status()["replicas"]) == count, every_s=0.3)

    with Processes(tmp_path, FTHSDP_TOKEN=TOKEN, FTHSDP_LOG=str(tmp_path / "log")) as job:
        options = f"--replicas=1:3 --ranks=2 --ranks-per-node=2 --interface=lo --port={port}".split()
        launcher = job.fthsdp("launch", *options, f"--store-port={free_port()}")
        for count, host in enumerate("ab", 1):
            nodes.append(job.fthsdp("node", f"127.0.0.1:{port}", "--host", host, "--", "train.py"))
            await_replicas(count)
        nodes[0].send_signal(signal.SIGUSR1)
        nodes[0].wait(100)
        await_replicas(1)
        found = status()
        assert [row["code"] for row in found["failures"]] == ["preempted"]
        assert (found["waits"], found["hosts"]) == ([], [])
        assert CliRunner().invoke(main, ["tell", str(tmp_path / "run"), "stop"]).exit_code == 0
        assert launcher.wait(100) == 0
    assert not (tmp_path / "run/lives/replica-2.lives").exists()
    assert set((tmp_path / "updates").read_text().splitlines()) == {"6 0.01"}
    (line,) = (line for line in (tmp_path / "log").read_text().splitlines() if '"culprit"' in line)
    assert '"code":"preempted"' in line
