"""What ``python -m ftruntime.launch`` refuses before anything is started, and when it gives up."""

import contextlib
import errno
import os
import signal
import subprocess
import sys

import psutil
import pytest

from ftruntime.launch import launcher
from ftruntime.launch.__main__ import main
from ftruntime.launch.rules import supervisor
from ftruntime.launch.rules.job_view import JobView
from ftruntime.launch.rules.supervisor import ProcessState
from ftruntime.stores import Where, claim
from ftruntime.wire import Endpoint, Loop
from tests.ftruntime.driver.launchers import local_launcher, view_of
from tests.ftruntime.stores.served import ROOT, TOKEN
from tests.ftruntime.wire.pair import turn_until
from tests.processes import Processes

TRAIN = "from tests.ftruntime.driver.launched_rank import main; main()"
UNTIL = ["--until=2", "--checkpoint-every=1"]


def test_a_missing_script_is_named_and_nothing_is_started(tmp_path, capsys):
    folder = tmp_path / "run"
    assert main(["--folder", str(folder), "--", "examples/nofile.py"]) == 2
    assert capsys.readouterr().err.endswith(
        "the job does not start: there is no script examples/nofile.py: name the training script after --\n"
    )
    assert not folder.exists()


@pytest.mark.slow
def test_a_script_that_fails_at_every_start_is_given_up_with_its_last_error(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import os, sys\nprint('reading', os.environ['FTHSDP_LIFE'], file=sys.stderr)\n"
        "raise ValueError('there is no data')\n"
    )
    command = [sys.executable, "-m", "ftruntime.launch", "--folder", str(tmp_path / "run"), "--replicas", "2"]
    command += ["--rest", "0.01", "--tries", "3", "--", str(script)]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=120, env={**os.environ, "PYTHONPATH": str(ROOT)}
    )
    assert done.returncode == 1
    assert [done.stderr.count(f"reading {life}\n") for life in range(4)] == [2, 2, 2, 0], "it is passed on"
    assert done.stderr.splitlines()[-1].endswith(
        "the job has failed at replica 0, 1: out of retries after 3 failed starts; "
        "the last: rank 0 exited with 1: ValueError: there is no data"
    )


@pytest.mark.slow
def test_a_script_that_ends_right_after_a_collective_of_gloo_ends_well(tmp_path):
    code = (
        "import sys, torch, fthsdp; fthsdp.replica_mesh();"
        "sys.setswitchinterval(1);"  # gloo's thread then waits for the interpreter's lock until the exit
        "[torch.distributed.all_reduce(torch.ones(3)) for _ in range(3)]"
    )
    (tmp_path / "end.py").write_text(code)
    command = [
        sys.executable,
        "-m",
        "ftruntime.launch",
        "--replicas=1",
        "--ranks=4",
        "--tries=1",
        "--",
        "end.py",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def _launch(folder, code, replicas=1):
    options = ["--folder", str(folder), f"--replicas={replicas}", "--tries=2", "--rest=0.01"]
    # Every life counts as a long one, as those of real jobs do.
    start = "from ftruntime.launch import __main__ as m; from ftruntime.launch.rules import supervisor as s; "
    start += "s.QUICK_S = 0; exit(m.main())"
    return [sys.executable, "-c", start, *options, "--", "-c", f"import sys; {code}", *UNTIL]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "status", "expected"),
    [
        ("pass", 0, "the script made no fthsdp.Trainer"),
        (
            f"{TRAIN}; sys.exit(3)",
            1,
            "out of retries after 2 starts that failed at step 2: rank 0 exited with 3",
        ),
        (f"{TRAIN}; import os; os.abort()", 1, "2 starts that failed at step 2: rank 0 was ended by SIGABRT"),
    ],
)
def test_a_script_that_never_joins_or_always_exits_is_reported(tmp_path, code, status, expected):
    command = _launch(tmp_path, code, replicas=1 if status else 2)  # a single replica needs no Trainer
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=ROOT)
    assert done.returncode == status and expected in done.stderr.splitlines()[-1]


FAILS_AT_LATER_STARTS = """
import os, pathlib, time
if int(os.environ["FTHSDP_LIFE"]):
    pathlib.Path("start-" + os.environ["FTHSDP_LIFE"]).touch()
    raise OSError("the volume is gone")
import torch, fthsdp
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
data = torch.utils.data.DataLoader(torch.ones(99, 1))
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), data)
for step in job.steps(until=6):
    if step.number == 2 and job.me.replica:
        os.kill(os.getpid(), 9)
    while step.number == 4 and not os.path.exists("start-4"):
        time.sleep(0.05)
    for x in step:
        step.backward(model(x).sum())
"""


@pytest.mark.slow
def test_a_replica_that_cannot_start_is_restarted_while_the_job_trains_and_not_awaited_at_its_end(tmp_path):
    (tmp_path / "train.py").write_text(FAILS_AT_LATER_STARTS)
    options = ["--replicas=2", "--tries=2", "--rest=0.1", "--", "train.py"]
    command = [sys.executable, "-m", "ftruntime.launch", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert done.returncode == 1 and "step 6 is saved" in done.stderr, done.stderr
    assert "timeouts.linger" not in done.stderr and "the volume is gone" in done.stderr.splitlines()[-1]


@pytest.mark.slow
def test_the_launcher_works_when_its_output_is_not_read(tmp_path):
    command = _launch(tmp_path, f"print('training', file=sys.stderr); {TRAIN}")
    read, write = os.pipe()
    os.close(read)
    done = subprocess.run(command, stderr=write, timeout=120, env={**os.environ, "PYTHONPATH": str(ROOT)})
    os.close(write)
    assert done.returncode == 0


def test_a_replica_that_has_trained_is_not_given_up_for_transient_failures(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "QUICK_S", 3600)
    monkeypatch.setattr(JobView, "incarnation", lambda self, replica: 1)
    loop = Loop()

    def spawn(replica, position, life):
        return first if (replica, life) == (0, 0) else subprocess.Popen(["false"])

    first = subprocess.Popen(["sh", "-c", "read line; exit 1"], stdin=subprocess.PIPE)
    made = _launcher(loop, tmp_path, [0, 1], 1, spawn, tries=2)
    try:
        turn_until(loop, lambda: made.state(1) is ProcessState.AWAY, 30)
        with monkeypatch.context() as long_life:
            long_life.setattr(supervisor, "QUICK_S", 0)
            first.stdin.close()
            turn_until(loop, lambda: made.life(0) == 1, 30)
        turn_until(loop, lambda: made.life(0) == 5, 30)
        assert made.state(1) is ProcessState.AWAY and made.life(1) == 1
    finally:
        made.close()


@pytest.mark.slow
def test_killing_the_launcher_ends_all_processes_and_the_job_can_be_restarted(tmp_path):
    """Else there would be two stores with one log, and two jobs with one folder."""
    script, here = tmp_path / "train.py", tmp_path / "here"
    script.write_text(
        "import os, pathlib, time\n"
        f"pathlib.Path({str(here)!r}).touch()\n"
        "time.sleep(600 if os.environ['FTHSDP_LIFE'] == '0' else 0)\n"
    )
    command = [sys.executable, "-m", "ftruntime.launch", "--replicas", 1, "--", script]
    with Processes(tmp_path) as job:
        launcher = job.start(*command)
        job.runs_until(here.exists)
        below = psutil.Process(launcher.pid).children(recursive=True)
        assert len(below) == 3, "a store, a rank and the janitor"
        launcher.kill()
        launcher.wait()
        assert psutil.wait_procs(below, 30)[1] == []
        assert job.exit_status(job.start(*command)) == 0
    assert "replica 0, restart 1: done" in job.output


def test_two_launchers_do_not_share_a_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(claim, "PATIENCE_S", 0.0)
    first = claim.Claim(tmp_path)
    assert main(["--folder", str(tmp_path), "--", str(ROOT / "examples/train_lm.py")]) == 1
    assert capsys.readouterr().err.endswith(
        f"the job does not start: {tmp_path} is in use by process {os.getpid()}: end that first, or name"
        " another folder\n"
    )
    first.close()


@pytest.mark.slow
def test_a_store_that_cannot_be_served_ends_the_job_with_the_reason(tmp_path):
    script, store = tmp_path / "train.py", tmp_path / "run/store"
    script.write_text("import time\ntime.sleep(600)\n")
    store.mkdir(parents=True)
    (store / "store.wal").write_bytes(b"something else")
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--folder", store.parent, "--replicas", 1, "--tries", 2, "--", script)
        assert job.statuses() == [1]
    assert job.output.splitlines()[-1].endswith(
        "the job has failed: its store is out of retries after 2 failed starts; the "
        "last: "
        f"the store stops: {store}/store.wal is not a log of a store: move it away, or name another folder"
    )


def _launcher(loop, folder, replicas, ranks, spawn, **more):
    where = Where((Endpoint("127.0.0.1", 1),))
    return local_launcher(loop, view_of(replicas, ranks, **more), spawn, where, TOKEN, folder)


def _sleeper(seconds=600):
    return subprocess.Popen(["sleep", str(seconds)])


def test_a_replica_that_cannot_be_started_is_tried_again_and_disturbs_no_other(tmp_path):
    loop = Loop()

    def spawn(replica, position, life):
        if (replica, position) == (0, 1) and life < 3:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return _sleeper()

    made = _launcher(loop, tmp_path, [0, 1], 2, spawn)
    try:
        turn_until(loop, lambda: made.life(0) == 3 and made.state(0) is ProcessState.RUNNING)
        assert made.reason(0) == "it cannot be started: [Errno 28] No space left on device"
        assert made.life(1) == 0 and made.state(1) is ProcessState.RUNNING
    finally:
        made.close()


@pytest.mark.parametrize(("preempted", "state"), [(True, ProcessState.RESTING), (False, ProcessState.AWAY)])
def test_a_start_that_the_jobs_preemption_ends_is_no_failed_start(tmp_path, preempted, state):
    loop = Loop()
    with contextlib.closing(_launcher(loop, tmp_path, [0], 2, lambda *_: _sleeper(), tries=1)) as made:
        turn_until(loop, lambda: made.state(0) is ProcessState.RUNNING)
        if preempted:
            made.give_notice()
        else:
            os.kill(made.pid(0, 1), signal.SIGTERM)
        turn_until(loop, lambda: not made.busy)
        assert made.state(0) is state


def test_an_unkillable_process_delays_only_its_own_replica(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(launcher, "KILL_S", 0.05)
    loop, stuck = Loop(), []

    def spawn(replica, position, life):
        if life == 0 and position == 0:
            return _sleeper(0.1)  # ends well, and waits for the others
        process = _sleeper()
        if (replica, position, life) == (0, 1, 0):
            stuck.append((process, process.kill))
            process.kill = lambda: None  # as one in a system call that does not return
        return process

    made = _launcher(loop, tmp_path, [0, 1], 3, spawn)
    try:
        turn_until(loop, lambda: made.state(1) is ProcessState.RUNNING)
        for replica in (0, 1):
            os.kill(made.pid(replica, 2), signal.SIGTERM)
        turn_until(loop, lambda: made.life(1) == 1 and made.state(1) is ProcessState.RUNNING)
        turn_until(loop, lambda: f"replica 0 waits for process {stuck[0][0].pid}" in capsys.readouterr().err)
        assert made.life(0) == 0 and made.state(0) is ProcessState.ENDING
        stuck[0][1]()
        turn_until(loop, lambda: made.life(0) == 1 and made.state(0) is ProcessState.RUNNING)
    finally:
        stuck[0][1]()
        made.close()


@pytest.mark.slow
def test_a_replica_that_fails_for_days_is_still_tried_again(tmp_path, monkeypatch):
    """2.0 ** 1024 is no number."""
    monkeypatch.setattr(os, "fsync", lambda file: None)
    loop = Loop()

    def spawn(replica, position, life):
        raise OSError("no space left")

    made = _launcher(loop, tmp_path, [0], 1, spawn, rest_s=1e-9, longest_s=0.0)
    turn_until(loop, lambda: made.life(0) > 1100, 120)
    made.close()


def launched(tmp_path, script, **variables):
    (tmp_path / "train.py").write_text(script)
    command = [sys.executable, "-m", "ftruntime.launch", "--replicas", "1", "--tries", "2", "--", "train.py"]
    variables = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
    return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=240)


def test_an_interrupted_job_has_not_succeeded_though_its_script_exits_with_0(tmp_path):
    script = (
        "import os, signal, sys, time; signal.signal(signal.SIGTERM, lambda *_: sys.exit(0)); "
        "os.kill(os.getppid(), signal.SIGTERM); time.sleep(100)"
    )
    done = launched(tmp_path, script)
    assert done.returncode == 1 and "saves its state and ends" in done.stderr


FAILING_EXPORT = """
import torch
from fthsdp import Trainer
def broken(me, options):
    raise OSError("no network card")
model, data = torch.nn.Linear(1, 1), torch.utils.data.DataLoader([torch.ones(1)])
optimizer = torch.optim.SGD(model.parameters())
for step in Trainer(model, optimizer, data, save_every=1).steps(2):
    for x in step:
        step.backward(model(x).mean())
raise OSError("no such folder")
"""


@pytest.mark.slow
@pytest.mark.parametrize("sums, step, error", [("ring", 2, "such folder"), ("__main__:broken", 0, "card")])
def test_a_repeated_error_outside_the_loop_body_makes_the_launcher_give_up(tmp_path, sums, step, error):
    done = launched(tmp_path, FAILING_EXPORT, FTHSDP_SUMS=sums)
    last = done.stderr.splitlines()[-1]
    assert done.returncode == 1 and f"2 starts that failed at step {step}" in last and error in last, (
        done.stderr
    )
