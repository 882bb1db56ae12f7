"""A launched script that trains without joining the job is stopped at its first optimizer step."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import fthsdp
from ftruntime import copies
from ftruntime.launch.local_ranks import start_python

ROOT = Path(__file__).resolve().parents[2]
PLAIN = """
import torch
weight = torch.ones(1, requires_grad=True)
weight.sum().backward()
torch.optim.SGD([weight]).step()
open("trained", "w")
"""


@pytest.mark.slow
def test_a_plain_script_under_the_launcher_is_stopped_with_the_remedy(tmp_path):
    (tmp_path / "plain.py").write_text(PLAIN)
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--", "plain.py"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=tmp_path, env=environment)
    assert done.returncode == 1 and not (tmp_path / "trained").exists()
    assert "each replica would train its own copy: import fthsdp's Trainer" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr


def test_a_new_process_is_watched_and_keeps_its_own_path_and_sitecustomize(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("OWN = True")
    paths = f"{tmp_path}{os.pathsep}{ROOT}"
    code = (
        "import os, sys, sitecustomize; assert sitecustomize.OWN and 'torch' not in sys.modules; "
        f"assert os.environ['PYTHONPATH'] == {paths!r}; assert 'after_import' in repr(sys.meta_path)"
    )
    with (tmp_path / "errors").open("wb") as errors:
        rank = start_python(["-c", code], {"PYTHONPATH": paths, "FTHSDP_REPLICAS": "2"}, errors)
    assert (rank.wait(60), (tmp_path / "errors").read_text()) == (0, "")


def test_a_step_on_zeros_and_a_script_with_a_driver_or_the_package_are_let_through(monkeypatch):
    own_driver = type("Driver", (), {})
    monkeypatch.setattr("ftruntime.driver.process.Driver", own_driver)  # other tests leave real ones
    weight = torch.ones(2, requires_grad=True)
    optimizer = torch.optim.SGD([weight])
    optimizer.register_step_pre_hook(copies._refuse_step)
    weight.grad = torch.zeros(2)
    optimizer.step()
    with pytest.raises(SystemExit):
        optimizer.step(closure=lambda: 0.0)
    weight.grad = torch.ones(2)
    with pytest.raises(SystemExit):
        optimizer.step()
    driver = own_driver()
    optimizer.step()
    del driver
    monkeypatch.setattr(sys.modules["__main__"], "fthsdp", fthsdp, raising=False)
    optimizer.step()
