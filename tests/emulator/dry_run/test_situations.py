"""A dry run meets the hard situations that its faults aim at, and its report names the others."""

from pathlib import Path
from random import Random

import msgspec
import pytest

from faultinject import JobShape, Schedule
from faultinject._aims import aim_at
from faultinject._drawn import assumed_course
from faultinject._situations import Course, Situation
from faultinject.vocabulary import Crash, JobKilled

EXAMPLE = Path(__file__).parents[3] / "examples/at_scale.py"
SHAPE = JobShape(replicas=3, ranks_per_replica=8)
# It fails beyond its last step, and never saves.
SHORT = """import sys, torch
from fthsdp import Trainer
torch.manual_seed(0)
model, steps = torch.nn.Linear(8, 2, bias=False).cuda(), int(sys.argv[1])
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=steps)
data = torch.utils.data.DataLoader(torch.randn(4096, 8), batch_size=2)
for step in Trainer(model, optimizer, scheduler=scheduler, data=data, save_last=False).steps(until=steps):
    for x in step:
        step.backward(model(x.cuda()).square().mean())
"""
PAIR = JobShape(replicas=2, ranks_per_replica=1)

pytestmark = pytest.mark.slow


def test_random_faults_have_one_long_recovery(dry_run):
    summary = dry_run([EXAMPLE], Schedule(job=SHAPE), fold=True, random_faults=2, seed=1)
    assert summary["check"]["situations"][Situation.LONG_RECOVERY] == 1
    report = max(dry_run._folder.glob("*/job/report.txt"), key=lambda file: file.stat().st_mtime)
    (line,) = [line for line in report.read_text().splitlines() if line.startswith("Situations")]
    assert Situation.TWO_LOST.words in line and Situation.LONG_RECOVERY.words not in line


@pytest.mark.parametrize(("steps", "count", "seed", "long"), [(8, 2, 4, 1), (5, 1, 2, 1), (4, 1, 2, 0)])
def test_random_faults_stay_within_a_short_script(dry_run, tmp_path, steps, count, seed, long):
    (script := tmp_path / "short.py").write_text(SHORT)
    summary = dry_run([script, steps], Schedule(job=PAIR), mock_gpu="h100:1", random_faults=count, seed=seed)
    assert summary["check"]["situations"][Situation.LONG_RECOVERY] == long


def test_two_lost_replicas_and_a_long_outage_are_recognised(dry_run, tmp_path):
    def check(situation, course):
        schedule = Schedule(job=course.shape, faults=aim_at(situation, course, Random(0)))
        return dry_run([script, 8], schedule, mock_gpu="h100:1")["check"]

    (script := tmp_path / "short.py").write_text(SHORT)
    lost = check(Situation.TWO_LOST, assumed_course(JobShape(replicas=3, ranks_per_replica=1), 6))
    # The outage must outlast the timeouts, which a dry run stretches.
    cut_off = check(Situation.LONG_OUTAGE, msgspec.convert(lost["course"], Course))
    for name, counts in ((Situation.TWO_LOST, [1, 0]), (Situation.LONG_OUTAGE, [0, 1])):
        assert [each["situations"][name] for each in (lost, cut_off)] == counts


def test_a_drawn_kill_in_a_save_spares_a_script_that_never_saves(dry_run, tmp_path):
    (script := tmp_path / "short.py").write_text(SHORT)
    faults = aim_at(Situation.SAVE_CUT_OFF, assumed_course(PAIR, 6), Random(0))
    summary = dry_run([script, 6], Schedule(job=PAIR, faults=faults), mock_gpu="h100:1")
    assert not summary["check"]["course"]["saves"]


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
