"""What an operator sees of real jobs, through failures and new launches."""

import json
import os
import re
import shlex
import shutil
import socket
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from emulator.virtual.workers.ports import free_port
from fthsdp.cli import main
from ftruntime.launch.nodes.host_records import HostRecords
from tests.ftruntime.stores.served import TOKEN
from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]
SCRIPT = Path(__file__).with_name("faulty_script.py")


def fthsdp(*words):
    return CliRunner().invoke(main, list(map(str, words)), env={"COLUMNS": "400"})


def status(folder):
    return json.loads(fthsdp("status", folder / "run", "--json").stdout)


def records(folder):
    return [row for row in reversed(status(folder)["failures"]) if "code" in row]


def trained(job):
    return re.findall(r"trains (\d+ \d+)", job.output)


@pytest.mark.real_time
@pytest.mark.timeout(900)
def test_the_status_says_why_a_replica_was_restarted(tmp_path):
    (tmp_path / "until").write_text("10000")
    with closing(Processes(tmp_path, FTHSDP_TOKEN=TOKEN, FTHSDP_LOG="events.jsonl")) as job:
        job.patience_s, port = 300.0, free_port()
        options = f"--replicas=1 --ranks-per-node=1 --interface=lo --port={port} --store-port={free_port()}"
        launcher = job.fthsdp("launch", *options.split())

        def start_node(host):
            return job.fthsdp("node", f"127.0.0.1:{port}", "--host", host, "--", SCRIPT)

        def trains_in(restart):
            line = f"restart {restart}: running" if restart else "replica 0 started"
            job.until(lambda: job.output.partition(line)[2].count("trains ") > 5)

        node = start_node("first")
        for restart, fault in enumerate(["killed", "exception", "hang"]):
            trains_in(restart)
            (tmp_path / "fault").write_text(fault)
        trains_in(3)
        node.kill()
        node = start_node("second")
        trains_in(4)
        node.terminate()
        job.until(lambda: "restart 5: in backoff" in job.output)
        job.until(lambda: len(records(tmp_path)) == 5)
        launcher.terminate()
        job.exit_status(launcher)
    found = records(tmp_path)
    assert [(one["code"], one["culprit"], one["ranks"], one["hosts"]) for one in found] == [
        *((code, 0, [0], ["first"]) for code in ("killed", "exception", "hang", "lost_host")),
        ("preempted", 0, [0], ["second"]),
        ("preempted", -1, [], [socket.gethostname()]),
    ]
    assert found[2]["limit"]["setting"] == "timeouts.round" and found[3]["limit"]["seconds"] == 10
    logged = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert [one["cause"] for one in logged if one["event"] == "failure"] == [one["cause"] for one in found]
    text = fthsdp("status", tmp_path / "run").output
    for words in ("SIGKILL", "a bad batch", "faulty_script.py:", "(timeouts.round)", "lost_host", "SIGTERM"):
        assert words in text, text


def test_an_unchanged_script_keeps_its_failures_beside_a_busy_metrics_port(tmp_path):
    script = (
        "import os\nif not os.path.exists('killed'):\n    os.mkdir('killed')\n    os.kill(os.getpid(), 9)"
    )
    (tmp_path / "train.py").write_text(script)
    with socket.create_server(("127.0.0.1", 0)) as busy:
        variables = {"FTHSDP_METRICS_PORT": str(busy.getsockname()[1] + 1), "FTHSDP_PRELOAD": "off"}
        with closing(Processes(tmp_path, FTHSDP_LOG="events.jsonl", **variables)) as job:
            for _ in range(2):
                launcher = job.fthsdp("launch", "--standalone", "--max-restarts=1", "train.py")
                assert job.exit_status(launcher) == 0, job.output
            assert "FTHSDP_METRICS_PORT" in job.output
    assert [(one["code"], one["outcome"]) for one in records(tmp_path)] == [("killed", "restarted")]
    assert json.loads((tmp_path / "events.jsonl").read_text())["code"] == "killed"


@pytest.mark.timeout(900)
def test_a_loss_spike_is_undone_from_a_launch_with_an_empty_disk(tmp_path):
    run, place = tmp_path / "run", tmp_path / "volume"
    with closing(Processes(tmp_path)) as job:
        job.patience_s = 300.0

        def launch(until, *options):
            shutil.rmtree(run, ignore_errors=True)
            (tmp_path / "until").write_text(str(until))
            assert job.exit_status(job.fthsdp("launch", "--replicas=1", *options, "--", SCRIPT)) == 0, (
                job.output
            )
            return status(tmp_path)

        (tmp_path / "fault").write_text("killed")
        first = launch(8, "--checkpoints", place)
        second = launch(10, "--checkpoints", place)
        assert second["failure_counts"] == {"killed": 1} and "between launches" in second["lost_seconds"]
        assert second["goodput"] * second["elapsed_seconds"] > first["goodput"] * first["elapsed_seconds"]
        assert len(list(place.glob("*/step-*"))) == 3 and len(list(place.glob("*/initial"))) == 1
        assert f"fthsdp tell {run} go-back 6" in fthsdp("tell", run, "skip", 7, 9).output
        assert "6, 8, 10" in fthsdp("tell", run, "go-back", 4).output
        options = shlex.split(re.search("--checkpoints .*", fthsdp("tell", run, "go-back", 6).output)[0])
        *earlier, _ = trained(job)
        assert launch(9, *options)["saved"]["step"] == 9 and os.path.exists(options[-1])
        assert set(trained(job)[-3:]).isdisjoint(earlier), "steps 1 to 6 are kept, and 7 to 9 skipped"


@pytest.mark.timeout(900)
def test_a_launch_with_an_empty_disk_keeps_an_order_to_stop_and_an_excluded_host(tmp_path):
    run, place = tmp_path / "run", tmp_path / "volume"
    (tmp_path / "until").write_text("10000")
    with closing(Processes(tmp_path)) as job:
        job.patience_s = 300.0

        def launch():
            shutil.rmtree(run, ignore_errors=True)
            return job.fthsdp("launch", "--replicas=1", "--checkpoints", place, "--", SCRIPT)

        first = launch()
        job.until(lambda: len(trained(job)) > 3)
        HostRecords(run).write("broken", excluded_by="operator")
        goal = len(trained(job)) + 20
        assert fthsdp("tell", run, "stop", goal).exit_code == 0
        job.until(lambda: f'"stop":{goal}' in "".join(map(Path.read_text, place.glob("history-*.json"))))
        first.terminate()
        job.exit_status(first)
        assert status(tmp_path)["step"] < goal
        assert job.exit_status(launch()) == 0, job.output
        assert status(tmp_path)["step"] == goal and HostRecords(run)["broken"].excluded_by == "operator"
        (tmp_path / "until").write_text(str(goal + 2))
        assert job.exit_status(launch()) == 0 and status(tmp_path)["step"] == goal + 2, job.output
