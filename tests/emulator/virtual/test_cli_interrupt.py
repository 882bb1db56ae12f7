"""Sends real SIGINT and SIGTERM signals to a process in the middle of a run."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import faultinject
from tests.emulator.virtual.fake_run import ARGS

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = """
import sys
from emulator.virtual.runs import run
from fthsdp.cli import main
from tests.emulator.virtual.fake_run import FakeEmulation
class Waiting(FakeEmulation):
    waits = True
run.make_emulation = Waiting
main(["emulate", *sys.argv[1:]])
"""


@pytest.mark.slow
@pytest.mark.parametrize("sent", [signal.SIGINT, signal.SIGTERM])
def test_sigint_and_sigterm_both_save_the_partial_run(tmp_path, sent):
    command = [sys.executable, "-c", PROGRAM, *ARGS, "--faults", "table", "--run-dir", "mine"]
    environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin", "TERM": "dumb"}
    process = subprocess.Popen(
        command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout.readline() == "running\n"
    process.send_signal(sent)
    _, told = process.communicate(timeout=60)
    assert process.returncode == 130, told
    assert "interrupted at step" in told and "Traceback" not in told
    found = json.loads((tmp_path / "mine" / "summary.json").read_text())
    assert found["interrupted"] and found["steps_committed"] > 0
    assert faultinject.load(tmp_path / "mine" / "schedule.json").faults
    assert json.loads((tmp_path / "mine" / "trace.perfetto.json").read_text())["traceEvents"]
