"""A real Prometheus reads the job's metrics and fires the guide's alerts, and no output can end a job."""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from prometheus_client import generate_latest

from emulator.virtual.workers.ports import free_port
from ftruntime.launch._monitoring import Monitoring, Snapshot, metrics
from ftruntime.launch.history import History, Save
from ftruntime.launch.lost_time import Totals
from ftruntime.observe import _background_log
from ftruntime.observe.observed_event import ObservedEvent
from ftruntime.observe.settings import Observe
from ftruntime.observe.sinks import Sinks
from tests.processes import ROOT, Processes

PATH = f"{os.environ['PATH']}:{Path(sys.prefix, 'prometheus/usr/bin')}"
PROMETHEUS, PROMTOOL = (shutil.which(name, path=PATH) for name in ("prometheus", "promtool"))
needs_prometheus = pytest.mark.skipif(
    not (PROMETHEUS and PROMTOOL), reason="needs Debian's package prometheus, which .ci/install unpacks"
)
(RULES,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/operate.md").read_text(), re.DOTALL)
EVENT = ObservedEvent(0.0, "closed", 0, 1, 0, 1, 1, {})


def snapshot(step, saved_at=None, contributors=4, kills=0):
    saves = () if saved_at is None else (Save(step, "", saved_at),)
    history = History(0.0, counts={"killed": kills} if kills else {}, saves=saves)
    return Snapshot(step, 4, contributors, history, Totals(0.0, 75.0, step, {"between launches": 25.0}))


def get(port, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(f"http://127.0.0.1:{port}/{path}", timeout=60) as answer:
        return answer.read().decode()
    return ""


def monitoring_at(port, monkeypatch):
    monkeypatch.setenv("FTHSDP_METRICS_PORT", str(port + 1))
    return contextlib.closing(Monitoring())


@needs_prometheus
@pytest.mark.slow
def test_prometheus_scrapes_the_job_and_alerts_on_an_old_checkpoint(tmp_path, monkeypatch):
    port, api = free_port(), free_port()
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [{"job_name": "llama", "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]}],
    }
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
    (tmp_path / "rules.yml").write_text(RULES)
    with monitoring_at(port, monkeypatch) as job, contextlib.closing(Processes(tmp_path)) as site:
        job.show(snapshot(40, saved_at=time.time() - 86_400, kills=2))
        files = "--config.file=prometheus.yml", "--storage.tsdb.path=data"
        site.start(PROMETHEUS, *files, f"--web.listen-address=127.0.0.1:{api}")
        site.until(lambda: "CheckpointOld" in get(api, "api/v1/alerts"))
        for name, value in {"step": 40, "goodput": 0.75, "failures_total": 2, "checkpoint_step": 40}.items():
            (found,) = json.loads(get(api, f"api/v1/query?query=sum(fthsdp_job_{name})"))["data"]["result"]
            assert float(found["value"][1]) == value


@needs_prometheus
@pytest.mark.slow
@pytest.mark.parametrize(
    ("job_at", "alert"),
    [
        pytest.param(lambda s: snapshot(s, s - s % 1800, kills=s // 7200), None, id="healthy"),
        pytest.param(lambda s: snapshot(s)._replace(totals=None), None, id="no Trainer"),
        pytest.param(lambda s: snapshot(s, 600), "CheckpointOld", id="saves fail"),
        pytest.param(lambda s: snapshot(s), "CheckpointOld", id="never saved"),
        pytest.param(lambda s: snapshot(min(s, 600), s), "JobStalled", id="stalled"),
        pytest.param(lambda s: snapshot(s, s) if s < 600 else None, "JobStalled", id="gone"),
        pytest.param(lambda s: snapshot(s, s, contributors=3), "ReplicaMissing", id="three replicas"),
        pytest.param(lambda s: snapshot(s, s, kills=4 * (s > 10_000)), "FrequentFailures", id="first kills"),
    ],
)
def test_each_trouble_fires_only_its_own_alert_of_the_guide(tmp_path, job_at, alert):
    series = {}
    for second in range(0, 3 * 3600 + 1, 60):
        job = SimpleNamespace(collect=partial(metrics, job_at(second), second))
        text = generate_latest(job).decode() if job_at(second) else ""
        for name, value in re.findall(r"^(fthsdp.*) (\S+)$", text, re.MULTILINE):
            series.setdefault(name, []).append(value)
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "3h",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    inputs = [{"series": name, "values": " ".join(values)} for name, values in series.items()]
    inputs.append({"series": 'fthsdp_job_step{instance="a job that trains on"}', "values": "0+60x180"})
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [firing]}
    (tmp_path / "rules.yml").write_text(RULES)
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [test]}))
    subprocess.run([PROMTOOL, "test", "rules", "test.yml"], cwd=tmp_path, check=True)


def test_the_launcher_warns_once_of_a_busy_port_and_takes_it_when_it_is_free(monkeypatch, capsys):
    port = free_port()
    with monitoring_at(port, monkeypatch) as job:
        with socket.create_server(("127.0.0.1", port)):
            job.show(snapshot(1))
            job.show(snapshot(2))
        assert capsys.readouterr().err.count(f":{port}") == 1
        job.show(snapshot(3))
        assert "\nfthsdp_job_step 3.0\n" in get(port, "metrics")


def test_a_rank_only_warns_of_outputs_that_cannot_be_opened(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with socket.create_server(("127.0.0.1", 0)) as busy:
        wanted = Observe(str(tmp_path / "no" / "log"), metrics_port=busy.getsockname()[1], spans=True)
        with contextlib.closing(Sinks(wanted, 0, 0)) as sinks:
            sinks(EVENT)
    printed = capsys.readouterr().err
    assert all(name in printed for name in ("FTHSDP_LOG", "FTHSDP_METRICS_PORT", "FTHSDP_SPANS"))


def test_a_log_that_nobody_reads_blocks_no_rank(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_background_log, "MAX_WAITING", 3)
    monkeypatch.setattr(_background_log, "DRAIN_S", 0.0)
    os.mkfifo(pipe := tmp_path / "log")
    with contextlib.closing(Sinks(Observe(str(pipe)), 0, 0)) as sinks:
        for _ in range(10):
            sinks(EVENT)
    assert capsys.readouterr().err.count("FTHSDP_LOG") == 1 and len(pipe.read_text().splitlines()) == 3
