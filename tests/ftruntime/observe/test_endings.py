"""``fthsdp launch`` and ``fthsdp status`` agree on each way in which a job can end."""

import contextlib
import json
import signal
import socket
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from click.testing import CliRunner

from emulator.virtual.workers.ports import free_port
from fthsdp.commands.status import status
from ftruntime.checkpoints.notes import write_note
from ftruntime.launch.history import FILE, Ending, read_history
from ftruntime.launch.run_status import RunStatus
from ftruntime.stores import at_rest
from tests.ftruntime.stores.served import TOKEN, Embedded
from tests.processes import Processes, free_port_pair

pytestmark = [pytest.mark.slow, pytest.mark.forks]
SCRIPT = Path(__file__).with_name("ending_script.py")
ONE, TWO, QUORUM, PLAIN = "--replicas=1", "--replicas=2", "--replicas=2:2", "--nproc-per-node=1"


class End(NamedTuple):
    """The launcher's option, the script's ways, and what is done to the job; then what must come of it."""

    option: str
    ways: str
    act: str
    exit_status: int
    state: str
    reason: str = ""


ENDS = {
    "the last step": End(ONE, "", "", 0, "ended"),
    "the script leaves its loop": End(ONE, "breaks", "", 0, "ended"),
    "tell stop": End(ONE, "endless", "tell", 0, "stopped", "fthsdp tell"),
    "job.stop()": End(ONE, "endless stops", "", 0, "stopped", "job.stop()"),
    "job.stop() without a replica": End(TWO, "endless stops one_raises", "", 1, "dead", "the step fails"),
    "SIGTERM": End(ONE, "endless", "SIGTERM", 1, "stopped", "SIGTERM"),
    "Ctrl-C": End(ONE, "endless", "SIGINT", 1, "stopped", "SIGINT"),
    "SIGTERM in the export": End(ONE, "export_lasts", "SIGTERM", 1, "stopped"),
    "SIGTERM without a replica": End(TWO, "endless one_raises", "alone SIGTERM", 1, "stopped"),
    "tell stop without a replica": End(TWO, "endless one_raises", "alone tell", 1, "stopped"),
    "the last step without a replica": End(TWO, "one_raises", "", 1, "dead", "the step fails"),
    "every try raises": End(ONE, "raises", "", 1, "dead", "the step fails"),
    "max_skipped": End(ONE, "nan", "", 1, "dead", "the job stops at step"),
    "an exception costs the quorum": End(QUORUM, "raises", "", 1, "dead", "the step fails"),
    "a break costs the quorum": End(QUORUM, "endless one_breaks", "", 1, "dead", "cannot go on"),
    "the export fails": End(ONE, "export_fails", "", 1, "dead", "the export fails"),
    "the export fails after tell stop": End(
        ONE, "endless export_fails", "tell", 1, "dead", "the export fails"
    ),
    "the last save fails": End(ONE, "unsaved", "", 3, "dead", "not saved"),
    "the save after SIGTERM fails": End(ONE, "endless unsaved", "SIGTERM", 3, "dead", "not saved"),
    "SIGKILL": End(ONE, "endless", "SIGKILL", -9, "dead"),
    "SIGKILL in the export": End(ONE, "export_lasts", "SIGKILL", -9, "dead"),
    "no Trainer, success": End(PLAIN, "plain", "", 0, "ended"),
    "no Trainer, an exception": End(PLAIN, "plain raises", "", 1, "dead", "the step fails"),
    "no Trainer, SIGTERM": End(PLAIN, "plain endless", "SIGTERM", 1, "stopped", "SIGTERM"),
    "no Trainer, SIGKILL": End(PLAIN, "plain endless", "SIGKILL", -9, "dead"),
}


@pytest.fixture
def job(tmp_path):
    with Processes(tmp_path, FTHSDP_TOKEN=TOKEN) as processes:
        yield processes


def launch(job, ways, *options):
    return job.fthsdp("launch", *options, "--tries=1", "--rest=0", "--", SCRIPT, *ways.split())


def do(job, launcher, act):
    if act:
        job.runs_until((job.folder / "ready").exists)
    for word in act.split():
        if word == "alone":
            job.until_printed("stays out; the job goes on")
        elif word == "tell":
            assert job.exit_status(job.fthsdp("tell", "run", "stop")) == 0, job.output
        else:
            launcher.send_signal(signal.Signals[word])


def assert_shown(job, state, reason=""):
    run = job.folder / "run"
    job.until(lambda: not ((run / "store").exists() and at_rest.is_served(run / "store")))
    text, as_json = (CliRunner().invoke(status, [str(run), *more]) for more in ([], ["--json"]))
    found = json.loads(as_json.stdout)
    assert (found["status"], as_json.exit_code, text.exit_code) == (state, *[int(state == "dead")] * 2), (
        job.output
    )
    assert reason in found.get("ending", "")
    assert state != "dead" or reason in " ".join(text.stdout.split())


def waits_for_a_limit(end):
    return "unsaved" in end.ways or "one_breaks" in end.ways


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(end, id=name, marks=[pytest.mark.real_time] * waits_for_a_limit(end))
        for name, end in ENDS.items()
    ],
)
def test_both_commands_agree(job, end):
    if waits_for_a_limit(end):
        job.variables |= {"FTHSDP_NOTICE_SECONDS": "10", "FTHSDP_HANG_SECONDS": "20"}
    launcher = launch(job, end.ways, end.option, *["--checkpoints=volume"] * ("unsaved" in end.ways))
    do(job, launcher, end.act)
    assert job.exit_status(launcher) == end.exit_status, job.output
    assert_shown(job, end.state, end.reason)


@pytest.mark.parametrize("name", ["no Trainer, success", "no Trainer, an exception", "no Trainer, SIGTERM"])
def test_they_agree_on_an_unchanged_script_on_two_hosts(job, name):
    end = ENDS[name]
    line = "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port_pair()}"
    hosts = [launch(job, end.ways, *line, f"--node-rank={rank}") for rank in range(2)]
    do(job, hosts[0], end.act)
    assert [job.exit_status(host) for host in hosts] == [end.exit_status] * 2, job.output
    assert_shown(job, end.state, end.reason)


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("is_lost", "state", "reason"), [(True, "dead", "cannot go on"), (False, "stopped", "SIGTERM")]
)
def test_they_agree_if_a_lost_host_costs_the_quorum_or_all_hosts_get_sigterm(job, is_lost, state, reason):
    port = free_port_pair()
    options = QUORUM, "--ranks-per-node=1", "--interface=lo", f"--port={port}"
    launcher = job.fthsdp("launch", *options, FTHSDP_HANG_SECONDS="30")
    nodes = [
        job.fthsdp("node", f"127.0.0.1:{port}", "--host", host, "--", SCRIPT, "endless") for host in "ab"
    ]
    job.runs_until((job.folder / "ready").exists)
    for process in nodes[1:] if is_lost else (launcher, *nodes):
        process.send_signal(signal.SIGKILL if is_lost else signal.SIGTERM)
    assert job.exit_status(launcher) == 1, job.output
    assert_shown(job, state, reason)


def test_a_launcher_whose_store_cannot_start_has_failed(job):
    with socket.create_server(("127.0.0.1", port := free_port())):
        assert job.exit_status(launch(job, "plain endless", PLAIN, f"--store-port={port}")) == 1
    assert CliRunner().invoke(status, [str(job.folder / "run")]).exit_code == 1
    assert "its store" in read_history(job.folder / "run/lives").ending.reason


def test_an_external_store_that_lives_on_does_not_hide_the_failure(job):
    store = Embedded(job.folder / "external")
    with contextlib.ExitStack() as stack:
        stack.callback(store.kill)
        assert job.exit_status(launch(job, "raises", ONE, f"--store={store.endpoint}")) == 1
        assert_shown(job, "dead", "the step fails")
        launch(
            job,
            "endless",
            ONE,
            f"--store={store.endpoint}",
            "--folder=other",
            "--checkpoints=run/checkpoints",
        )
        job.runs_until((job.folder / "ready").exists)
        assert RunStatus(str(job.folder / "run"), "job").read()["status"] == "running"


def test_the_next_launch_clears_the_record_and_a_kill_after_the_save_leaves_the_job_stopped(job):
    assert job.exit_status(launch(job, "raises", ONE)) == 1
    assert_shown(job, "dead", "the step fails")
    launcher = launch(job, "endless", ONE, "--folder=run")
    job.runs_until((job.folder / "ready").exists)
    found = RunStatus(str(job.folder / "run"), "job").read()
    assert found["status"] == "running" and "ending" not in found
    launcher.send_signal(signal.SIGUSR1)
    assert job.exit_status(launcher) == 1
    assert_shown(job, "stopped", "SIGTERM")
    leave_record(job, Ending("stopping", "the launcher got SIGTERM"))
    assert_shown(job, "stopped", "killed")


def test_a_kill_between_sigterm_and_the_save_leaves_the_job_dead(job):
    launcher = launch(job, "endless unsaved", ONE, "--checkpoints=volume")
    do(job, launcher, "SIGTERM")
    job.runs_until(lambda: read_history(job.folder / "run/lives").ending.state == "stopping")
    launcher.kill()
    # Its store dies with its main thread, but the folder stays locked until its last thread has ended.
    assert job.exit_status(launcher) == -signal.SIGKILL, job.output
    assert_shown(job, "dead", "killed")


def test_a_failed_export_shows_in_a_folder_without_the_record(job):
    assert job.exit_status(launch(job, "export_fails", ONE)) == 1
    leave_record(job, None)
    assert_shown(job, "dead")


def leave_record(job, ending):
    lives = job.folder / "run/lives"
    write_note(lives / FILE, msgspec.structs.replace(read_history(lives), ending=ending))
