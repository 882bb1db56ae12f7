"""A job names the evaluations that it has lost, and fails if its script's work cannot be done."""

import math

import pytest

from ftruntime.health.heartbeat import DueSteps
from ftruntime.launch.rules.due_work import DueWork
from ftruntime.train.loop.due_steps import DueNotes
from tests.processes import Processes

SCRIPT = """
import os, time, torch
from pathlib import Path
from fthsdp import Trainer
from tests.ftruntime.train.scripts import loader, loss_of, network

def hook(update):
    if update.step > 5:
        Path("went-on").touch()

model = network()
job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), after_update=hook)
for step in job.steps(8):
    if step.due(every=5) and step.number:
        with job.pause():
            while not Path("went-on").exists():
                time.sleep(0.1)
            os.kill(os.getpid(), 9)
    for x, y in step:
        step.backward(loss_of(model, x, y))
"""


class Replica:
    """Runs bodies that log in every step, and evaluate in every tenth."""

    def __init__(self, work):
        self.work, self.due = work, DueSteps()
        self.notes = DueNotes(self.show)

    def show(self, due):
        self.work.see(self.due, due)
        self.due = due

    def run(self, step, error=None, fails_in="evaluation", is_first=True):
        self.notes.begin_body(step, True, is_first)
        self.notes.due(1)
        if step % 10 == 0:
            self.notes.due(10)
            self.notes.due(0)
        if error is None or fails_in == "batches":
            self.notes.begin_batches()
        self.notes.end_body() if error is None else self.work.ended(self.due, error)


def after(*bodies, tries=3):
    """Return what the launcher knows once a new replica has run each of ``bodies``."""
    work = DueWork(tries)
    for body in bodies:
        Replica(work).run(*body)
    return work


@pytest.mark.parametrize(
    ("bodies", "lost", "fails_now", "fails_at_end"),
    [
        ([(10, "")], "step 10", False, False),
        ([(10, ""), (10,)], "", False, False),
        ([(10, "OOM", "batches")], "", False, False),
        ([(10, None, "", False)], "step 10", False, False),
        ([(10,), (10, None, "", False)], "", False, False),
        ([(10, None, "", False), (10,)], "", False, False),
        ([(10, "KeyError"), (11,)], "step 10", False, True),
        ([(10, "KeyError"), (10, "KeyError"), (10,)], "", False, False),
        ([(10, "KeyError"), (11,), (20, "KeyError")], "steps 10, 20", True, True),
        ([(10, "KeyError"), (20,), (30, "KeyError"), (40, "KeyError")], "steps 10, 30, 40", False, False),
        ([(0,), (10, "KeyError"), (20, "KeyError"), (30, "KeyError")], "steps 10, 20, 30", True, True),
    ],
)
def test_a_step_is_lost_unless_some_replica_finishes_it(bodies, lost, fails_now, fails_at_end):
    work = after(*bodies)
    assert work.loss(math.inf).partition(" of ")[2].partition(" was ")[0] == lost
    assert ["KeyError" in work.failure(has_ended) for has_ended in (False, True)] == [fails_now, fails_at_end]


def test_a_step_that_the_next_launch_repeats_is_not_lost():
    assert not after((10, "")).loss(before=10)


@pytest.mark.slow
@pytest.mark.forks
def test_the_last_line_names_the_step_in_whose_evaluation_the_main_replica_was_killed(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=2", "--", "train.py")
        assert job.statuses() == [0], job.output
    assert "export of step 5 was lost" in job.output.splitlines()[-1], job.output


@pytest.mark.slow
@pytest.mark.forks
def test_save_every_without_a_folder_is_refused(tmp_path):
    script = SCRIPT.replace("after_update=hook", "save_every=2")
    (tmp_path / "train.py").write_text(f"import os; del os.environ['FTHSDP_CHECKPOINTS']{script}")
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=1", "--", "train.py")
        assert job.statuses() != [0] and "save_every is set, but FTHSDP_CHECKPOINTS" in job.output, job.output
