"""``fthsdp validate`` from a job file to its report, with runs that take seconds."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from emulator.forecast.job_file import read_job
from emulator.forecast.runs import ResultCache, Task, carry_out
from emulator.forecast.seed import run_seed
from emulator.forecast.validate import DRILL_STEPS, drill_of
from fthsdp.cli import main

JOB = """\
name: tiny & <b>bold</b>
cluster: {gpus: 4}
model: {parameters: 1e8}
layout: {replicas: 2}
failures: {mtbf_minutes: 3, restart_seconds: 60}
runtime: {checkpoint_every: 2}
accept: {effective_training_time: 0.3, lost_steps: 3000}
run: {hours: 0.25, seeds: 2}
"""


def _fthsdp(capsys, *words):
    """(exit status, standard output, standard error)"""
    with pytest.raises(SystemExit) as ended:
        main([*map(str, words)])
    said = capsys.readouterr()
    return ended.value.code, said.out, said.err


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """With a job file, and what its validation left."""
    folder = tmp_path_factory.mktemp("validate")
    (folder / "job.yaml").write_text(JOB)
    with pytest.raises(SystemExit) as ended:
        main(["validate", str(folder / "job.yaml"), "--out", str(folder / "out"), "--jobs", "2", "-q"])
    assert ended.value.code == 0
    return folder


@pytest.mark.slow
def test_validate_writes_a_report_figures_and_a_replayable_run(folder, capsys):
    assert {path.name for path in (folder / "out").iterdir()} == {
        "report.html", "summary.json", "seed-0", "seeds"
    }  # fmt: skip
    assert _fthsdp(capsys, "replay", "-q", folder / "out/seed-0")[0] == 0


@pytest.mark.slow
def test_the_same_job_gives_the_same_figures_wherever_it_runs(folder, capsys, monkeypatch):
    """In this process, without what was kept."""
    found = json.loads((folder / "out/summary.json").read_text())
    monkeypatch.setattr("emulator.forecast.runs._here", lambda tasks, jobs, bar: _inline(tasks))
    status, out, _ = _fthsdp(
        capsys, "validate", folder / "job.yaml", "--out", folder / "other", "--json", "-q"
    )
    assert status == 0 and json.loads(out) == found
    assert found["go"] and len(found["seeds"]) == 2 and found["seeds"][0][2] >= 2


def _inline(tasks):
    return ((number, run_seed(*task)) for number, task in enumerate(tasks))


@pytest.mark.slow
def test_finished_runs_are_reused_and_not_repeated(folder, capsys, monkeypatch):
    monkeypatch.setattr("emulator.forecast.runs.run_seed", None)  # whoever calls it fails
    status, out, _ = _fthsdp(capsys, "validate", folder / "job.yaml", "--out", folder / "out", "-q")
    assert status == 0 and out.startswith("GO")


@pytest.mark.slow
def test_a_closed_pipe_keeps_the_exit_status_and_a_full_disk_is_one_line(folder):
    """A pipe that nobody reads, and a full disk."""
    start = "from fthsdp.cli import main; main()"
    words = [sys.executable, "-c", start, "validate", "job.yaml", "--out", "out", "-q"]
    reads, writes = os.pipe()
    os.close(reads)
    assert subprocess.run(words, stdout=writes, cwd=folder, check=False).returncode == 0
    os.close(writes)
    with open("/dev/full", "w") as full:
        found = subprocess.run(words, stdout=full, stderr=-1, text=True, cwd=folder, check=False)
    assert found.returncode == 2 and found.stderr.count("\n") == 1
    assert "cannot write to standard output: No space left on device; the answer is in" in found.stderr


@pytest.mark.slow
def test_a_damaged_cached_run_is_repeated(tmp_path, folder):
    from emulator.forecast.job_file import read_job

    task = Task(read_job(folder / "job.yaml"), 1)
    kept = ResultCache(tmp_path)
    (tmp_path / f"{task.name}.json").write_text('{"seed": 1')
    assert kept.get(task) is None
    (again,) = carry_out([task], ResultCache(folder / "out/seeds"), 1, "local", lambda steps: None)
    kept.put(task, again)
    assert kept.get(task) == again


def test_a_call_that_was_interrupted_in_its_first_run_can_be_repeated(tmp_path, capsys):
    (tmp_path / "out/seed-0").mkdir(parents=True)
    (tmp_path / "job.yaml").write_text(JOB.replace("gpus: 4", "gpus: 4, hbm_gib: 16"))
    assert _fthsdp(capsys, "validate", tmp_path / "job.yaml", "--out", tmp_path / "out")[0] == 1


def test_a_folder_that_cannot_be_made_is_reported_before_the_first_run(tmp_path):
    (tmp_path / "out").touch()
    with pytest.raises(FileExistsError):
        ResultCache(tmp_path / "out" / "seeds")
    with pytest.raises(NotADirectoryError):
        ResultCache(tmp_path / "out")


@pytest.mark.slow
def test_the_report_loads_no_external_resources(folder):
    text = (folder / "out/report.html").read_text()
    page = text[: text.index('<script type="application/json" id="figures">')]
    assert "default-src 'none'" in page and not re.search(r'(?:src|href)="', page)
    assert "tiny &amp; &lt;b&gt;bold" in page and "<b>bold" not in text


@pytest.mark.parametrize(
    "change, reason",
    [
        (("gpus: 4", "gpus: 4, hbm_gib: 16"), "GPU memory: "),
        (("gpus: 4", "gpus: 4, host_gbps: 0.001"), "catch-up: "),
        (("checkpoint_every: 2", "timeouts: {lease: 20}"), "set runtime.timeouts to lease: 75"),
    ],
)
def test_a_job_that_cannot_work_is_a_no_go_at_once(tmp_path, capsys, change, reason):
    (tmp_path / "job.yaml").write_text(JOB.replace(*change))
    status, out, err = _fthsdp(capsys, "validate", tmp_path / "job.yaml", "--out", tmp_path / "out")
    assert status == 1 and out.startswith("NO-GO") and reason in out and not err
    assert reason in (tmp_path / "out/report.html").read_text().partition("</section>")[0]


@pytest.mark.parametrize(
    "words, said",
    [
        (["none.yaml"], "none.yaml: no such file; check the path"),
        (["job.yaml", "--seeds", "0"], "--seeds 0 does not fit; write 1 or more"),
        (["job.yaml", "--hours", "-1"], "--hours -1 does not fit; write a number above 0, as 12"),
        (["job.yaml", "--jobs", "0"], "--jobs 0 does not fit; write 1 to 1024"),
        (["bad.yaml"], "bad.yaml, line 2: cluster.gpu is no setting; did you mean gpus?"),
        (["job.yaml", "--out", "job.yaml"], "--out job.yaml is a file; name a folder"),
        (["job.yaml", "--out", "."], "--out . is not empty and holds no earlier report; name a new"),
    ],
)
def test_bad_input_gives_a_one_line_error(tmp_path, capsys, monkeypatch, words, said):
    monkeypatch.chdir(tmp_path)
    Path("job.yaml").write_text(JOB)
    Path("bad.yaml").write_text(JOB.replace("gpus", "gpu"))
    status, out, err = _fthsdp(capsys, "validate", *words)
    assert status == 2 and not out and err.startswith(f"fthsdp validate: {said}") and err.count("\n") == 1


@pytest.mark.slow
def test_a_ray_cluster_gives_the_same_figures(folder, capsys):
    pytest.importorskip("ray", reason="it runs in .ci/ray")
    words = [
        "validate",
        folder / "job.yaml",
        "--out",
        folder / "cluster",
        "--engine",
        "ray",
        "--jobs",
        1,
        "-q",
    ]
    assert _fthsdp(capsys, *words)[0] == 0
    assert (folder / "cluster/summary.json").read_bytes() == (folder / "out/summary.json").read_bytes()


@pytest.mark.parametrize("name", ["report.html", "sweep.html", "summary.json", "seeds/a.csv", "seed-0/a.pt"])
def test_an_output_folder_with_unrelated_files_is_refused(tmp_path, capsys, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    Path("job.yaml").write_text(JOB)
    mine = Path("out", name)
    mine.parent.mkdir(parents=True)
    mine.write_text("mine")
    status, _, err = _fthsdp(capsys, "validate", "job.yaml", "--out", "out")
    assert status == 2 and "holds an unrelated" in err and mine.read_text() == "mine"


@pytest.mark.slow
def test_the_drill_of_a_job_with_quick_restarts_commits_its_steps(tmp_path):
    (tmp_path / "job.yaml").write_text(
        "cluster: {gpus: 3, gpus_per_host: 1}\nmodel: {parameters: 1e6, step_seconds: 0.5}\n"
        "layout: {replicas: 3}\nfailures: {restart_seconds: 2}\n"
    )
    drill = run_seed(drill_of(read_job(tmp_path / "job.yaml")), 0)
    assert not drill.failures and 0 < drill.faults < DRILL_STEPS, drill.faults
