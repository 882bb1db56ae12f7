"""The launcher owns a life: its descendants, its deadline for joining, and the signals that end it."""

import contextlib
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from emulator.virtual.workers.ports import free_port
from ftruntime.launch.ranks import descendants
from ftruntime.launch.ranks.families import Families
from ftruntime.launch.ranks.signals import Insistence
from ftruntime.launch.rules.join_deadline import JoinDeadlines
from tests.ftruntime.driver.launched import SCRIPT, Launched
from tests.processes import Processes

from .schedulers import assert_saved

LAUNCH = [sys.executable, "-m", "ftruntime.launch", "--replicas=1"]
# Every life needs a lock that its descendants inherit, as they inherit a GPU.
LEAVES_A_DAEMON = """
import fcntl, os, signal, time
lock = os.open("gpu", os.O_CREAT | os.O_WRONLY)
fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
os.set_inheritable(lock, True)
time.sleep(0.3)
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        print(os.getpid(), file=open("daemons", "a"), flush=True)
        os.execve("/bin/sleep", ["sleep", "600"], {})
    os._exit(0)
while not os.path.exists("daemons") or len(open("daemons").readlines()) <= int(os.environ["FTHSDP_LIFE"]):
    time.sleep(0.01)
"""


@pytest.fixture
def job(tmp_path):
    with Processes(tmp_path) as job:
        yield job


def launch(job, script, *options, **more):
    (job.folder / "train.py").write_text(script)
    return job.start(*LAUNCH, *options, "--", "train.py", **more)


def daemons_alive(folder):
    pids = map(int, (folder / "daemons").read_text().split())
    return [pid for pid in pids if psutil.pid_exists(pid) and Path(f"/proc/{pid}/cwd").exists()]


@pytest.mark.slow
def test_a_daemon_of_a_killed_rank_is_gone_before_the_next_life_and_that_of_a_success_runs_on(job):
    dies = "if os.environ['FTHSDP_LIFE'] == '0':\n    os.kill(os.getpid(), signal.SIGKILL)\n"
    job.exit_status(launch(job, LEAVES_A_DAEMON + dies, "--tries=2"))
    assert "replica 0, restart 1: done" in job.output
    alive = daemons_alive(job.folder)
    for pid in alive:
        psutil.Process(pid).kill()
    assert alive == [int((job.folder / "daemons").read_text().split()[1])]


@pytest.mark.slow
def test_a_daemon_of_a_rank_ends_when_the_launcher_is_killed(job):
    launcher = launch(job, LEAVES_A_DAEMON + "open('ready', 'w')\ntime.sleep(600)\n")
    job.runs_until((job.folder / "ready").exists)
    assert daemons_alive(job.folder)
    launcher.kill()
    job.until(lambda: not daemons_alive(job.folder))


@pytest.mark.slow
@pytest.mark.real_time
def test_a_life_that_idles_before_it_joins_is_ended_and_one_whose_child_computes_is_not(job):
    script = """
import os, subprocess, sys, time
if os.environ["FTHSDP_LIFE"] == "0":
    time.sleep(600)
subprocess.run([sys.executable, "-c", f"import time\\nwhile time.time() < {time.time() + 3.5}: pass"])
"""
    job.exit_status(launch(job, script, FTHSDP_HANG_SECONDS="1"))
    assert "restart 1: in backoff, it has not joined the job, and has been idle for 1 s" in job.output
    assert "restart 1: done" in job.output


@pytest.mark.slow
def test_the_launcher_says_that_it_ignores_a_store_in_its_environment(job):
    job.exit_status(launch(job, "pass", FTHSDP_STORE="127.0.0.1:1"))
    assert "FTHSDP_STORE is ignored" in job.output and "replica 0: done" in job.output


@pytest.mark.parametrize(("cpu_s", "computes"), [([2.0] * 8, False), ([0.0] * 7 + [10.0], True)])
def test_many_waiting_ranks_do_not_add_up_to_one_that_computes(monkeypatch, cpu_s, computes):
    families = Families(SimpleNamespace(now=iter([0.0, 100.0]).__next__))
    with monkeypatch.context() as patch, subprocess.Popen(["true"], start_new_session=True) as rank:
        families.add(0, rank.pid)
        patch.setattr(descendants, "find", lambda marks, sessions: dict(enumerate(cpu_s)))
        found = families.computes(0)
    families.close()
    assert found == computes


def seconds_allowed(deadlines, computes):
    deadlines.started(0)
    return next(looks for looks in range(10**4) if deadlines.look(0, computes)) * deadlines.interval_s


def test_the_deadline_for_joining_allows_for_work_and_doubles_until_a_life_joins_in_time():
    assert seconds_allowed(JoinDeadlines(600), computes=True) == 7200
    deadlines = JoinDeadlines(600)
    assert [seconds_allowed(deadlines, computes=False) for _ in range(3)] == [600, 1200, 2400]
    deadlines.started(0)
    deadlines.joined(0)
    assert [seconds_allowed(deadlines, computes=True) for _ in range(2)] == [1800, 3600]


PRINTS = """
import time, torch, fthsdp
model, data = torch.nn.Linear(1, 1), torch.utils.data.DataLoader([torch.ones(1)])
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), data)
for step in job.steps(10**6):
    for x in step:
        step.backward(model(x).mean())
    if step.number == 3:
        open("trains", "w").close()
        time.sleep(3)
    print(step.number, flush=True)
"""


@pytest.mark.slow
def test_a_job_is_saved_when_its_terminal_closes_and_a_scheduler_warns_all_its_processes(job):
    master, terminal = pty.openpty()
    launcher = launch(job, PRINTS, stdout=terminal)
    os.close(terminal)
    job.runs_until((job.folder / "trains").exists)
    os.close(master)
    for process in (psutil.Process(launcher.pid), *psutil.Process(launcher.pid).children()):
        process.send_signal(signal.SIGUSR1)
    for number in (signal.SIGHUP, signal.SIGTERM):
        launcher.send_signal(number)
    assert job.statuses() == [1] and "the job has stopped, and step 3 is saved" in job.output, job.output


@pytest.mark.slow
def test_a_job_on_nodes_is_saved_when_all_its_processes_get_sigterm_twice_as_slurm_preempts(tmp_path):
    (tmp_path / "train.py").write_text(PRINTS)
    port, store_port = free_port(), free_port()
    job = Launched(tmp_path / "run", f"127.0.0.1:{store_port}")
    with contextlib.closing(job), contextlib.chdir(tmp_path):
        ports = f"--port={port}", f"--store-port={store_port}"
        launcher = job.fthsdp("launch", "--replicas=1", "--ranks-per-node=1", "--interface=lo", *ports)
        job.fthsdp("node", f"127.0.0.1:{port}", "--", "train.py")
        job.until((tmp_path / "trains").exists)
        rank = job.rank(0, 0)
        rank.suspend()  # so that it cannot save between the two signals
        processes = job.descendants()
        for _ in range(2):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.terminate()
            job.until(lambda: "the job saves its state" in job.output)
            job.sleep(0.3)  # a process that took the signal for "end now" would kill the rank meanwhile
        rank.resume()
        assert job.exit_status(launcher) == 1, job.output
        assert_saved(job)


@pytest.mark.slow
def test_a_job_on_nodes_whose_first_launch_never_began_trains_at_its_second(tmp_path):
    port, store_port = free_port(), free_port()
    job = Launched(tmp_path / "run", f"127.0.0.1:{store_port}")
    options = f"--replicas=1 --ranks-per-node=1 --interface=lo --tries=1 --port={port}".split()
    with contextlib.closing(job), contextlib.chdir(tmp_path):
        for script, status in (["--", "-m", "tocrh"], 1), ([*SCRIPT, "--until=3"], 0):
            launcher = job.fthsdp("launch", *options, f"--store-port={store_port}")
            job.fthsdp("node", f"127.0.0.1:{port}", *script)
            assert job.exit_status(launcher) == status, job.output


@pytest.mark.parametrize(
    ("names", "insists"),
    [
        ("INT INT", True),
        ("TERM INT", True),
        ("INT TERM", True),
        ("TERM TERM TERM", False),
        ("HUP HUP TERM", False),
        ("USR1 INT", False),
    ],
)
def test_only_ctrl_c_cuts_a_save_short(names, insists):
    insistence = Insistence()
    *earlier, last = (insistence.insists(signal.Signals[f"SIG{name}"]) for name in names.split())
    assert (any(earlier), last) == (False, insists)
