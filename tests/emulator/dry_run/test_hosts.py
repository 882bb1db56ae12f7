"""A rehearsal that spans hosts, and what it refuses."""

import contextlib
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from emulator.dry_run.hosts import check_memory, described, set_up
from fthsdp.cli import main
from ftruntime.launch.job import Options
from ftruntime.protocol.errors import ConfigError
from tests.emulator.dry_run.dry_run_hosts import rehearse
from tests.processes import FTHSDP, Processes, free_port_pair


@pytest.mark.slow
def test_a_job_on_mock_nodes_loses_a_rank_and_a_host_and_passes_the_check(tmp_path):
    assert "fthsdp check passes" in list(rehearse(tmp_path / "site", 2, 2, 2))[-1]
    assert not (tmp_path / "site" / "run").exists()


@pytest.mark.slow
def test_a_launcher_with_mock_nodes_unfolds_a_pipeline_and_writes_the_summary(tmp_path):
    port, file = free_port_pair(), tmp_path / "summary.json"
    words = f"--replicas 1 --ranks 16 --ranks-per-node 16 --interface lo --port {port} --slowdown 8"
    words += f" --folder {tmp_path}/run --json {file} --compute-mib 0.25"
    program = (Path(__file__).parents[1] / "gpu/pipeline_program.py").read_text()
    (tmp_path / "train.py").write_text(program + "torch.ones(1 << 17, device=local_device()).sin()\n")
    with contextlib.closing(Processes(tmp_path, FTHSDP_TOKEN="a" * 16, FTHSDP_MOCK_GPU="h100:8")) as job:
        job.patience_s = 600
        launcher = job.start(*FTHSDP, "launch", *words.split())
        node = job.start(*FTHSDP, "node", f"127.0.0.1:{port}", "--", "train.py")
        assert job.exit_status(launcher) == job.exit_status(node) == 0, job.output
        assert "as with --unfold 8" in job.output
    summary = json.loads(file.read_text())
    assert summary["step"]["seconds"] and summary["operations"]["skipped"]
    assert summary["load"]["figures"]["start"]["store_connections"]["count"] == 16


def test_a_rehearsal_keeps_away_from_the_jobs_folder_checkpoints_and_store(tmp_path):
    real = Options(
        ranks=4, ranks_per_node=2, folder=tmp_path / "run", checkpoints="s3://a/b", store="etcd://c:1"
    )
    options, _ = set_up(real, "h100:2", None)
    assert (options.folder.name, options.checkpoints, options.store) == ("run-rehearsal", "", "")
    assert set_up(real, "h100:2", None)[0] == options, "a launcher may be restarted"
    with pytest.raises(ConfigError, match="holds something other than this dry run"):
        set_up(real, "a100:2", None)
    with pytest.raises(ConfigError, match="the job has real GPUs"):
        described(real.folder, "h100:2")
    with pytest.raises(ConfigError, match="the job has mock GPUs h100:2"):
        described(options.folder, "h100:4")


def test_a_size_that_cannot_fit_is_refused_with_the_estimate():
    with pytest.raises(ConfigError, match=r"10,000,000 ranks need about \d+\.\d GiB"):
        check_memory(10**7)


def test_a_size_beyond_the_limit_of_the_control_group_is_refused(monkeypatch):
    monkeypatch.setattr("emulator.dry_run.hosts.host_bytes", lambda: 1 << 28)
    with pytest.raises(ConfigError, match=r"0\.2 GiB are free"):
        check_memory(1)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("launch --mock-gpu h100:8", "use fthsdp run --replicas"),
        ("launch --mock-gpu h100:4 --ranks 2 --ranks-per-node 2", "write h100:2"),
        ("launch --random-faults 2", "give --mock-gpu too"),
        ("launch --json summary.json", "give --mock-gpu too"),
        ("launch --mock-gpu h100 --json no/summary.json", "there is no folder no"),
        ("launch --mock-gpu h100 --compute-mib nan", "nan is no number"),
        ("launch --slowdown 2", "give --mock-gpu too"),
        ("node 127.0.0.1:9 --mock-gpu gtx -- -m train", "there is no mock GPU 'gtx'"),
    ],
)
def test_bad_input_gives_one_line(words, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    answer = CliRunner().invoke(main, words.split(), env={"FTHSDP_TOKEN": "a" * 16})
    assert answer.exit_code == 2 and line in answer.output and not list(tmp_path.iterdir())
