"""The adapter refuses the releases of torchtitan that its extra excludes, and keeps the longer timeout."""

import sys
import tomllib
from contextlib import nullcontext

import pytest
from packaging.requirements import Requirement

from fthsdp import ConfigError
from fthsdp.adapters import versions
from tests.processes import ROOT, Processes

TIMEOUTS = """
from benchmarks.training.titan import case_config
from pathlib import Path
import torch
from fthsdp.titan import FaultTolerantTrainer

config = case_config("llama3", {}, layers=1, steps=2, folder=Path("outputs"), flags=[])
config.comm.train_timeout_seconds, config.comm.init_timeout_seconds = 10, 700
trainer = FaultTolerantTrainer(config)
trainer.train()
gloo = torch.distributed.group.WORLD._get_backend(torch.device("cpu"))
assert gloo.options._timeout.total_seconds() >= 700, gloo.options._timeout
trainer.close()
"""


@pytest.mark.parametrize(
    ("version", "works"),
    [("0.3.0", True), ("0.5.1", True), ("0.6.0", False), ("0.10.0", False)],
)
def test_the_adapter_and_the_extra_admit_the_same_releases(monkeypatch, version, works):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert (version in Requirement(*extras["torchtitan"]).specifier) == works
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr(versions.metadata, "version", lambda package: version)
    with nullcontext() if works else pytest.raises(ConfigError, match=f"{version}.*0.3 to 0.5"):
        versions.check_torchtitan()


@pytest.mark.slow
@pytest.mark.titan
def test_the_first_step_does_not_shorten_the_timeout_of_collectives(tmp_path):
    (tmp_path / "train.py").write_text(TIMEOUTS)
    with Processes(tmp_path, FTHSDP_PRELOAD="benchmarks") as job:
        job.fthsdp("launch", "--replicas=1", "--max-restarts=0", "--", "train.py")
        assert job.statuses() == [0], job.diagnosis()
