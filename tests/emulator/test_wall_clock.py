"""Runs emulations in real time whose workers are really killed and stopped. All invariants must hold."""

from __future__ import annotations

import os
import re
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from emulator.config.settings_file import make_settings
from emulator.realtime.crew import HostCrew
from emulator.results.run_folder import RunDir
from fthsdp.cli import main

from .real_run import RealRun

LEASE_S = 90.0
MANY = 5_000  # steps: more than any of these runs makes


def test_ctrl_c_is_deferred_until_the_current_turn_is_done() -> None:
    """In the middle of one it left things half done: what came of that hid the Ctrl-C, and the run failed."""
    side, done = SimpleNamespace(interrupted=False), []
    with pytest.raises(KeyboardInterrupt), HostCrew.gently(SimpleNamespace(crossing=side)):  # type: ignore[arg-type]
        os.kill(os.getpid(), signal.SIGINT)
        done.append(side.interrupted)
    assert done == [True]


@pytest.mark.slow
def test_a_real_time_run_without_faults_passes_the_checks(tmp_path: Path) -> None:
    with RealRun(tmp_path, 5) as run:
        found = run.end()
    assert found["steps_committed"] == 5
    assert found["faults_injected"] == 0
    assert len(list((tmp_path / "run").glob("events.*.log"))) == 3
    assert not (tmp_path / "run" / "workers.json").exists()


@pytest.mark.slow
def test_workers_exit_if_their_run_was_killed_while_they_started(tmp_path: Path) -> None:
    """They were still being started when it was killed, and waited for it for ever."""
    with RealRun(tmp_path, MANY) as run:
        run.runs_until(lambda: len(run.workers()) == 3)
        run.process.kill()
        run.until(lambda: not run.left())


@pytest.mark.slow
@pytest.mark.real_time
def test_a_worker_stopped_past_its_lease_catches_up_without_a_restart(tmp_path: Path) -> None:
    with RealRun(tmp_path, MANY) as run:
        run.runs_until(lambda: run.steps >= 3)
        stopped = set(run.workers()[2]["replicas"])
        run.signal(2, signal.SIGSTOP)
        run.runs_until(lambda: run.count("fault") >= len(stopped))
        since = run.entries()[-1][1]
        run.runs_until(lambda: run.entries()[-1][1] > since + 2 * LEASE_S)
        assert run.count("exit") == 0, "nobody can know that its processes are gone"
        run.signal(2, signal.SIGCONT)
        run.runs_until(lambda: run.count("installed", lambda entry: entry[2] in stopped) > 0)
        found = run.stop()
    assert found["faults_by_kind"]["pause"] >= len(stopped)
    assert run.count("exit") == 0


@pytest.mark.slow
def test_workers_that_are_killed_are_started_again_and_catch_up(tmp_path: Path) -> None:
    """The second one dies while the first catches up."""
    with RealRun(tmp_path, MANY) as run:
        run.runs_until(lambda: run.steps >= 3)
        killed = [run.workers()[number]["replicas"] for number in (2, 3)]
        run.signal(2, signal.SIGKILL)
        run.runs_until(lambda: run.count("register") > 4)
        run.signal(3, signal.SIGKILL)
        run.runs_until(lambda: run.count("installed", lambda entry: entry[2] in (1, 2)) >= 4)
        assert [run.workers()[number]["replicas"] for number in (4, 5)] == killed
        found = run.stop()
    assert found["faults_by_kind"]["crash"] == 4
    both = {replica for replicas in killed for replica in replicas}
    for kind in ("crash", "exit"):
        assert {entry[2] for entry in run.entries() if entry[0] == kind} == both


@pytest.mark.slow
def test_a_run_survives_the_killing_of_all_workers_at_once(tmp_path: Path) -> None:
    with RealRun(tmp_path, MANY) as run:
        run.runs_until(lambda: run.steps >= 2)
        for worker in (1, 2, 3):
            run.signal(worker, signal.SIGKILL)
        run.runs_until(lambda: any(entry[0] == "head" and entry[9] for entry in run.entries()))
        found = run.stop()
    assert found["faults_by_kind"]["crash"] == 8
    assert found["rolled_back_steps"] >= 2, "nobody had a state to go on from but the initial one"


def test_a_replay_of_real_time_is_refused_in_one_line(tmp_path: Path) -> None:
    settings = make_settings({"clock": "wall"})
    folder = RunDir.create(tmp_path / "run", settings)
    ran = CliRunner().invoke(main, ["replay", str(folder.path)])
    assert ran.exit_code == 2
    assert "real time does not repeat" in ran.stderr


@pytest.mark.slow
def test_a_killed_hub_leaves_no_process_behind(tmp_path: Path) -> None:
    with RealRun(tmp_path, MANY) as run:
        run.runs_until(lambda: run.steps >= 2)
        run.process.kill()
        assert run.left() == []


@pytest.mark.slow
def test_a_port_in_use_gives_a_one_line_error(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        with RealRun(tmp_path, 5, "--port", port) as run:
            assert run.statuses() == [2]
    assert f"port 127.0.0.1:{port} cannot be had" in run.output and "Traceback" not in run.output


def test_more_workers_than_replicas_give_a_one_line_error(tmp_path: Path) -> None:
    ran = CliRunner().invoke(
        main,
        [
            "emulate",
            "--clock",
            "wall",
            "--replicas",
            "3",
            "--workers",
            "4",
            "--run-dir",
            str(tmp_path / "run"),
        ],
    )
    assert ran.exit_code == 2 and not (tmp_path / "run").exists()
    assert "workers" in ran.stderr and "replicas, 3" in ran.stderr and len(ran.stderr.splitlines()) == 1


@pytest.mark.slow
def test_a_worker_that_fails_before_the_rendezvous_gives_a_one_line_error(tmp_path: Path) -> None:
    """With its reason: what it wrote of that goes with the run directory, for nothing was run."""
    (tmp_path / "sitecustomize.py").write_text(
        "import resource, sys\n"
        "if any('spawn_main' in word for word in sys.orig_argv):\n"
        "    resource.setrlimit(resource.RLIMIT_NOFILE, (24, 24))\n"
    )
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with RealRun(tmp_path, 5, PYTHONPATH=path) as run:
        assert run.statuses() == [2]
        assert run.left() == []
    assert re.fullmatch(
        r"fthsdp emulate: worker [123] failed \(too many open files for the limit of 24: "
        r"raise it \(ulimit -n 1024\), or lower --workers\) .*\n",
        run.output,
    ), run.output
