"""A rehearsal that spans hosts, and what it refuses."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from emulator.rehearsal.hosts import check_memory, described, set_up
from fthsdp.cli import main
from ftruntime.launch.job import Options
from ftruntime.protocol.errors import ConfigError
from tests.gpu.rehearsed_hosts import rehearse


@pytest.mark.slow
def test_a_job_on_mock_nodes_loses_a_rank_and_a_host_and_passes_the_check(tmp_path):
    assert "fthsdp check passes" in list(rehearse(tmp_path / "site", 2, 2, 2))[-1]
    assert not (tmp_path / "site" / "run").exists()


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


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("launch --mock-gpu h100:8", "use fthsdp run --replicas"),
        ("launch --mock-gpu h100:4 --ranks 2 --ranks-per-node 2", "write h100:2"),
        ("launch --random-faults 2", "give --mock-gpu too"),
        ("launch --slowdown 2", "give --mock-gpu too"),
        ("node 127.0.0.1:9 --mock-gpu gtx -- -m train", "there is no mock GPU 'gtx'"),
    ],
)
def test_bad_input_gives_one_line(words, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    answer = CliRunner().invoke(main, words.split(), env={"FTHSDP_TOKEN": "a" * 16})
    assert answer.exit_code == 2 and line in answer.output and not list(tmp_path.iterdir())
