"""Tests that each mistake in a job file gives one line with the line number, the value and the remedy."""

import os
import re
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from emulator.forecast.emulated import faults_of, mtbf_seconds
from emulator.forecast.job_file import read_job
from ftruntime.protocol.errors import ConfigError
from tests.forecast_inputs import parse_job

JOBS = sorted((Path(__file__).parents[3] / "examples/jobs").glob("*.yaml"))
DOCS = Path(__file__).parents[3] / "docs"
SMALL = """\
cluster:
  gpus: 64
model:
  parameters: 7e9
layout:
  replicas: 4
"""


def _complaint(text):
    with pytest.raises(ConfigError) as raised:
        parse_job(text)
    assert "\n" not in str(raised.value)
    return str(raised.value)


@pytest.mark.parametrize("path", JOBS, ids=lambda path: path.stem)
def test_the_examples_can_be_read(path):
    job = read_job(path)
    assert job.name and job.layout.replicas * job.ranks_per_replica == job.cluster.gpus


def test_the_table_of_published_runs_has_the_figures_that_the_program_prints():
    program = [sys.executable, "benchmarks/forecasts/published_clusters.py"]
    printed = subprocess.run(
        program, cwd=DOCS.parent, env={**os.environ, "PYTHONPATH": "."}, stdout=-1, text=True
    )
    shown, computed = (
        [re.findall(r"\d+(?:\.\d+)?", line) for line in text.splitlines()]
        for text in ((DOCS.parent / "emulator/forecast/README.md").read_text(), printed.stdout)
    )
    assert len(computed) >= 7 and not [figures for figures in computed if figures not in shown]


def test_a_minimal_job_file_is_accepted():
    job = parse_job(SMALL)
    assert (job.ranks_per_replica, job.min_replicas, job.model.parameters) == (16, 2, 7e9)


def test_values_of_a_log_stay_text():
    job = parse_job(SMALL + "failures: {trace_keep: {2: [No, 007, 12:30]}}")
    assert job.failures.trace_keep == {"2": ("No", "007", "12:30")}


def test_a_job_file_may_be_json():
    text = '{"cluster": {"gpus": 8}, "model": {"parameters": 1e9}, "layout": {"replicas": 2}}'
    assert parse_job(text).ranks_per_replica == 4


ALIASES = "\n".join(f"a{n}: &a{n} [{f'*a{n - 1}, ' * 9}]" for n in range(1, 12))
# (what is added to the short file, what is said)
ADDED = (
    ("  replica_size: 3", ", line 7: layout.replica_size is no setting; did you mean replicas?"),
    ("  replicas: 5", ", line 7: layout.replicas stands on line 6 already; keep one of them"),
    ("  ranks_per_replica: 17", ", line 7: layout.ranks_per_replica 17 x 4 replicas are 68 GPUs"),
    ("  min_replicas: 5", ", line 7: layout.min_replicas 5 is more than layout.replicas 4"),
    (
        "runtime: {timeouts: {chunks: 3}}",
        ", line 7: runtime.timeouts.chunks is no time-out; did you mean chunk",
    ),
    ("runtime: {catch_up: ask}", ', line 7: runtime.catch_up "ask" does not fit: write tap or zeros'),
    ("runtime: {timeouts: {chunk: -1}}", ", line 7: runtime.timeouts.chunk -1 does not fit"),
    ("failures: {trace: x, mtbf_minutes: 3}", ", line 7: failures.mtbf_minutes contradicts failures.trace"),
    ("plan: &p {days: *p}", ', line 7: "plan" is too large or too deep, with its aliases expanded'),
    (f"a0: &a0 [1]\n{ALIASES}", ", line 7: "),
    ("plan: {days: !!bool maybe}", ": is not YAML"),
    ("plan: {start: soon}", ', line 7: plan.start "soon" does not fit: write a date'),
    (f"run: {{seeds: {10**400}}}", ", line 7: run.seeds 1000"),
    ("plan: {maintenance_hours: 800}", ", line 7: plan.maintenance_hours 800 does not fit"),
    ("failures: {trace_causes: {fan: free}}", ", line 7: failures.trace_causes"),
    ("recorded: []", ", line 7: recorded is no setting"),
    ("failures: {bursts: 3}", ", line 7: failures.bursts 3 does not fit; it is a share"),
    ("failures: {weibull_shape: 0.005}", ", line 7: failures.weibull_shape: 0.005 does not fit; give"),
    ("failures: {offenders: 99}", ", line 7: failures.offenders: 99 does not fit; the job has 8"),
    ("accept: {longest_stall_seconds: .nan}", ", line 7: accept.longest_stall_seconds nan"),
)
OTHERS = (
    (
        SMALL.replace("replicas: 4", "replicas: 5"),
        ", line 6: layout.replicas 5 does not divide cluster.gpus 64",
    ),
    (SMALL.replace("replicas: 4", "replicas: 0"), ", line 6: layout.replicas 0 does not fit"),
    (
        SMALL.replace("gpus: 64", "gpus: many"),
        ', line 2: cluster.gpus "many" does not fit: write a whole number',
    ),
    (SMALL.replace("  gpus: 64", "  hbm_gib: 80"), ", line 1: cluster.gpus is missing; write it"),
    ("cluster: {gpus: 8", ", line 1: is not YAML: "),
    ("- 1", ": [1] is no job; write sections"),
    ("", ": null is no job; write sections"),
)


@pytest.mark.parametrize("text, said", [*((f"{SMALL}{more}\n", said) for more, said in ADDED), *OTHERS])
def test_a_mistake_is_named_with_its_line(text, said):
    assert _complaint(text).startswith(said)


def test_amounts_are_written_with_their_units():
    job = parse_job("""\
cluster: {gpus: "98,304", hbm: 80 GB, nic_gbps: 50 GB/s, host_memory_gib: 2 TB}
model: {parameters: 405B, step: 20s}
layout: {replicas: 12}
runtime: {timeouts: {round: 1.5 min}}
failures: {mtbf: 18 min, restart_seconds: 10 min, repair_hours: 2 days, bursts: 5%}
accept: {effective_training_time: 94%}
""")
    assert (job.cluster.gpus, job.cluster.hbm_gib, job.cluster.host_memory_gib) == (98_304, 80, 2048)
    assert (job.cluster.nic_gbps, job.model.parameters, job.model.step_seconds) == (400, 405e9, 20)
    assert (job.failures.mtbf_minutes, job.failures.restart_seconds, job.failures.repair_hours) == (
        18,
        600,
        48,
    )
    assert (job.failures.bursts, job.accept.effective_training_time) == (0.05, 0.94)
    assert job.runtime.timeouts == {"round": 90}


@pytest.mark.parametrize(
    "wrong, said",
    [
        ("failures: {mtbf: 18}", "failures.mtbf 18 has no unit; write 18 min, or mtbf_minutes: 18"),
        (
            "failures: {mtbf_minutes: 18 GB}",
            '"18 GB" does not fit: GB is no unit of a time; write it as 18 min',
        ),
        (
            "failures: {mtbf_minutes: 18:00}",
            "mtbf_minutes 18:00 does not fit: write it with a unit, as 18 min",
        ),
        ("failures: {mtbf: 1 h, mtbf_minutes: 60}", "failures.mtbf and mtbf_minutes are the same"),
        ("failures: {restart_seconds: soon}", '"soon" does not fit: write a number, as 20 s'),
        ("failures: 18 min", 'failures "18 min" does not fit: write settings below it'),
    ],
)
def test_an_unsuitable_amount_is_quoted_as_written_in_the_error(wrong, said):
    assert said in _complaint(f"{SMALL}{wrong}\n")


def test_a_failure_trace_is_found_beside_the_job_file(tmp_path):
    (tmp_path / "job.yaml").write_text(SMALL + "failures: {trace: seen.csv}\n")
    (tmp_path / "seen.csv").write_text("time,host,cause\n0,a,fan\n600,b,reboot\n1200,a,fan\n")
    job = read_job(tmp_path / "job.yaml")
    assert len(job.recorded) == 3 and mtbf_seconds(job) == 600
    first, second = islice((faults[-1] for faults in faults_of(job, 0) if faults[-1].cause), 2)
    assert first.cause == "fan" and second.at - first.at == pytest.approx(600)
    (tmp_path / "seen.csv").write_text("time,host,cause\n0,a,fan\n")
    with pytest.raises(ConfigError, match="a record needs two failures"):
        read_job(tmp_path / "job.yaml")


def test_a_path_that_is_not_a_readable_file_is_reported(tmp_path):
    for path, said in ((tmp_path, "holds no dry run and no real run"), (tmp_path / "x.yaml", "no such file")):
        with pytest.raises(ConfigError, match=said):
            read_job(path)
    (tmp_path / "b.yaml").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="is not text"):
        read_job(tmp_path / "b.yaml")


@pytest.mark.parametrize(
    "added, said",
    [
        ("failures: {mtbf: 50%}", "% is no unit of a time; write it as 18 min"),
        ("runtime: {timeouts: {chunk: 50%}}", "% is no unit of a time"),
        ("runtime: {chunk: 50%}", "% is no unit of a size"),
        ("  min_replicas: 100%", "% is no unit of a number"),
        ("failures: {bursts: 0.001k}", "k is no unit of a share; write it as 94%"),
        ("failures: {mtbf: 1e999 min}", "inf does not fit"),
    ],
)
def test_an_amounts_unit_must_suit_its_key(added, said):
    assert said in _complaint(SMALL + added)


@pytest.mark.parametrize("text", ["30m", "30 min", "0.5 h"])
def test_a_key_that_begins_with_its_unit_accepts_amounts_of_that_kind(text):
    assert parse_job(f"{SMALL}checkpoints: {{minutes_between: {text}}}").checkpoints.minutes_between == 30
