"""The run with light ranks on several nodes: its ranks, its faults, its verdicts, and its fixture."""

import json
import shlex
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from msgspec.json import encode
from msgspec.structs import replace

from conformance.scale import ScaleConformance
from conformance.scale.dry_run import DryRun, Outcome
from emulator.dry_run._start_phase import FILES, Phase
from emulator.dry_run._story import Injected
from emulator.dry_run.faults import (
    GPU_KINDS,
    check_faults,
    missed_occasions,
    read_faults,
    struck_file,
    victims,
)
from emulator.dry_run.first_use import compiling_ahead
from emulator.dry_run.placeholder_ranks import _process_count
from emulator.dry_run.progress import Progress, ProgressWatch, write_commit, write_progress
from emulator.dry_run.settings import MAX_PROCESSES, DryRunSettings, faults_and_ranks, script_ranks, unfolded
from emulator.gpu.build import build_backend
from faultinject import POINTS, JobShape, Schedule, dump, kind_of
from faultinject import vocabulary as v
from faultinject.run_faults import (
    DONOR_POINTS,
    DRAWN_KINDS,
    FETCH_POINTS,
    RESTORE_POINTS,
    SAVE_POINTS,
    START_POINTS,
)
from faultinject.strategies import run_schedules
from faultinject.vocabulary.job import JobKilled, NodeLost
from fthsdp.cli import main
from fthsdp.commands.check import check as check_run
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.head import Commit
from ftruntime.protocol.ids import MemberId

EXAMPLE = Path(__file__).parents[3] / "examples/at_scale.py"
STATE = Path(__file__).with_name("state_program.py")
HONEST = Path(__file__).with_name("honest_program.py")
SHAPE = JobShape(replicas=2, ranks_per_replica=48)
SMALL = JobShape(replicas=2, ranks_per_replica=1)
CRASH = v.Crash(rank=(1, 0), step=1, point="compute.bucket")


@pytest.mark.parametrize(("nodes", "needed"), [(2, ()), (4, ()), (8, (13, 14, 47)), (96, ())])
def test_each_rank_runs_once_and_each_node_has_the_script_equally_often(nodes, needed, tmp_path):
    real = script_ranks(SHAPE, nodes, 3, needed)
    size, count = 96 // nodes, 2 * len(real) // nodes
    assert {0, *needed} <= set(real) and len(real) > 1
    assert [position // size for position in real] == [index // count for index in range(len(real))]
    dry_run = DryRunSettings((), "h100", None, 1, None, 2, 48, real, (), tmp_path, nodes=nodes)
    light = [(parent, child) for parent in real for child in dry_run.placeholder_ranks(parent, 4)]
    assert sorted([*real, *(child for _, child in light)]) == list(range(48))
    assert all(parent // size == child // size for parent, child in light)


def test_the_seed_chooses_the_ranks_with_the_script():
    assert len({script_ranks(SHAPE, 4, seed) for seed in range(20)}) > 10


@pytest.mark.slow
def test_the_strategy_draws_every_kind_and_nothing_that_a_run_refuses(tmp_path):
    seen, points = set(), set()

    @settings(max_examples=400, derandomize=True, deadline=None)
    @given(run_schedules(SHAPE))
    def draw(schedule):
        dump(schedule, tmp_path / "faults.json")
        check_faults(read_faults(tmp_path / "faults.json", SHAPE), has_nodes=True)
        for fault in schedule.faults:
            assert POINTS[fault.point].where == "rank" or set(victims(fault, SHAPE).values()) == {0}
            seen.add(kind_of(fault))
            points.add(fault.point)

    draw()
    assert seen == set(DRAWN_KINDS)
    assert all(
        map(points.intersection, (START_POINTS, SAVE_POINTS, FETCH_POINTS, DONOR_POINTS, RESTORE_POINTS))
    )


@pytest.mark.parametrize("asking", [(0,), (1,), (0, 1)])
def test_a_pipeline_runs_the_script_once_in_each_stage(asking, tmp_path):
    shape = JobShape(replicas=12, ranks_per_replica=1024)
    faults, real = faults_and_ranks(shape, 24, None, 20, 0, (), True)
    old = DryRunSettings((), "h100", None, 1, None, 12, 1024, real, faults, tmp_path, nodes=24, drawn=20)
    new = unfolded(old, [range(real[at] % 64, 1024, 64) for at in asking])
    assert new.real_ranks == tuple(range(0, 1024, 64)) and new.processes <= MAX_PROCESSES
    assert list(map(kind_of, new.faults)) == list(map(kind_of, faults))
    assert {fault.rank[1] % 64 for fault in new.faults if kind_of(fault) in GPU_KINDS} == {0}
    assert 7 in unfolded(new, [[7]]).real_ranks


def test_only_another_fault_excuses_one_that_never_met_its_recovery(tmp_path):
    faults = CRASH, replace(CRASH, point="fetch.ask"), replace(CRASH, step=99)
    assert missed_occasions(tmp_path, faults) == []
    (tmp_path / "lives").mkdir()
    struck_file(tmp_path, 0, "anywhere").touch()
    assert missed_occasions(tmp_path, faults) == [1]


def test_a_terminal_keeps_one_line_for_each_fault_and_recovery(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    (tmp_path / "lives").mkdir()
    watch = ProgressWatch(
        DryRunSettings((), "h100", None, 1, None, 2, 1, (0,), (CRASH,), tmp_path), False, True
    )
    struck_file(tmp_path, 0, "anywhere").write_bytes(encode(Injected(0, "compute.bucket", 1)))
    # Replica 1 begins step 1 in its second life, and fails again before the commit.
    for step, (life, commits) in enumerate([(1, True), (2, False), (3, True), (3, True)]):
        write_progress(tmp_path, Progress(step, 4, {0: 1, 1: life}))
        watch.look()
        members = (MemberId(0, 1), MemberId(1, life))[: 1 + commits]
        for _ in members:
            write_commit(tmp_path, Commit(step + 1, "", step + 1, members))
    shown = [line.rpartition(" s  ")[2] for line in capsys.readouterr().err.split("\n")]
    assert shown == [
        "step 1  fault: rank 0 of replica 1 crashes in the backward pass",
        "step 2  recovery: replica 1 has caught up and trains again",
        "[#######---] 3/4 steps done, 2/2 replicas up, 1/1 faults injected",
    ]


def test_a_stream_is_checked_by_the_content_of_its_batches():
    from emulator.dry_run._extra_loaders import ExtraLoaders, StreamCheck
    from ftruntime.driver.worker import Fed
    from ftruntime.train.feeds import Batch
    from ftruntime.train.feeds.iterated import IteratedFeed
    from ftruntime.train.feeds.shards import Sharded

    feed = IteratedFeed(Sharded(lambda shard, shards: ([n] for n in range(shard, 99, shards)), 1))
    feed.configure(JobConfig(replicas=2, ranks_per_replica=1, samples_per_step=2), 1)
    found = []
    check = StreamCheck(ExtraLoaders(feed), 1, found.append, pytest.fail)
    asked = Fed(0, [(1, 4, 1), (1, 5, 1)], is_stream=True)
    assert check(asked, [Batch([9], 1), Batch([11], 1)]) == asked and not found
    assert check(asked, [Batch([9], 1), Batch([9], 1)]) == Fed(0, asked.runs[:1], is_stream=True)
    assert "batch 5 of shard 1" in found[0]


@pytest.mark.parametrize(
    ("make", "refusal", "line"),
    [
        (lambda shard: [[shard]], "", "320 of 320 shards was read"),
        (lambda shard: [[min(shard, 99)]], "", "shards 99 and 100 begin alike"),
        (lambda shard: [[shard % 300]], "shard 300", "stops at an error"),
        (lambda shard: [[1 / (shard - 200)]], "shard 200", "stops at an error"),
    ],
)
def test_every_shard_is_opened_by_one_of_the_ranks_with_the_script(make, refusal, line):
    from emulator.dry_run._extra_loaders import ExtraLoaders, survey
    from emulator.dry_run.summary import shard_lines
    from ftruntime.train.feeds.iterated import IteratedFeed
    from ftruntime.train.feeds.shards import Sharded

    feed = IteratedFeed(Sharded(lambda shard, shards: make(shard), 1))
    feed.configure(JobConfig(replicas=2, ranks_per_replica=160, samples_per_step=160), 160)
    found = []
    assert line in next(
        shard_lines([survey(ExtraLoaders(feed), index, 4, found.append) for index in range(4)])
    )
    assert refusal in "".join(found) and len(found) == bool(refusal)


def slow_loaders(monkeypatch, built, build_s=1.0):
    """Return the loaders of 320 shards, each of which takes ``build_s`` on a clock of its own."""
    from emulator.dry_run import _extra_loaders
    from ftruntime.train.feeds.iterated import IteratedFeed
    from ftruntime.train.feeds.shards import Sharded

    feed = IteratedFeed(Sharded(lambda shard, shards: built.append(shard) or [[shard], [-shard]], 1))
    feed.configure(JobConfig(replicas=320, ranks_per_replica=1, samples_per_step=1), 1)
    built.clear()
    monkeypatch.setattr(_extra_loaders, "time", SimpleNamespace(monotonic=lambda: build_s * len(built)))
    return _extra_loaders.ExtraLoaders(feed)


def test_all_extra_loaders_of_a_rank_share_one_limit_of_time(monkeypatch):
    from emulator.dry_run._extra_loaders import StreamCheck, common_firsts, survey
    from ftruntime.driver.worker import Fed
    from ftruntime.train.feeds import Batch

    built, found, left_out = [], [], []
    loaders = slow_loaders(monkeypatch, built)
    firsts, is_whole = common_firsts(loaders, 5)
    assert (sorted(firsts), is_whole) == ([13, 14, 15], False)
    assert 319 in survey(loaders, 3, 4, found.append).firsts and len(built) == 11
    check = StreamCheck(loaders, 1, found.append, lambda: left_out.append(True))
    asked = Fed(0, [(shard, 0, 1) for shard in range(40)], is_stream=True)
    assert check(asked, [Batch([shard], 1) for shard in range(40)]) == asked
    assert (len(built), len(left_out), found) == (31, 20, [])
    check(Fed(0, [(19, 1, 1)], is_stream=True), [Batch([7], 1)])
    assert "batch 1 of shard 19" in found[0], "an open reader goes on comparing"


def test_a_loader_that_is_slower_than_the_limit_is_still_tried_at_the_last_shard(monkeypatch):
    from emulator.dry_run._extra_loaders import StreamCheck, common_firsts, survey

    built = []
    loaders = slow_loaders(monkeypatch, built, build_s=100)
    StreamCheck(loaders, 1, print, print).read(0, 0)
    common_firsts(loaders, 5)
    survey(loaders, 3, 4, print)
    assert built == [0, 319]


def test_the_progress_names_the_phase_that_holds_a_start_up(tmp_path):
    (tmp_path / "lives").mkdir()
    watch = ProgressWatch(DryRunSettings(("a.py",), "h100", None, 1, None, 2, 1, (0,), (), tmp_path), False)
    files = [tmp_path / f"{FILES}{replica}-0" for replica in range(2)]
    files[0].write_text(Phase.TRAINER.name)
    assert watch._state() == "2 ranks are starting: imports"
    files[1].write_text(Phase.DATA.name)
    assert watch._state() == "2 ranks are starting: the data loaders"
    write_progress(tmp_path, Progress(3, 8, {1: 1}))
    files[0].write_text(Phase.WARM_UP.name)
    watch.look()
    assert watch._state() == "3/8 steps done, 1/2 replicas up (starting: the warm-up pass)"
    files[0].write_text(Phase.STARTED.name)
    assert watch._state() == "3/8 steps done, 1/2 replicas up"


@pytest.mark.parametrize(("ranks", "processes"), [(16, 32), (17, 4), (24, 4), (128, 4), (256, 4)])
def test_beyond_a_few_dozen_ranks_only_a_few_run_the_script(ranks, processes):
    from fthsdp.commands.run import _dry_run, run

    words = f"--mock-gpu h100:8 --replicas 2 --ranks {ranks} -- {EXAMPLE}".split()
    with _dry_run(run.make_context("run", words).params, keep=False) as dry_run:
        assert dry_run.processes == processes


def test_memory_is_checked_for_a_job_without_light_ranks(monkeypatch):
    monkeypatch.setattr("emulator.dry_run.hosts.RANK_MIB", 1e9)
    answer = CliRunner().invoke(main, ["run", "--mock-gpu", "h100:8", "--", str(EXAMPLE)])
    assert answer.exit_code == 2 and "GiB are free" in answer.output


@pytest.mark.slow
def test_ranks_with_the_script_that_write_a_file_in_each_step_fail_the_run(dry_run, tmp_path):
    writes = "    open(f'{job.me.journals}/step-{step.number}-{job.me.position}', 'w').close()\n"
    (tmp_path / "train.py").write_text(EXAMPLE.read_text() + writes)
    with pytest.raises(AssertionError, match="a step takes 1 files opened by ranks other than leaders"):
        dry_run([tmp_path / "train.py", "--steps=4"], replicas=1, ranks=40, nodes=1)


def test_the_fixture_passes_the_commands_options_on(tmp_path):
    class Parses(DryRun):
        def _run(self, schedule, words):
            return Outcome(main.get_command(None, "run").make_context("run", list(words)).params, "")

    options = {"replicas": 3, "ranks": 64, "fold": True, "unfold": (8, 9), "compute_mib": 4, "order_seed": 0}
    assert (options | {"nodes": None}).items() <= Parses(tmp_path)("train.py", **options).items()


def test_a_failure_is_reduced_to_the_faults_that_it_needs(tmp_path):
    class FailsWithoutNode(DryRun):
        def _run(self, schedule, words):
            kinds = " ".join(map(kind_of, schedule.faults))
            return Outcome({}, f"stalled\n{kinds}" if "node_lost" in kinds else "another failure")

    faults = CRASH, NodeLost(rank=(0, 9), at=1.0), JobKilled(at=2.0)
    with pytest.raises(AssertionError, match=r"^stalled\nnode_lost$"):
        FailsWithoutNode(tmp_path)("train.py", Schedule(job=SHAPE, faults=faults))


def test_every_changed_setting_is_a_substitute():
    from emulator.dry_run.execution import changed_settings

    used = replace(JobConfig(), prove=False, ftar=Ftar(slots=2))
    assert list(changed_settings(JobConfig(), used)) == [("ftar.slots", "8", "2"), ("prove", "None", "False")]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ("--nodes 2", "give --replicas too"),
        ("--replicas 2 --nodes 3", "a multiple of 2 that divides 16"),
        ("--replicas 2 --nodes 2 --fold", "leave one of them out"),
        ("--replicas 2 --faults lost.json", "give --nodes"),
        ("--replicas 100 --ranks 100000 --nodes 100", "GiB are free"),
    ],
)
def test_bad_input_gives_one_line(options, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    dump(Schedule(faults=(NodeLost(rank=(0, 0), at=1.0),)), "lost.json")
    answer = CliRunner().invoke(main, ["run", "--mock-gpu", "h100:8", *options.split(), "--", str(EXAMPLE)])
    assert answer.exit_code == 2 and line in answer.output


@pytest.mark.slow
def test_without_a_compiler_a_killed_job_restores_and_a_late_loss_adds_steps(dry_run, monkeypatch, tmp_path):
    monkeypatch.setenv("FTHSDP_CACHE", str(tmp_path))
    monkeypatch.setenv("CXX", "no-compiler")
    faults = JobKilled(step=5, point="store.commit"), NodeLost(rank=(1, 40), step=7, point="apply.begin")
    summary = dry_run([EXAMPLE], Schedule(job=SHAPE, faults=faults))
    assert summary["ranks"] == {"script": 4, "driver": 92, "nothing": 0}
    assert summary["load"]["figures"]["start"]["store_connections"]["count"] == 96
    assert not {"convergence", "equality", "exactly_once"} & set(summary["check"]["not_exercised"])
    assert {"GPUs", "the last step"} <= {each["part"] for each in summary["substituted"]}


@pytest.mark.slow
@pytest.mark.real_time
def test_a_replica_that_never_returns_ends_in_a_verdict_with_its_replay(dry_run, tmp_path):
    hangs = "import os, time\ntime.sleep(1e4 * int(os.environ['FTHSDP_LIFE']))\nmesh ="
    text = EXAMPLE.read_text().replace("mesh =", hangs)
    (tmp_path / "train.py").write_text(
        text.replace("config={", "config={'timeouts': {'round': 8, 'chunk': 2}, ")
    )
    with pytest.raises(AssertionError, match=r"STALLED: .*replica 1 has not started again") as failure:
        dry_run([tmp_path / "train.py"], Schedule(job=SMALL, faults=(CRASH,)))
    replay = shlex.split(str(failure.value).rpartition("replay: ")[2])
    assert json.loads(Path(replay[3]).read_text())["faults"][0]["rank"] == [1, 0]


@pytest.mark.slow
def test_replicas_with_light_ranks_share_their_initial_state_at_once(dry_run):
    dry_run([EXAMPLE], Schedule(job=SHAPE))
    log = max(dry_run._folder.glob("*/job/output.log"), key=lambda file: file.stat().st_mtime)
    assert list(log.parent.glob("checkpoints/*/initial"))
    warnings = [line for line in log.read_text().splitlines() if "WARNING" in line]
    of_busy_machine = "no step", "waits for nodes", "cannot join yet, not started"
    assert not [line for line in warnings if not any(words in line for words in of_busy_machine)]


@pytest.mark.slow
def test_replicas_with_light_ranks_save_before_an_exception_ends_them_all(dry_run):
    fault = v.AllReplicasRaise(step=3, point="compute.launch")
    summary = dry_run([EXAMPLE], Schedule(job=SHAPE, faults=(fault,)))
    assert (summary["exit_status"], summary["problems"]) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "verdict"),
    [("muon plain", "held"), ("offload bfloat16", "held"), ("nesterov losses queue", "not exercised")],
)
def test_large_tensors_are_fetched_and_restored_or_named_as_unexamined(words, verdict, dry_run):
    faults = CRASH, v.AllReplicasCrash(step=5, point="compute.launch")
    check = dry_run([STATE, *words.split()], Schedule(job=SMALL, faults=faults), fold=True)["check"]
    assert check["guarantees"]["catch-up convergence"]["verdict"] == verdict
    summary = max(dry_run._folder.glob("*/job/rehearsal.json"), key=lambda file: file.stat().st_mtime)
    later = CliRunner().invoke(check_run, ["--json", str(summary.parent)])
    assert json.loads(later.stdout)["guarantees"] == check["guarantees"]
    assert "positions in a stream" in check["guarantees"]["exactly-once data"]["checked_on"]


@pytest.mark.slow
def test_a_large_tensor_that_is_loaded_wrongly_fails_the_run(dry_run):
    with pytest.raises(AssertionError, match=r"differ in on_gpu\.value"):
        dry_run([STATE, "rounds"], Schedule(job=SMALL, faults=(CRASH,)), fold=True)


@pytest.mark.slow
def test_a_preempted_job_saves_and_is_submitted_again(dry_run):
    summary = dry_run([EXAMPLE], Schedule(job=SMALL, faults=(v.Notice(step=4, point="compute.launch"),)))
    assert summary["check"]["guarantees"]["catch-up convergence"]["checked_on"].startswith("2 recoveries")


@pytest.mark.slow
@pytest.mark.parametrize("point", ["leader.voted", "apply.begin"])
def test_the_lines_of_recovery_are_those_that_the_verdict_counts(dry_run, point):
    again = v.Crash(rank=(1, 0), step=3, point=point)  # around the first commit after its return
    verdicts = dry_run([EXAMPLE], Schedule(job=SMALL, faults=(CRASH, again)))["check"]["guarantees"]
    output = max(dry_run._folder.glob("*/output.txt"), key=lambda file: file.stat().st_mtime).read_text()
    assert verdicts["catch-up convergence"]["checked_on"].startswith(f"{output.count('recovery: ')} recover")
    assert "All 2 ranks ran your script.\n" in output


@pytest.mark.slow
class TestTheExample(ScaleConformance):
    shape = SHAPE
    examples = 2

    @pytest.fixture
    def script(self):
        return [EXAMPLE]


@pytest.mark.slow
def test_a_script_that_cannot_start_is_not_tried_with_fewer_faults(tmp_path):
    (tmp_path / "train.py").write_text("import fthsdp\nopen('missing/train.log', 'a')")
    with pytest.raises(AssertionError, match=r"train\.log"):
        DryRun(tmp_path)([tmp_path / "train.py"], Schedule(job=SMALL, faults=(CRASH,)))
    assert len(list(tmp_path.glob("run-*"))) == 1


@pytest.mark.parametrize(
    ("ranks", "cores", "processes"), [(511, 1, 1), (511, 4, 4), (511, 64, 7), (47, 64, 1), (2047, 1, 4)]
)
def test_light_ranks_spread_over_the_cores_of_their_node(ranks, cores, processes):
    config = JobConfig(replicas=2, ranks_per_replica=2 * ranks)
    assert _process_count(config, range(ranks, 2 * ranks), cores) == processes


@pytest.mark.parametrize(("compiler", "is_said"), [("false", True), ("no-compiler", False)])
def test_compiling_is_announced_only_if_a_compiler_has_work(compiler, is_said, tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("FTHSDP_CACHE", str(tmp_path))
    monkeypatch.setenv("CXX", compiler)
    with compiling_ahead(has_replicas=False):
        assert ("Compiling" in capfd.readouterr().err) == is_said
    monkeypatch.setenv("CXX", "sh -c 'for last; do :; done; touch $last' sh")
    build_backend()
    with compiling_ahead(has_replicas=False):
        assert "Compiling" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("words", ["stream bfloat16", "constant skips"])
def test_the_check_of_the_gradients_spares_a_sound_job_with_a_catch_up_and_a_rollback(words, dry_run):
    faults = CRASH, v.AllReplicasCrash(step=5, point="compute.launch")
    schedule = Schedule(job=JobShape(replicas=3, ranks_per_replica=8), faults=faults)
    check = dry_run([HONEST, *words.split()], schedule, nodes=3)["check"]
    assert {found["verdict"] for found in check["guarantees"].values()} == {"held"}
    output = max(dry_run._folder.glob("*/output.txt"), key=lambda file: file.stat().st_mtime).read_text()
    assert "recomputed the weights from the samples, and they match" in output
    assert "covered the right number of samples" in output
    log = max(dry_run._folder.glob("*/job/output.log"), key=lambda file: file.stat().st_mtime).read_text()
    assert ("not finite" in log) == ("skips" in words)
