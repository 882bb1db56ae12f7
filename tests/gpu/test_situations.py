"""A dry run meets the hard situations that its faults aim at, and its report names the others."""

from pathlib import Path

import pytest

from faultinject import JobShape, Schedule
from faultinject._situations import Situation
from faultinject.vocabulary import Crash, JobKilled

EXAMPLE = Path(__file__).parents[2] / "examples/at_scale.py"
SHAPE = JobShape(replicas=3, ranks_per_replica=8)

pytestmark = pytest.mark.slow


def test_random_faults_have_one_long_recovery(dry_run):
    summary = dry_run([EXAMPLE], Schedule(job=SHAPE), fold=True, random_faults=2, seed=1)
    assert summary["check"]["situations"][Situation.LONG_RECOVERY] == 1
    report = max(dry_run._folder.glob("*/job/report.txt"), key=lambda file: file.stat().st_mtime)
    (line,) = [line for line in report.read_text().splitlines() if line.startswith("Situations")]
    assert Situation.TWO_LOST.words in line and Situation.LONG_RECOVERY.words not in line


def test_faults_in_a_restart_and_a_restore_wait_for_their_steps(dry_run):
    faults = (
        Crash(rank=(1, 0), step=1, point="ring.ack"),
        Crash(rank=(1, 0), step=1, point="start.warm"),
        Crash(rank=(2, 5), step=1, point="donor.send"),
        JobKilled(step=9, point="compute.launch"),
        Crash(rank=(1, 0), step=9, point="install.begin"),
    )
    checked = dry_run([EXAMPLE, "--steps=12"], Schedule(job=SHAPE, faults=faults), fold=True)["check"]
    met = {name for name, count in checked["situations"].items() if count}
    assert met >= {"retry_after_sums", "lost_in_start", "source_lost", "lost_in_restore", "late_fault"}
    assert "restart_from_checkpoint" in met and checked["course"]["steps"] == 12
