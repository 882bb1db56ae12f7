"""A rank at a debugger's prompt on a terminal is not hung, and quitting the debugger ends the job."""

import os
import pty
import subprocess

import pytest

from ftruntime.launch.run_status import RunStatus
from tests.processes import FTHSDP

from .operated import OperatedJob, saved_steps

pytestmark = [pytest.mark.real_time, pytest.mark.timeout(900)]
HANG_S = 12
QUICK = {"steps": "job.steps(until=10_000)", "more": "config={'timeouts': {'chunk': 4, 'round': 10}}"}
PLAIN = """\
import torch
optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
optimizer.step()
breakpoint()
optimizer.step()
"""


@pytest.fixture
def job(tmp_path):
    with OperatedJob(tmp_path, FTHSDP_HANG_SECONDS=str(HANG_S)) as made:
        made.keyboard, made.terminal = pty.openpty()
        yield made
    os.close(made.keyboard)
    os.close(made.terminal)


def outlast_all_limits(job, rank):
    job.until_printed("(Pdb)")
    job.sleep(2 * HANG_S)
    waits = "\n".join(RunStatus(str(job.folder / "run"), "job").read()["waits"])
    assert f"rank {rank}, which is at a debugger's prompt in <module> (train.py:" in waits, job.output


def quit_debugger(job):
    os.write(job.keyboard, b"q\ny\n")
    assert job.statuses() == [1] and "was quit" in job.output, job.output
    assert "restart 1: running" not in job.output, job.output


def test_a_replica_waits_for_its_rank_at_a_prompt_and_then_trains_on(job):
    job.write(body="if step.number in (3, 5) and job.me.position: breakpoint()", **QUICK)
    job.start(*FTHSDP, "launch", "--nproc-per-node=2", "train.py", stdin=job.terminal)
    outlast_all_limits(job, rank=1)
    os.write(job.keyboard, b"c\n")
    job.runs_until(lambda: job.output.count("(Pdb)") == 2)
    quit_debugger(job)
    assert saved_steps(job.folder / "run/checkpoints")[-1] == 5, job.output


def test_quitting_the_debugger_of_one_replica_ends_all(job):
    job.write(body="if step.number > 3 and job.me.replica: breakpoint()", **QUICK)
    job.start(*FTHSDP, "launch", "--replicas=2", "train.py", stdin=job.terminal)
    outlast_all_limits(job, rank=0)
    quit_debugger(job)


def test_a_script_without_a_trainer_may_stay_at_a_prompt(job):
    (job.folder / "train.py").write_text(PLAIN)
    job.start(*FTHSDP, "launch", "--standalone", "--max-restarts=3", "train.py", stdin=job.terminal)
    outlast_all_limits(job, rank=0)
    quit_debugger(job)


def test_a_prompt_without_a_terminal_is_a_hang(job):
    job.write(body="if step.number == 3: breakpoint()", **QUICK)
    with job.start(*FTHSDP, "launch", "--replicas=1", "train.py", stdin=subprocess.PIPE).stdin:
        job.until_printed("restart 1: running")
