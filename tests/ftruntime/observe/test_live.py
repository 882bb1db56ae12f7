"""A job of real processes, seen from outside: status, metrics and log through a kill and a return."""

import json
import os
import signal
import subprocess
import sys
import urllib.request
from threading import Thread

import msgspec
import pytest
from click.testing import CliRunner

from emulator.virtual.workers.ports import free_port
from fthsdp.commands.status import status
from ftruntime.observe import Observe
from ftruntime.stores.query import Connect, look
from tests.ftruntime.driver.cluster import CONFIG, Cluster
from tests.ftruntime.stores.served import TOKEN

pytestmark = pytest.mark.slow

ONE_RANK = msgspec.structs.replace(CONFIG, ranks_per_replica=1)
SLOW_BPS = 1000.0  # the state of a toy takes a second or two, so that the fetch can be seen


@pytest.fixture
def job(tmp_path):
    """Three replicas; each has a log and metrics."""
    ports = [free_port() for _ in range(3)]

    def more(replica):
        log = tmp_path / f"log-{replica}.jsonl"
        observe = Observe(log=str(log), metrics_port=ports[replica], publish_s=0.1)
        return {"observe": observe, "bulk_bps": SLOW_BPS}

    cluster = Cluster(tmp_path, ONE_RANK, rest_s=2.0, more=more)
    cluster.ports = ports
    yield cluster
    cluster.close()


def _look(job):
    return look(Connect(f"{job.endpoint.host}:{job.endpoint.port}", "job", TOKEN))


def _metric(job, replica, name):
    """Sum of a metric's samples on the page that ``replica`` serves."""
    url = f"http://127.0.0.1:{job.ports[replica]}/metrics"
    lines = urllib.request.urlopen(url, timeout=10).read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name))


def _log(job, replica):
    return [json.loads(line) for line in (job.folder / f"log-{replica}.jsonl").read_text().splitlines()]


def test_status_shows_a_kill_with_its_cause_and_then_the_return(job):
    job.everyone(3)
    job.until(lambda: [r["state"] for r in _look(job)["replicas"]] == ["up"] * 3)
    before = _look(job)
    assert before["status"] == "running" and before["step"] >= 3 and before["lineage"]
    assert before["failures"] == [] and before["replicas"][1]["phase"]
    job.until(lambda: _metric(job, 0, "fthsdp_commits_total") >= 3)
    assert _metric(job, 0, "fthsdp_contributors") == 3

    job.kill(2, 0, signal.SIGKILL)
    job.until(lambda: _look(job)["replicas"][2]["state"] == "down" and "SIGKILL" in _cause(job))
    job.until(lambda: len(_look(job)["failures"][0]["seen_by"]) > 1)
    seen = _look(job)
    assert "SIGKILL" in seen["replicas"][2]["cause"]
    assert [f["culprit"] for f in seen["failures"]] == [2], "one row for the failure, whoever has seen it"
    job.until(lambda: _metric(job, 0, 'fthsdp_failures_total{culprit="2"') >= 1)

    states = []

    def back():
        replica = _look(job)["replicas"][2]
        if replica["state"] == "catching up":
            states.append((replica["staged"], replica["ranges"], replica["behind"]))
        return replica["state"] == "up" and replica["incarnation"] == 2

    job.until(back)
    assert any(ranges == 4 and 0 < staged <= 4 for staged, ranges, _ in states), states
    assert _look(job)["replicas"][2]["cause"] == ""

    events = _log(job, 0)
    lost = [e for e in events if e["event"] in ("peer-lost", "lease-ended")]
    assert lost and all(e["culprit"] == 2 and e["cause"] for e in lost)
    assert sum(e["event"] == "commit" for e in events) >= 3
    assert {"begin", "voted", "apply"} <= {e["phase"] for e in events if e["event"] == "phase"}
    assert any(e["event"] == "staged" for e in _log(job, 2))


def test_the_status_command_prints_a_table_and_json(job, monkeypatch):
    job.everyone(2)
    job.until(lambda: [r["state"] for r in _look(job)["replicas"]] == ["up"] * 3)
    monkeypatch.setenv("FTHSDP_TOKEN", TOKEN)
    at = f"{job.endpoint.host}:{job.endpoint.port}"
    table = CliRunner().invoke(status, [at])
    assert table.exit_code == 0 and "3 of 3 replicas up" in table.output, table.output
    found = json.loads(CliRunner().invoke(status, [at, "--json"]).output)
    assert [r["incarnation"] for r in found["replicas"]] == [1, 1, 1]
    other = CliRunner().invoke(status, [at, "--job", "another"])
    assert other.exit_code == 1 and "does not answer" in other.output


def test_the_live_page_follows_a_real_job(job):
    job.everyone(2)
    job.until(lambda: [r["state"] for r in _look(job)["replicas"]] == ["up"] * 3)
    words = ["status", f"{job.endpoint.host}:{job.endpoint.port}", "--serve", "0", "--every", "0.1"]
    follower = subprocess.Popen(
        [sys.executable, "-c", "from fthsdp.cli import main; main()", *words],
        env={**os.environ, "FTHSDP_TOKEN": TOKEN}, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        url = follower.stderr.readline().rpartition(" ")[2].strip()
        frames = []
        Thread(target=_read, args=(f"{url}events", frames), daemon=True).start()
        job.until(lambda: frames)
        assert frames[0]["states"] == ["up"] * 3 and frames[0]["step"] >= 2
        follower.send_signal(signal.SIGINT)
        assert follower.wait(60) == 130
    finally:
        follower.kill()


def _read(url, frames):
    """The first frame of a page's events."""
    with urllib.request.urlopen(url, timeout=60) as events:
        frames.append(next(json.loads(line[6:]) for line in events if line.startswith(b"data: ")))


def _cause(job):
    return _look(job)["replicas"][2]["cause"]
