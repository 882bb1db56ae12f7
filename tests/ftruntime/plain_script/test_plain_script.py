"""A script that was written for torchrun runs unchanged under the launcher, as a job of one replica."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import click
import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from emulator.virtual.workers.ports import free_port
from fthsdp.commands.status import frame, shown
from ftruntime.health import step_count
from ftruntime.health.step_count import StepCount, stop_watching
from ftruntime.launch.command import launch
from ftruntime.launch.ranks.traffic import moved_bytes
from ftruntime.launch.rules.join_deadline import JoinDeadlines
from ftruntime.launch.run_status import RunStatus
from ftruntime.observe.status_text import alerts
from ftruntime.stores.claim import Claim
from ftruntime.train.membership.environment import life_of, under_torchrun
from tests.ftruntime.driver.launched import Launched
from tests.processes import FTHSDP, ROOT, free_port_pair

SCRIPT = str(Path(__file__).with_name("plain_rank.py"))


def parsed(line):
    return launch.make_context("launch", line.split()).params


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--standalone --nproc_per_node=8 a.py --folder x", (1, 8, 0, "a.py --folder x")),
        ("--nnodes 1:1 --nproc-per-node 2 --replicas 3 -m a.b -m", (3, 2, 0, "-m a.b -m")),
        ("--rdzv_backend c10d --rdzv_endpoint=localhost:0 --tee 3 --history -- a.py", (1, 1, 0, "a.py")),
        ("--nnodes 4 --nproc-per-node 8 --interface lo", (1, 32, 8, "")),
        ("--max_restarts 3 --ranks 4 a.py", (1, 4, 0, "a.py")),
        ("a.py --ranks 4", (1, 4, 0, "a.py")),
        ("--ranks 4 -- -m a --nnodes 3", (1, 4, 0, "-m a --nnodes 3")),
    ],
)
def test_torchruns_options_give_the_layout_and_the_program(line, expected):
    found = parsed(line)
    assert (
        found["replicas"],
        found["ranks"],
        found["ranks_per_node"],
        " ".join(found["command"]),
    ) == expected


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("--nnodes 1:4 a.py", "1:4"),
        ("--no_python a.sh", "--no-python"),
        ("--nproc-per-node 0 a.py", "--nproc-per-node 0"),
        ("--nproc-per-node many a.py", "many"),
        ("--nproc-per-node 2 --ranks 2 a.py", "--ranks"),
        ("--nnodes 2 a.py", "--master-addr"),
        ("--standalone --nprocs 2 a.py", "--nprocs"),
        ("--standalone --nnodes", "--nnodes"),
        ("--virtual-local-rank a.py", "--virtual-local-rank"),
        ("--rdzv 1 a.py", "--rdzv"),
        ("--tee 7 a.py", "--tee"),
        ("--logs-specs mine a.py", "mine"),
        ("--signals-to-handle SIGKILL a.py", "SIGKILL"),
        ("--rdzv-conf join_timeout=soon a.py", "soon"),
        ("--master-port 29500 --node-rank 1 a.py", "--node-rank 1"),
        ("--master-port many a.py", "many"),
    ],
)
def test_an_option_that_cannot_be_followed_is_named(line, named):
    with pytest.raises(click.UsageError) as raised:
        parsed(line)
    assert named in raised.value.format_message()


def test_a_line_that_begins_with_its_script_is_torchruns(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import os\nos.environ['A'] = '1'\nimport loop")
    for source in "import torch", "from fthsdp import Trainer":
        (tmp_path / "loop.py").write_text(source)
        found = parsed(f"{script} --steps 8000")
        assert (found["replicas"], len(found["command"])) == (1, 3)
    with pytest.raises(click.UsageError, match="--folder follows the script"):
        parsed(f"{script} --folder x")


def test_the_launchers_own_options_need_no_torch(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.distributed.run", None)
    monkeypatch.setenv("PET_NNODES", "4")
    assert parsed("--replicas 3 --max-restarts 2 -- a.py")["ranks"] == 1


@pytest.mark.parametrize(
    ("pods", "options", "expected"),
    [
        ("4", "--replicas 2", (2, 16, 8)),
        ("4", "--replicas 1", (1, 32, 8)),
        ("4:4", "--replicas 2:4 --max-restarts 2", (4, 8, 8)),
        ("4", "--replicas 2 --ranks 16", (2, 16, 8)),
        ("4", "--replicas 2 --nproc-per-node 2", (2, 4, 2)),
        ("4", "--replicas 4 --nnodes 3", (4, 24, 8)),
        ("1", "--replicas 2", (2, 1, 0)),
        ("1:1", "--replicas 2 --ranks 4", (2, 4, 0)),
        ("3", "--replicas 2", "3 pods .* multiple of 2"),
        ("2", "--replicas 4", "2 pods .* multiple of 4"),
        ("4", "--replicas 2 --ranks 8", "--ranks 16, not 8"),
    ],
)
def test_replicas_share_the_pods_of_kubeflow(monkeypatch, pods, options, expected):
    for name, value in {
        "NNODES": pods,
        "NPROC_PER_NODE": "8",
        "MASTER_ADDR": "127.0.0.1",
        "NODE_RANK": "0",
    }.items():
        monkeypatch.setenv(f"PET_{name}", value)
    if isinstance(expected, str):
        with pytest.raises(click.UsageError, match=expected):
            parsed(f"{options} -- a.py")
    else:
        found = parsed(f"{options} -- a.py")
        assert (found["replicas"], found["ranks"], found["ranks_per_node"]) == expected


@pytest.mark.parametrize(
    ("option", "variable", "seconds"),
    [("", None, "30"), ("", "90", "90"), ("--shutdown-timeout=120", "90", "120")],
)
def test_the_shutdown_timeout_is_the_time_for_a_save(monkeypatch, option, variable, seconds):
    monkeypatch.setattr(os, "environ", {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": variable} if variable else {})
    monkeypatch.setattr(launch, "callback", lambda **options: os.environ["FTHSDP_NOTICE_SECONDS"])
    assert launch.main(f"--standalone {option} a.py".split(), standalone_mode=False) == seconds


def test_a_head_whose_name_is_loopback_at_itself_listens_where_others_reach_it(monkeypatch):
    line = "--nnodes 2 --node-rank 0 --master-addr head a.py"
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: [(0, 0, 0, "", ("127.0.1.1", 0))])
    addresses = {"lo": ["127.0.0.1"], "eth0": ["10.0.0.5", "fd00::5"]}
    monkeypatch.setattr("ftruntime.wire.interface._addresses", lambda: addresses)
    assert parsed(line)["interface"] == "10.0.0.5"
    addresses["ib0"] = ["10.1.0.5"]
    with pytest.raises(click.UsageError, match=r"head is 127.0.1.1 .* one of 10.0.0.5, 10.1.0.5"):
        parsed(line)


def test_a_trainer_does_not_take_the_launchers_variables_for_torchruns():
    variables = {"FTHSDP_LIFE": "3", "TORCHELASTIC_RESTART_COUNT": "2", "TORCHELASTIC_RUN_ID": "job"}
    launched = {**variables, step_count.VARIABLE: "slot"}
    assert [(life_of(one), under_torchrun(one)) for one in (variables, launched)] == [(5, True), (3, False)]


def test_the_limit_doubles_only_while_hangs_come_at_the_same_step():
    deadlines = JoinDeadlines(600.0)

    def idle_looks(step):
        deadlines.started(0)
        for signs in range(1, 1000):
            deadlines.see(0, StepCount(step, signs))
            assert not deadlines.look(0, computes=False)
        return next(looks for looks in range(1, 1000) if deadlines.look(0, computes=False))

    assert [idle_looks(step) for step in (5, 5, 5, 9, 12)] == [5, 10, 20, 40, 10]


def test_a_finished_job_still_allows_a_start_that_was_always_slow():
    deadlines = JoinDeadlines(600.0)

    def joins(idle_looks, is_over):
        deadlines.started(0)
        is_ended = any(deadlines.look(0, computes=False, is_over=is_over) for _ in range(idle_looks))
        deadlines.ended(0) if is_ended else deadlines.joined(0)
        return not is_ended

    assert [joins(8, is_over) for is_over in (False, False, True)] == [False, True, True]


@pytest.fixture
def counter(monkeypatch):
    monkeypatch.setenv(step_count.VARIABLE, step_count.new_slot(3))
    made = step_count.StepCounter()
    made.open()
    made.start()
    yield made
    stop_watching()
    assert step_count.read_slot(3).has_trainer


def test_steps_are_counted_on_from_a_restored_optimizer_and_not_while_its_state_is_made(counter):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    get_optimizer_state_dict(model, optimizer)
    assert optimizer.state and step_count.read_slot(3) == StepCount(is_watched=True)
    optimizer.state[model.weight]["step"].fill_(40)
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    optimizer.step()
    assert step_count.read_slot(3)._replace(began_at=0.0) == StepCount(42, 2, began=40, is_watched=True)


@pytest.mark.slow
def test_a_compiled_optimizer_shows_life_and_is_compiled_once(counter):
    weight = torch.ones(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer, graphs = torch.optim.SGD([weight]), []
    step = torch.compile(lambda: optimizer.step(), backend=lambda graph, _: graphs.append(graph) or graph)
    for _ in range(6):
        step()
        counter.look(evaluates=False)
    assert (len(graphs), step_count.read_slot(3).step) == (1, 6)


def test_the_bytes_that_a_process_sends_and_receives_are_counted():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as out,
    ):
        out.sendall(bytes(30_000))
        with server.accept()[0] as into:
            into.recv(30_000, socket.MSG_WAITALL)
            into.sendall(b"ok")
            out.recv(2)
            counters = moved_bytes([os.getpid()])[os.getpid()]
            names = [os.readlink(f"/proc/self/fd/{end.fileno()}") for end in (out, into)]
    assert [counters[name] // 10 for name in names] == [3000, 3000]


@pytest.mark.slow
def test_an_unasked_restart_trains_only_if_it_resumes_and_destroys_nothing(tmp_path):
    resuming = ("", "sgd", "weights-only", "sgd bfloat16", "safetensors", "dcp", "saves-first", "from-base")
    others = (
        *("adam", "sgd", "sgd unseeded", "peeks", "peeks sgd unseeded", "peeks saves-first", "clears", "rm"),
        *("saves-first", "saves-first renames", "saves-first safetensors", "saves-first dcp"),
        *("weights-only", "safetensors", "clears weights-only", "rm weights-only", "tidies"),
        *("from-base", "from-base weights-only", "from-base unsaved", "unsaved", "native"),
    )
    expected = dict.fromkeys([*(f"loads {more}" for more in resuming), "asked"], "trains")
    expected |= dict.fromkeys(["loads tidies", "loads tidies sgd", "loads saves-first sgd"], "trains")
    expected |= dict.fromkeys(others, "stops")
    command = [sys.executable, "-m", "tests.ftruntime.plain_script.restarted_scripts", *expected]
    found = subprocess.check_output(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)})
    assert json.loads(found) == expected


CLEARS = """
import os, shutil, sys
from pathlib import Path
from ftruntime.plain_script.resume_check import ResumeCheck
from ftruntime.health.step_count import Earlier, step_counter
ResumeCheck(Earlier(0.0, True, 0, 1, True), step_counter).start()
Path("cache").read_bytes()
shutil.rmtree("out")
os.mkdir("out")
"""


@pytest.mark.parametrize(
    ("end", "is_put_back"),
    [
        ("raise OSError", True),
        ("sys.exit(1)", True),
        ("Path('out/last').touch(); raise OSError", True),
        ("Path('out/last').touch()", False),
        ("os.kill(os.getpid(), 9)", False),
    ],
)
def test_a_restart_that_ends_before_its_first_step_loses_no_checkpoint(tmp_path, end, is_put_back):
    (tmp_path / "out").mkdir()
    files = {"cache": b"\0", "out/last": b"\x80weights", "out/latest": b"last"}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    done = subprocess.run([sys.executable, "-c", CLEARS + end], cwd=tmp_path, capture_output=True, text=True)
    if is_put_back:
        assert {name: (tmp_path / name).read_bytes() for name in files} == files
        assert not list(tmp_path.glob(".fthsdp-kept-*"))
    else:
        (kept,) = tmp_path.glob(".fthsdp-kept-*")
        (copy,) = kept.glob("*-last")
        assert str(kept) in done.stderr and copy.read_bytes() == files["out/last"]
        assert f"{copy.name}\t{tmp_path}/out/last" in (kept / "paths.txt").read_text()


def run(folder, what, *options, script=SCRIPT, **variables):
    command = [*FTHSDP, "launch", "--standalone", *options, script, what]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
    return subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=folder, env=environment)


@pytest.mark.slow
def test_many_separate_failures_do_not_end_the_job_and_the_status_shows_them(tmp_path):
    done = run(tmp_path, "fails often", "--nproc_per_node=2")
    assert done.returncode == 0 and "Trainer" not in done.stderr, done.stderr
    assert (tmp_path / "ended-1").read_text() == "81 7 True"
    found = RunStatus(str(tmp_path / "run"), "job").read()
    assert (found["status"], found["step"], len(found["failures"]), alerts(found)) == ("ended", 81, 7, [])
    assert "goodput" not in frame(found)["facts"] and "optimizer step 81" in shown(found).renderables[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "options", "reason"),
    [
        ("fails for ever", ["--tries=3"], "3 starts that did not get past step 20"),
        ("fails often", ["--max-restarts=2"], "--max-restarts 2"),
    ],
)
def test_a_crash_loop_and_max_restarts_end_the_job(tmp_path, what, options, reason):
    done = run(tmp_path, what, *options)
    assert done.returncode == 1 and reason in done.stderr.splitlines()[-1], done.stderr
    assert "restart 2: running" in done.stderr and "restart 3" not in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("what", "status"), [("loads at rank 0", 0), ("starts over", 1)])
def test_all_ranks_of_an_unasked_restart_follow_rank_0(tmp_path, what, status):
    done = run(tmp_path, what, "--nproc-per-node=2")
    assert done.returncode == status and "restart 2" not in done.stderr, done.stderr
    assert ("did not resume" in done.stderr.splitlines()[-1]) == bool(status)
    assert torch.load(tmp_path / "state.pt")[0] == 15


FAILS_AT_FIRST = """
import os, sys, torch
restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
torch.save(restart, "written.pt")
if not restart:
    raise ConnectionError
if sys.argv[1] == "steps":
    torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("what", "kept"), [("steps", []), ("may train by hand", [0])])
def test_a_first_start_that_fails_before_any_step_is_repeated_and_loses_no_checkpoint(tmp_path, what, kept):
    (tmp_path / "train.py").write_text(FAILS_AT_FIRST)
    done = run(tmp_path, what, script="train.py")
    assert done.returncode == 0 and torch.load(tmp_path / "written.pt") == 1, done.stderr
    assert list(map(torch.load, tmp_path.glob(".fthsdp-kept-*/*.pt"))) == kept


HAS_A_TYPO = """
import os, sys, hydra, torch
restart, what = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), sys.argv.pop()

def main(cfg=None):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters())
    if what != "anew" and restart:
        model.load_state_dict(torch.load("last.pt")[0])
        optimizer.load_state_dict(torch.load("last.pt")[1])
    for _ in range(5 + restart):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    open(f"trained-{restart}", "x")
    if what == "passes" or not restart:
        torch.save((model.state_dict(), optimizer.state_dict()), "last.pt")
    if what != "passes":
        print({}[f"acuracy of start {restart}"])
    if restart < 2:
        os.kill(os.getpid(), 9)
    if restart == 2:
        raise OSError
    if restart == 3:
        raise OSError

hydra.main(version_base=None)(main)() if what == "Hydra" else main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "preload", "status", "trainings"),
    [("bare", "off", 1, 2), ("Hydra", "", 1, 2), ("anew", "", 1, 1), ("passes", "", 0, 5)],
)
def test_only_a_repeated_exception_ends_the_job_after_two_trainings(
    tmp_path, what, preload, status, trainings
):
    (tmp_path / "train.py").write_text(HAS_A_TYPO)
    done = run(tmp_path, what, script="train.py", FTHSDP_PRELOAD=preload)
    assert (done.returncode, len(list(tmp_path.glob("trained-*")))) == (status, trainings), done.stderr
    last = done.stderr.splitlines()[-1]
    assert not status or ("KeyError" in last and "--max-restarts" in last), done.stderr


@pytest.mark.parametrize(
    ("error", "step", "is_noted"),
    [
        (KeyError("acuracy"), 1, True),
        (KeyError("acuracy"), 0, False),
        (KeyboardInterrupt(), 1, False),
        (SystemExit(75), 1, False),
        (RuntimeError("[third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed"), 1, False),
        (torch.distributed.DistBackendError("remote process exited"), 1, False),
    ],
)
def test_only_the_scripts_own_exception_after_a_step_is_noted(error, step, is_noted):
    counter = step_count.StepCounter()
    counter.note(step=step)
    counter.note_error(error)
    assert bool(counter.count.error) == is_noted


TRAINS_BY_HAND = """
import os, torch
from pathlib import Path
step, weight = 0, torch.zeros(1)
if os.path.exists("step.txt"):
    step, weight = int(Path("step.txt").read_text()), torch.load("weight.pt")
torch.save(weight + 1, "weight.pt")
Path("step.txt").write_text(str(step + 1))
if step < 2:
    raise ConnectionError
"""


@pytest.mark.slow
def test_a_failed_restart_without_an_optimizer_keeps_its_newer_checkpoint(tmp_path):
    (tmp_path / "train.py").write_text(TRAINS_BY_HAND)
    done = run(tmp_path, "", script="train.py")
    assert done.returncode == 0 and torch.load(tmp_path / "weight.pt") == 3, done.stderr


@pytest.mark.real_time
def test_a_long_evaluation_and_a_slow_save_are_no_hang(tmp_path):
    done = run(tmp_path, "works slowly", FTHSDP_HANG_SECONDS="1")
    assert done.returncode == 0 and "restart 1" not in done.stderr, done.stderr


@pytest.mark.real_time
def test_a_script_that_updates_its_weights_by_hand_is_no_hang(tmp_path):
    (tmp_path / "by_hand.py").write_text(
        "import time, torch\n"
        "open('began', 'x')\n"
        "weight, end = torch.ones(64, 64, requires_grad=True), time.monotonic() + 16\n"
        "while time.monotonic() < end:\n"
        "    (torch.randn(2048, 64) @ weight).square().mean().backward()\n"
        "    weight.data -= 0.01 * weight.grad.sign()\n"
    )
    done = run(tmp_path, "", script="by_hand.py", FTHSDP_HANG_SECONDS="1")
    assert done.returncode == 0, done.stderr


@contextlib.contextmanager
def on_hosts(folder, what, hosts, **variables):
    """Run torchrun's command for two hosts at each of ``hosts``, so that further ones are spares."""
    port, store = free_port_pair(), free_port()
    job = Launched(folder, f"127.0.0.1:{store}", **variables)
    with contextlib.closing(job), contextlib.chdir(folder):
        common = ["launch", "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={port}"]
        common.append(f"--store-port={store}")
        yield job, [job.fthsdp(*common, f"--node-rank={rank}", SCRIPT, what) for rank in range(hosts)]


@pytest.mark.real_time
def test_the_rank_that_hangs_is_named_and_a_spare_replaces_its_host(tmp_path):
    with on_hosts(tmp_path, "hangs", 3, FTHSDP_HANG_SECONDS="5") as (job, processes):
        assert [job.exit_status(process) for process in processes] == [0, 0, 0], job.output
    assert "it waits for rank 1: it is in stuck (plain_rank.py" in job.output
    assert "which ran rank 1 of replica 0 (hang)" in job.output
    hosts = [
        line.partition(" runs ")[0].split()[-1] for line in job.output.splitlines() if "from rank 1" in line
    ]
    assert hosts[-1] != hosts[-2]


@pytest.mark.slow
def test_a_script_that_exits_with_0_at_a_preemption_is_started_again(tmp_path):
    with on_hosts(tmp_path, "is preempted", 2) as (job, (launcher, node)):
        job.until(lambda: (tmp_path / "waits").exists() and job.status()["step"] == 10)
        assert [job.status()[key] for key in ("status", "plain")] == ["running", True]
        port = next(word for word in node.args if "--master-port" in word).partition("=")[2]
        job.fthsdp("node", f"127.0.0.1:{port}", "--", *node.args[-2:])
        node.terminate()
        assert job.exit_status(launcher) == 0, job.output
    assert (tmp_path / "ended-0").read_text() == "21 1 True"


@pytest.mark.slow
def test_hosts_with_different_numbers_of_ranks_are_all_refused(tmp_path):
    with on_hosts(tmp_path, "", 1) as (job, (head,)):
        other = job.fthsdp(*head.args[len(FTHSDP) : -2], "--node-rank=1", "--nproc-per-node=2", SCRIPT)
        assert [job.exit_status(host) for host in (head, other)] == [2, 2], job.output
    assert "--nproc-per-node 2" in job.output and "replica 0 started" not in job.output


@pytest.mark.slow
def test_a_script_without_a_trainer_takes_the_next_folder_that_is_free(tmp_path):
    (tmp_path / "run").touch()
    (tmp_path / "run-2").mkdir()
    with contextlib.closing(Claim(tmp_path / "run-2")):
        done = run(tmp_path, "", script="run")
    assert done.returncode == 0 and "folder run-3" in done.stderr, done.stderr


TRAINS_IN_A_CHILD = """
import os, subprocess, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    work = "import time\\nend = time.monotonic() + 16\\nwhile time.monotonic() < end: pass"
    subprocess.run([sys.executable, "-c", work], check=True)
    open("trained", "w").close()
    while True:
        pass
"""


@pytest.mark.real_time
def test_with_max_restarts_work_in_a_child_is_spared_and_spinning_is_ended(tmp_path):
    (tmp_path / "train.py").write_text(TRAINS_IN_A_CHILD)
    done = run(tmp_path, "", "--max-restarts=1", script="train.py", FTHSDP_HANG_SECONDS="1")
    assert done.returncode == 0 and "still computing after 12 s" in done.stderr, done.stderr
    assert (tmp_path / "trained").exists(), done.stderr
