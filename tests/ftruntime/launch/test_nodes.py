"""A launcher and its nodes on one loop, with ``sleep`` for ranks: who runs where after each event."""

import contextlib
import subprocess
import time

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from fthsdp.cli import main
from ftruntime.health.failure_record import FailureRecord, write_failure
from ftruntime.launch import launcher
from ftruntime.launch.hosts import LifeReport, RankExit, RankReport
from ftruntime.launch.nodes import _liveness, node, node_pool
from ftruntime.launch.nodes._liveness import SILENT_TICKS
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.rules.diagnosis import diagnose
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.store import HeadChanged, LeaseChanged
from ftruntime.stores.query import Connect
from ftruntime.wire import Endpoint, Loop
from tests.ftruntime.driver.launchers import BareLauncher, view_of
from tests.ftruntime.launch.test_job_progress import FIRST
from tests.ftruntime.stores.served import TOKEN
from tests.ftruntime.wire.pair import turn_until


class Site:
    """Two replicas of two nodes with two ranks each. Nodes are named by letters."""

    shrinks = False

    def __init__(self, folder):
        self.loop, self.folder, self.nodes, self.started = Loop(), folder, {}, []
        self.loop.stop = lambda: None  # all share it
        self.start_launcher(Endpoint("127.0.0.1", 0))

    def start_launcher(self, at, adopts=False):
        spec = JobSpec("job", 2, 4, 2, "127.0.0.1:1", str(self.folder), "", False)
        self.view = view = view_of([0, 1], 4, adopts=adopts, shrinks=self.shrinks)
        self.pool = pool = node_pool.NodePool(
            self.loop, at, TOKEN.encode(), spec, 0, view, lambda *life: self.launcher.adopt(*life)
        )
        self.launcher = BareLauncher(self.loop, view, pool, Connect(spec.store, "job", TOKEN), self.folder)

    def join(self, names, token=TOKEN, **site):
        for name in names:

            def start(command, environment, stderr, name=name):
                self.started.append((name, environment, subprocess.Popen(["sleep", "600"])))
                return self.started[-1][2]

            self.nodes[name] = node.Node(
                self.loop, self.pool.endpoint, token, "job", ["-"], node.Site(**site), "", start
            )
            self.nodes[name].name = name
            turn_until(self.loop, lambda name=name: name in self.pool._fleet.nodes)

    def ranks_on(self, name):
        return [process for on, _, process in self.started if on == name and process.poll() is None]

    def placed(self, replica):
        life = (str(replica), str(self.launcher.life(replica)))
        ranks = [
            (env["RANK"], on)
            for on, env, _ in self.started
            if (env["FTHSDP_REPLICA"], env["FTHSDP_LIFE"]) == life
        ]
        return "".join(on for _, on in sorted(ranks))

    def expect(self, *placements):
        turn_until(self.loop, lambda: {self.placed(0), self.placed(1)} == set(placements), 30)

    def wait_out_silence(self):
        goal = self.pool._fleet.tick + 2 * SILENT_TICKS
        turn_until(self.loop, lambda: self.pool._fleet.tick > goal, 30)

    def mute(self, names):
        for name in names:
            self.nodes[name]._report = lambda: None

    def unmute(self, names):
        for name in names:
            del self.nodes[name]._report


@contextlib.contextmanager
def running(kind, folder, monkeypatch, nodes):
    """A ``Site`` of this kind with short timers. Replica 0 has started on a and b, and 1 on c and d."""
    for module in (node, node_pool, _liveness):
        monkeypatch.setattr(module, "HEARTBEAT_S", 0.02)
    for name in ("RETRY_S", "GROW_S", "VERDICT_S"):
        monkeypatch.setattr(launcher, name, 0.02)
    made = kind(folder)
    try:
        # Each replica asks for nodes on its own timer, so either could get the first two.
        reserve = made.pool.reserve
        made.pool.reserve = lambda replica, *wanted: "waits" if replica else reserve(replica, *wanted)
        made.join(nodes)
        turn_until(made.loop, lambda: made.placed(0) == "aabb", 30)
        del made.pool.reserve
        made.expect("aabb", "ccdd")
        yield made
    finally:
        for part in (made.pool, made.launcher, *made.nodes.values()):
            part.close()


@pytest.fixture
def site(tmp_path, monkeypatch):
    with running(Site, tmp_path, monkeypatch, "abcde") as made:
        yield made


def test_the_node_of_a_failed_rank_is_swapped_with_a_spare_in_any_replica(site):
    site.ranks_on("a")[1].kill()
    site.expect("eebb", "ccdd")
    site.ranks_on("d")[0].kill()
    site.expect("eebb", "ccaa")
    last = [environment for _, environment, _ in site.started[-4:]]
    assert sorted(env["RANK"] + env["LOCAL_RANK"] for env in last) == ["00", "11", "20", "31"]
    assert len({(env["FTHSDP_LIFE"], env["MASTER_PORT"]) for env in last}) == 1


def test_nodes_that_were_given_notice_are_not_used_again_and_a_replica_says_what_it_waits_for(site, capsys):
    site.nodes["a"].give_notice()
    site.expect("eebb", "ccdd")
    site.nodes["b"].give_notice()
    site.wait_out_silence()
    site.expect("", "ccdd")
    assert "waits for nodes: " in capsys.readouterr().err
    site.join("f")
    site.expect("eeff", "ccdd")


@pytest.mark.real_time
def test_a_node_reports_between_the_starts_of_ranks_that_are_slow_to_start(site, monkeypatch):
    """A node that started 16 ranks on a busy host was silent meanwhile, and lost them in every life."""
    spare, seen = site.nodes["e"], []
    start, report = spare._warm.start, spare._report
    monkeypatch.setattr(spare._warm, "start", lambda *given: time.sleep(node.HEARTBEAT_S) or start(*given))
    monkeypatch.setattr(spare, "_report", lambda: seen.append(len(spare._alive)) or report())
    site.ranks_on("a")[1].kill()
    site.expect("eebb", "ccdd")
    assert 1 in seen


@pytest.mark.real_time
def test_a_silent_node_is_replaced_and_kills_its_old_ranks_when_it_returns(site):
    turn_until(site.loop, lambda: site.pool._fleet.nodes["c"].report.pids)
    site.view.commits = lambda replica, now: True
    site.mute("c")
    site.wait_out_silence()
    assert len(site.started) == 8, "it is kept while its replica commits"
    site.view.commits = lambda replica, now: False
    site.view.supervisor.grace_s = lambda *facts: 120.0
    site.wait_out_silence()
    assert len(site.started) == 8, "and while it may return with the only copy of the state"
    site.view.supervisor.grace_s = lambda *facts: 1.0
    site.expect("aabb", "eedd")
    assert not site.view.supervisor.progress.open, "a lost host does not count against the job"
    assert site.ranks_on("c")
    site.unmute("c")
    turn_until(site.loop, lambda: not site.ranks_on("c"))


@pytest.mark.real_time
def test_without_a_spare_a_silent_node_is_given_up_only_for_a_preempted_holder(tmp_path, monkeypatch):
    with running(Site, tmp_path, monkeypatch, "abcd") as site:
        turn_until(site.loop, lambda: site.pool._fleet.nodes["c"].report.pids)
        for rank in (*site.ranks_on("a"), *site.ranks_on("b")):
            rank.terminate = lambda: None  # it outlives SIGTERM, like a rank that saves
        partner = site.ranks_on("d")[0]
        site.mute("c")
        site.nodes["a"].give_notice()
        site.view.contributes = lambda replica: replica == 1
        site.wait_out_silence()
        assert partner.poll() is None, "the preempted replica has nothing to save"
        site.view.contributes = lambda replica: True
        turn_until(site.loop, lambda: partner.poll() is not None, 30)
        assert len(site.ranks_on("a")) == 2


@pytest.mark.real_time
def test_a_node_that_is_given_up_as_soon_as_it_is_silent_counts_as_a_lost_host(site, capsys):
    turn_until(site.loop, lambda: site.pool._fleet.nodes["c"].report.pids)
    site.wait_out_silence()  # the spare has now been heard for long enough
    site.view.supervisor.grace_s = lambda *facts: 0.0
    part = site.pool._fleet.busy["c"]
    site.mute("c")
    turn_until(site.loop, lambda: part.is_given_up, 30)
    assert part.loss is not None and part.loss.code == "lost_host"
    assert "do not end" not in capsys.readouterr().err


@pytest.mark.real_time
def test_a_new_node_may_be_silent_until_it_has_started_ranks(site, monkeypatch):
    monkeypatch.setattr(_liveness, "NEW_TICKS", 10**6)
    site.mute("e")
    site.wait_out_silence()
    assert site.pool.spares()[0] == ["e"]


@pytest.mark.real_time
def test_a_dead_node_ends_its_replica_even_without_a_spare(site):
    for name in "ea":
        site.nodes[name]._dial = lambda: None
        site.nodes[name]._connection.lose("it has died")
    turn_until(site.loop, lambda: site.view.supervisor[0].lacks_hosts_since, 30)
    assert not site.ranks_on("b") and site.launcher.life(1) == 0


def test_a_dead_node_is_blamed_and_not_the_rank_that_noticed_it(site, monkeypatch, capsys):
    monkeypatch.setattr(_liveness, "SILENT_TICKS", 10**6)
    site.nodes["a"]._dial = lambda: None
    site.nodes["a"]._connection.lose("it has died")
    turn_until(site.loop, lambda: "a" not in site.pool._fleet.nodes, 30)
    site.ranks_on("b")[0].terminate()
    site.expect("eebb", "ccdd")
    assert "node a does not answer" in site.launcher.reason(0) + site.launcher.reason(1)
    assert "attributed to host b" not in capsys.readouterr().err


@pytest.mark.real_time
def test_a_node_whose_rank_cannot_be_killed_is_replaced_in_its_replica(site):
    stuck = site.ranks_on("b")[0]
    stuck.kill = lambda: None
    site.ranks_on("a")[0].kill()
    site.expect("aaee", "ccdd")
    del stuck.kill


@pytest.mark.parametrize("head_start_ticks", [0, 2])
@pytest.mark.real_time
def test_a_launcher_that_is_cut_off_from_all_nodes_restarts_nothing(site, head_start_ticks):
    site.mute("abcde")
    site.wait_out_silence()
    site.unmute("e")  # the spare, which may be the first to be heard again
    goal = site.pool._fleet.tick + head_start_ticks
    turn_until(site.loop, lambda: site.pool._fleet.tick >= goal, 30)
    site.unmute("abcd")
    site.wait_out_silence()
    assert [process.poll() for _, _, process in site.started] == [None] * 8


def test_a_restarted_launcher_adopts_the_ranks_and_sees_them_fail(site):
    site.pool.close()
    site.launcher.close()
    site.start_launcher(site.pool.endpoint, adopts=True)
    site.wait_out_silence()
    assert [process.poll() for _, _, process in site.started] == [None] * 8
    site.ranks_on("a")[0].kill()
    site.expect("eebb", "ccdd")


def test_a_restarted_launcher_knows_which_adopted_replica_has_lost_its_lease_before(site):
    """The store's first view lists the leases that it has, and says nothing of those that have ended."""
    site.pool.close()
    site.launcher.close()
    site.start_launcher(site.pool.endpoint, adopts=True)
    site.wait_out_silence()
    new = site.launcher
    lives = tuple((1, f"{number}/{new.life(number)}/") for number in (0, 1))
    new._watched(HeadChanged(replace(FIRST, incarnations=lives)))
    new._watched(LeaseChanged(MemberId(0, 1), live=True))
    new._look()
    assert [site.view.supervisor[number].life.has_lost_lease for number in (0, 1)] == [False, True]


def test_the_record_of_a_failed_rank_reaches_the_launcher_through_its_node(site, monkeypatch):
    records = []
    site.view.supervisor.progress.ended = lambda member, record: records.append(record)
    _, environment, process = site.started[-1]
    monkeypatch.setenv("FTHSDP_FAILURE_FILE", environment["FTHSDP_FAILURE_FILE"])
    write_failure(record := FailureRecord(7, "KeyError", "KeyError: 'label'", (3, 40)))
    process.kill()
    turn_until(site.loop, lambda: records, 30)
    assert records == [record] and not list(site.folder.glob("errors/**/*.json"))


def test_a_node_with_another_token_is_refused(site):
    with pytest.raises(ConfigError, match="it refuses the token"):
        site.join("x", "the token of another job")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("launch", "no script is given"),
        ("launch --replicas 0 -- x.py", "0 is not in the range"),
        ("launch --replicas 3:2 -- x.py", "write MIN:MAX"),
        ("launch --replicas 2: -- x.py", "is not a valid integer"),
        ("launch --ranks 3 --ranks-per-node 2", "--ranks 3 must be a multiple of --ranks-per-node 2"),
        ("launch --ranks-per-node 1 -- x.py", "give it to fthsdp node"),
        ("launch --ranks-per-node 1", "needs the --interface"),
        ("launch --ranks-per-node 1 --interface lo", "FTHSDP_TOKEN is not set"),
        ("node head -- x.py", "'head' is no HOST:PORT"),
        ("node 127.0.0.1:1 -- x.py", "FTHSDP_TOKEN is not set"),
    ],
)
def test_bad_input_gives_a_one_line_error(arguments, message):
    result = CliRunner().invoke(main, arguments.split(), env={"FTHSDP_TOKEN": None})
    assert result.exit_code == 2 and message in result.stderr and result.stderr.count("\n") == 1


@pytest.mark.parametrize("status", [75, -15, -9])
@pytest.mark.parametrize("line", ["UserWarning: old", "OSError: retried", "rank 0 of replica 0 ends: why"])
def test_the_reason_for_a_restart_after_a_drain_quotes_no_earlier_warning(status, line):
    report = LifeReport(
        {0: RankReport(0, "a", "a", pid=7, exit=RankExit(0, status, line))}, is_reclaimed=True
    )
    assert (line in diagnose(report, view_of([0], 1), 0).reason) == line.startswith("rank")
