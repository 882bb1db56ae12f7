"""The faults that need more than a signal have their effect on a real job, which survives them."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from conformance.crashtest.faults import read_case
from conformance.crashtest.fixture import CrashTester
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.session import CrashTest

pytestmark = pytest.mark.slow
COMMAND = ("fthsdp", "launch", "--replicas", "2", "--", "converted.py")


@pytest.fixture(scope="module")
def test():
    job = CrashTestJob(COMMAND, folder=Path(__file__).parent / "scripts", patience_s=60)
    with (
        contextlib.closing(CrashTester()) as tester,
        contextlib.closing(CrashTest(job, tester.servers)) as made,
    ):
        assert made.prepare(runs=1)
        yield made


def at(step, kind, **fields):
    return {"kind": kind, "step": step, "point": "compute.launch", **fields}


@pytest.mark.parametrize(
    ("faults", "pattern"),
    [
        (
            # The pause leaves the zombie the time to say why it ends, however fast the others are.
            [at(2, "zombie", replica=1, delay=1.5), at(14, "pause", rank=[0, 0], duration=3.0)],
            r"rank 0 of replica 1( \(restart \d+\))? ends: .*a later restart",
        ),
        (
            [at(6, "donor_lost", rank=[1, 0]), at(7, "crash", rank=[1, 0])],
            r"replica 0, restart 1: in backoff.*SIGKILL",
        ),
        ([at(3, "nan_gradient", rank=[1, 0])], "not finite"),
        ([at(2, "other_program", replica=1, duration=600.0)], r"is not admitted: .* are 200% apart"),
        (
            [at(2, "gpu_broken", rank=[1, 0], duration=600.0)],
            r"replica 1, restart 2: in backoff.*launch failure",
        ),
        ([at(2, "config_changed", replica=1, duration=600.0)], r"would change max_norm(.|\n)*tell revive"),
    ],
    ids=lambda value: value[0]["kind"] if isinstance(value, list) else "",
)
def test_the_fault_shows_in_the_jobs_output_and_does_no_harm(test, faults, pattern):
    run = test.execute(test.job, faults=read_case(faults))
    errors = [file.read_text() for file in run.folder.glob("job/errors/*.txt")]
    output = "".join([run.output.read_text(), *errors])
    assert re.search(pattern, output), output
    assert not (test.judge_run(run).findings or run.idle)


def test_the_command_runs_beside_modules_with_the_names_of_our_packages(tmp_path):
    for name in ("emulator", "faultinject", "conformance"):
        (tmp_path / f"{name}.py").write_text("OWN = True")
    (tmp_path / "train.py").write_text(
        "import torch, emulator, faultinject, conformance\n"
        "assert emulator.OWN and faultinject.OWN and conformance.OWN\n"
        "torch.manual_seed(0)\n"
        "model = torch.nn.Linear(2, 1)\n"
        "optimizer = torch.optim.SGD(model.parameters())\n"
        "for _ in range(3):\n"
        "    model(torch.ones(2, 2)).sum().backward()\n"
        "    optimizer.step()\n"
    )
    command = [sys.executable, "-m", "fthsdp", "crashtest", "--cases", "0", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "it trains 3 steps" in done.stdout + done.stderr, done.stderr
