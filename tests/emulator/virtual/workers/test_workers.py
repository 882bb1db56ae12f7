"""Workers as processes over gloo: the same trace, one clear line for what goes wrong, nothing left behind."""

import json
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from emulator.virtual.workers.ports import free_port

ROOT = Path(__file__).resolve().parents[4]
JOB = [
    "--replicas",
    "3",
    "--ranks-per-replica",
    "8",
    "--steps",
    "12",
    "--faults",
    "table",
    "--mtbf-minutes",
    "1",
]
LONG_S = 300.0  # for anything to happen: a loaded machine is slow
COUNTS = (1, 2, 3)  # each worker is a process that loads torch; threads show it for more of them
ENV = {**os.environ, "PYTHONPATH": str(ROOT), "RES_OPTIONS": "timeout:1 attempts:1"}


def command(*options: str) -> list[str]:
    return [sys.executable, "-c", "from fthsdp.cli import main; main()", "emulate", *options]


def run(arguments: list[str], **more: object) -> subprocess.CompletedProcess[str]:
    """Run it to its end; whatever it started must be gone then."""
    env = {**ENV, "FTHSDP_MARK": str(time.monotonic_ns())}
    done = subprocess.run(arguments, env=env, capture_output=True, text=True, timeout=LONG_S, **more)
    nobody_left(env)
    return done


def nobody_left(env: dict[str, str]) -> None:
    """Soon: multiprocessing has a process of its own that looks for what others leave."""
    until = time.monotonic() + 20.0
    while (found := marked(env["FTHSDP_MARK"])) and time.monotonic() < until:
        time.sleep(0.1)
    assert not found, "processes were left behind"


def marked(mark: str) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get("FTHSDP_MARK") == mark:
                found.append(process)
        except psutil.Error:
            continue
    return found


@pytest.mark.slow
def test_any_number_of_workers_leaves_one_trace_and_one_report(tmp_path):
    said = []
    for workers in COUNTS:
        folder = tmp_path / str(workers)
        done = run(command(*JOB, "--workers", str(workers), "--json", "-q", "--run-dir", str(folder)))
        assert done.returncode == 0, done.stderr
        said.append(json.loads(done.stdout))
        assert len(list(folder.glob("events*.log"))) == workers
    measured = {"wall_seconds", "check_seconds", "peak_rss_bytes", "run_dir"}
    assert all(each["faults_injected"] for each in said)
    plain = [{key: value for key, value in each.items() if key not in measured} for each in said]
    assert plain == [plain[0]] * len(COUNTS)
    schedules = {(tmp_path / str(workers) / "schedule.json").read_text() for workers in COUNTS}
    assert len(schedules) == 1
    replayed_in_one_process(tmp_path / "2")


def replayed_in_one_process(folder: Path) -> None:
    done = run([sys.executable, "-c", "from fthsdp.cli import main; main()", "replay", str(folder)])
    assert done.returncode == 0 and done.stdout.startswith("same trace: "), done.stdout + done.stderr


@pytest.mark.slow
def test_torchrun_starts_workers_that_do_not_share_a_folder(tmp_path):
    job = tmp_path / "job.toml"
    job.write_text('replicas = 3\nranks_per_replica = 8\nsteps = 12\nfaults = "table"\nmtbf_minutes = 1\n')
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "3", "--master-port"]
    options = ["-m", "emulator.worker", str(job), "--json", "-q", "--run-dir", str(tmp_path / "run")]
    done = run([*torchrun, str(free_port()), *options], cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    alone = run(command("--config", str(job), "--json", "-q", "--run-dir", str(tmp_path / "alone")))
    assert json.loads(done.stdout)["trace_hash"] == json.loads(alone.stdout)["trace_hash"]
    assert json.loads(done.stdout)["invariants"] == json.loads(alone.stdout)["invariants"]


# -- what goes wrong --------------------------------------------------------------------------------


def test_more_workers_than_positions_are_refused(tmp_path):
    done = run(command("--ranks-per-replica", "4", "--workers", "5", "--run-dir", str(tmp_path / "run")))
    assert done.returncode == 2 and "workers is 5: it must be 1 to ranks_per_replica, 4" in done.stderr


def test_folding_with_several_workers_is_refused(tmp_path):
    done = run(command("--fold", "--workers", "2", "--run-dir", str(tmp_path / "run")))
    assert done.returncode == 2 and "lower workers from 2 to 1" in done.stderr


@pytest.mark.slow
def test_a_port_in_use_is_reported(tmp_path):
    with closing(socket.socket()) as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = str(other.getsockname()[1])
        done = run(command(*JOB, "--workers", "2", "--port", port, "--run-dir", str(tmp_path / "run")))
    assert done.returncode == 2
    assert done.stderr.splitlines()[-1].endswith(f"port 127.0.0.1:{port} is in use: choose another --port")


def worker(tmp_path: Path, rank: int, workers: int, port: int, **settings: object) -> list[str]:
    """The command of one worker, as torchrun would start it."""
    job = tmp_path / f"job{rank}.toml"
    lines = {"replicas": 3, "ranks_per_replica": 8, "steps": 5, "worker_timeout": 20, **settings}
    job.write_text("".join(f"{key} = {value}\n" for key, value in lines.items()))
    told = {"RANK": rank, "WORLD_SIZE": workers, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    words = [f"{key}={value}" for key, value in told.items()]
    options = [str(job), "-q", "--run-dir", str(tmp_path / "run")]
    return ["env", *words, sys.executable, "-m", "emulator.worker", *options]


@pytest.mark.slow
@pytest.mark.real_time
def test_a_worker_that_never_starts_is_reported(tmp_path):
    done = run(worker(tmp_path, 0, 3, free_port(), worker_timeout=2))
    assert done.returncode == 2
    assert "of 3 workers 1, 2 did not come within 2 s" in done.stderr and "Traceback" not in done.stderr


@pytest.mark.slow
@pytest.mark.real_time
def test_a_first_worker_that_never_starts_is_reported(tmp_path):
    port = free_port()
    done = run(worker(tmp_path, 1, 2, port, worker_timeout=2))
    assert done.returncode == 2
    assert f"worker 1 does not reach worker 0 at 127.0.0.1:{port} within 2 s" in done.stderr


@pytest.mark.slow
def test_workers_with_different_settings_are_refused(tmp_path):
    port = free_port()
    other = subprocess.Popen(
        worker(tmp_path, 1, 2, port, steps=6), env=ENV, stderr=subprocess.PIPE, text=True
    )
    done = run(worker(tmp_path, 0, 2, port))
    _, said = other.communicate(timeout=LONG_S)
    assert (done.returncode, other.returncode) == (2, 2)
    assert "worker 1 has settings" in done.stderr and "worker 0 has settings" in said


@pytest.mark.slow
def test_workers_of_different_releases_are_refused(tmp_path):
    port = free_port()
    changed = "import emulator.virtual.workers.crew as crew; crew.release = lambda: '0.0.7'; "
    code = changed + "from emulator.worker import main; main()"
    line = worker(tmp_path, 1, 2, port)
    line[line.index("-m") : line.index("-m") + 2] = ["-c", code]
    with subprocess.Popen(line, env=ENV, stderr=subprocess.PIPE, text=True) as other:
        done = run(worker(tmp_path, 0, 2, port))
        _, said = other.communicate(timeout=LONG_S)
    assert done.returncode == 2 and "worker 1 has version 0.0.7, worker 0 has" in done.stderr
    assert "install the same version of fthsdp everywhere" in said


@pytest.mark.slow
def test_a_worker_started_without_torchrun_is_refused():
    bare = {key: value for key, value in ENV.items() if key not in ("RANK", "WORLD_SIZE")}
    line = [sys.executable, "-m", "emulator.worker", "job.toml"]
    done = subprocess.run(line, env=bare, capture_output=True, text=True, timeout=LONG_S)
    assert done.returncode == 2 and "RANK is not set: start workers with torchrun" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("how", "workers"), [(signal.SIGKILL, 3), (signal.SIGTERM, 2)])
def test_a_worker_that_is_killed_in_virtual_time_ends_the_run_in_one_line(tmp_path, how, workers):
    env = {**ENV, "FTHSDP_MARK": str(time.monotonic_ns())}
    with subprocess.Popen(
        endless(tmp_path / "run", workers), env=env, stderr=subprocess.PIPE, text=True
    ) as first:
        victim = child(first.pid, "spawn_main")
        under_way(tmp_path / "run")
        victim.send_signal(how)
        _, said = first.communicate(timeout=LONG_S)
    assert first.returncode == 2 and f"ended with status {-how}" in said, said
    assert "Traceback" not in said and len(said.splitlines()) == 1, said
    nobody_left(env)


def endless(folder: Path, workers: int) -> list[str]:
    """A run that does not end by itself, and whose log soon shows that it is under way."""
    soon = "import ftruntime.log.eventlog as log; log.BLOCK_ENTRIES = 256; "
    job = ["--replicas", "3", "--ranks-per-replica", "8", "--steps", "1000000", "--workers", str(workers)]
    line = command(*job, "-q", "--run-dir", str(folder))
    line[2] = soon + line[2]
    return line


def under_way(folder: Path) -> None:
    """Wait until all workers have met and made some steps: a block of the first one's log is there."""
    log, until = folder / "events.log", time.monotonic() + LONG_S
    while not (log.exists() and log.stat().st_size > 0):
        assert time.monotonic() < until, "no worker has written anything"
        time.sleep(0.05)


def child(pid: int, word: str) -> psutil.Process:
    """A child of process ``pid`` whose command has ``word`` in it."""
    until = time.monotonic() + LONG_S
    while time.monotonic() < until:
        for process in psutil.Process(pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if any(word in part for part in process.cmdline()):
                    return process
        time.sleep(0.05)
    raise AssertionError(f"process {pid} has no child with {word}")


@pytest.mark.slow
def test_a_spawned_worker_loads_its_libraries_with_one_thread(tmp_path):
    env = {**ENV, "FTHSDP_MARK": str(time.monotonic_ns()), "OMP_NUM_THREADS": "4"}
    with subprocess.Popen(endless(tmp_path / "run", 2), env=env, stderr=subprocess.DEVNULL) as first:
        try:
            assert child(first.pid, "spawn_main").environ()["OMP_NUM_THREADS"] == "1"
            under_way(tmp_path / "run")
        finally:
            first.kill()
    nobody_left(env)


@pytest.mark.slow
def test_killing_the_first_worker_leaves_no_process_behind(tmp_path):
    env = {**ENV, "FTHSDP_MARK": str(time.monotonic_ns())}
    with subprocess.Popen(endless(tmp_path / "run", 2), env=env, stderr=subprocess.DEVNULL) as first:
        under_way(tmp_path / "run")
        first.kill()
        first.wait(LONG_S)
    nobody_left(env)


@pytest.mark.slow
@pytest.mark.parametrize("most", [12, 20, 28])
def test_too_few_file_descriptors_are_reported(tmp_path, most):
    """Wherever they would run out: nothing is begun, for gloo ends the process when it cannot accept."""

    def few() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    options = ["--workers", "3", "-q", "--run-dir", str(tmp_path / "run")]
    done = run(command("--ranks-per-replica", "8", "--steps", "5", *options), preexec_fn=few)
    assert done.returncode == 2, done.stderr
    assert done.stderr == (
        f"fthsdp emulate: too many open files for the limit of {most}: "
        "raise it (ulimit -n 1024), or lower --workers\n"
    )
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_worker_that_has_too_few_file_descriptors_says_so_at_once(tmp_path):
    """Not worker 0: that one hears why the other does not come, and waits for it no longer."""
    (tmp_path / "sitecustomize.py").write_text(
        "import resource, sys\n"
        "if any('spawn_main' in word for word in sys.orig_argv):\n"
        "    resource.setrlimit(resource.RLIMIT_NOFILE, (24, 24))\n"
    )
    path = os.pathsep.join([str(tmp_path), ENV["PYTHONPATH"]])
    line = [
        "env",
        f"PYTHONPATH={path}",
        *command(*JOB, "--workers", "2", "-q", "--run-dir", str(tmp_path / "run")),
    ]
    done = run(line)  # the workers would wait for 300 s: longer than this test does
    assert done.returncode == 2, done.stderr
    assert done.stderr == (
        "fthsdp emulate: before all had met, worker 1 failed: too many open files for the limit of 24: "
        "raise it (ulimit -n 1024), or lower --workers\n"
    )


@pytest.mark.slow
def test_ctrl_c_saves_the_partial_run(tmp_path):
    env = {**ENV, "FTHSDP_MARK": str(time.monotonic_ns())}
    folder = tmp_path / "run"
    line = endless(folder, 2)
    with subprocess.Popen(line, env=env, stderr=subprocess.PIPE, text=True, start_new_session=True) as first:
        under_way(folder)
        os.killpg(first.pid, signal.SIGINT)
        _, said = first.communicate(timeout=LONG_S)
    assert first.returncode == 130 and "interrupted at step" in said, said
    found = json.loads((folder / "summary.json").read_text())
    assert found["interrupted"] and found["steps_committed"] > 0
    assert all(each["violated"] == 0 for each in found["invariants"].values())
    nobody_left(env)
