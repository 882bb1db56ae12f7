"""Experts, pipelines and tensor parallelism train like the plain loop on mock GPUs, whose streams run late.

With ``fsdp=1``, some or all FSDP groups have one rank, as torchtitan makes them.
"""

from pathlib import Path

import pytest

from tests.emulator.dry_run.users_files import written
from tests.processes import Processes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("size", "layouts"),
    [
        ("--ranks=2", "fsdp=1,ep=2 pp=2,fsdp=1 fsdp=1,tp=2"),
        ("--ranks=4", "fsdp=2,ep=2 pp=2,fsdp=2"),
        ("--replicas=2 --ranks=2", "fsdp=1,ep=2"),
    ],
    ids=["groups of one", "groups of two", "with FTAR"],
)
def test_a_layout_trains_like_the_plain_loop(tmp_path, size, layouts):
    program = [Path(__file__).with_name("layout_program.py"), *layouts.split()]
    with Processes(tmp_path) as job:
        job.patience_s *= 3  # CPUs do the arithmetic of four GPUs
        job.fthsdp(
            "run", "--mock-gpu=h100:4", "--order-seed=1", *size.split(), "--folder=dry", "--", *program
        )
        assert job.statuses() == [0], job.diagnosis()
    assert {file.stem for file in written(tmp_path / "dry", tmp_path).glob("*.compared")} == set(
        layouts.split()
    )
