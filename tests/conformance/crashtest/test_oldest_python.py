"""A crash test and a dry run may start an older Python without fthsdp. ``.ci/oldest 3.10`` runs this file."""

import os
import shutil
from pathlib import Path

import pytest

from conformance.crashtest.findings import Aspect
from tests.processes import ROOT, Processes

PYTHON = os.environ.get("OLDEST_PYTHON", "")
SCRIPTS = Path(__file__).parent / "scripts"
KILL = {"kind": "job_killed", "step": 7, "point": "apply.begin"}
TOO_OLD = f"{PYTHON} is too old for mock GPUs and the Trainer: name Python 3.14 or newer"
STARTS_IT = f"""
import subprocess, torch
subprocess.run([{PYTHON!r}, "-c", "open('kept.txt', 'w').write('changed')"], check=True)
print("it reads", open("kept.txt").read())
print(subprocess.run([{PYTHON!r}, "-c", "import torch"], stderr=subprocess.PIPE, text=True).stderr)
weight = torch.ones(2, device="cuda", requires_grad=True)
optimizer = torch.optim.SGD([weight])
for _ in range(3):
    weight.sum().backward()
    optimizer.step()
"""

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not PYTHON, reason="needs Python 3.10: .ci/oldest")]


@pytest.fixture(autouse=True)
def without_the_checkout(monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)


@pytest.fixture
def tested(crashtest):
    def test(command, **options):
        print(report := crashtest(command, folder=SCRIPTS, check=False, **options))
        for failure in report.failures:
            shutil.rmtree(failure.output.parents[1], ignore_errors=True)
        return report

    return test


def test_a_bug_is_found_beside_msgspec_and_another_release(tested, tmp_path):
    """They must not be imported: our modules that use them need a newer Python."""
    for name in ("msgspec", "ftruntime"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('it was imported')")
    command = f'PYTHONPATH="$PYTHONPATH:{tmp_path}" exec {PYTHON} plain.py scheduler'
    (failure,) = tested(["sh", "-c", command], faults=[KILL]).failures
    (names,) = [finding.names for finding in failure.findings if finding.aspect is Aspect.OTHER]
    assert "LambdaLR.last_epoch in scheduler" in names


def test_a_right_script_passes_errors_and_resumes_by_an_argument(tested):
    faults = [
        KILL | {"kind": "out_of_memory", "rank": [0, 0], "step": 4},
        KILL | {"kind": "disk_full", "rank": [0, 0], "step": 5, "duration": 0.5},
        KILL | {"step": 10},
    ]
    report = tested(f"{PYTHON} plain.py awkward", resume="{file}", faults=faults)
    assert report.ok and report.status(Aspect.OTHER) == "held"


def test_its_own_torchrun_passes(tested):
    command = f"{PYTHON} -m torch.distributed.run --standalone --nproc-per-node 2 resumed.py"
    report = tested(command, faults=[KILL | {"step": 5}])
    assert report.ok and report.status(Aspect.GRADIENTS) == "held"


def test_it_runs_a_reference(tested):
    report = tested(f"{PYTHON} ported.py", reference=f"{PYTHON} ported.py peek", cases=0)
    assert report.ok and report.reference == 8


def test_it_is_refused_on_mock_gpus(tmp_path):
    shutil.copy(ROOT / "examples/resume_bug.py", tmp_path)
    with Processes(tmp_path) as test:
        test.fthsdp("crashtest", "--mock-gpu", "h100", "--", PYTHON, "resume_bug.py")
        assert test.statuses() == [3] and TOO_OLD in test.output, test.diagnosis()


def test_in_a_dry_run_it_changes_no_file_and_gets_no_torch(tmp_path):
    (tmp_path / "train.py").write_text(STARTS_IT)
    (tmp_path / "kept.txt").write_text("kept")
    with Processes(tmp_path) as run:
        run.fthsdp("run", "--mock-gpu", "h100", "--", "train.py")
        assert run.statuses() == [0], run.diagnosis()
        assert "it reads changed" in run.output and TOO_OLD in run.output
    assert (tmp_path / "kept.txt").read_text() == "kept"
