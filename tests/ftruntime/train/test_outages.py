"""Errors that pass, output that nobody reads, and checkpoints that the script or the store has no part in."""

import errno
import subprocess
import sys

import pytest

from ftruntime.checkpoints.catalogue import WITHDRAWN, recorded
from ftruntime.checkpoints.notes import write_note
from ftruntime.checkpoints.unlisted import Unlisted, seal_unlisted
from ftruntime.launch.run_status import RunStatus
from ftruntime.observe import Report, stderr
from ftruntime.observe.report import HUNG, JOB
from ftruntime.observe.status import status
from ftruntime.protocol.head import Checkpoint, Rollback
from ftruntime.protocol.store import View
from ftruntime.train.feeds import damage
from tests.ftruntime.protocol.chair import HEAD


@pytest.mark.parametrize(
    ("error", "passes"),
    [
        (OSError(errno.ESTALE, "stale"), True),
        (ConnectionError(), True),
        (OSError("image is truncated"), False),
    ],
)
def test_only_errors_of_the_storage_are_retried_with_backoff(monkeypatch, error, passes):
    pauses = []
    monkeypatch.setattr(damage.time, "sleep", pauses.append)

    def read():
        if sum(pauses) < 10:
            raise RuntimeError("a library's own error") from error
        return "sample"

    assert (damage.read_or_damage(3, read) == "sample") == bool(pauses) == passes


def test_a_lasting_outage_costs_one_backoff_and_not_one_for_each_sample(monkeypatch):
    pauses = []
    monkeypatch.setattr(damage.time, "sleep", pauses.append)

    def read():
        raise TimeoutError

    assert all(isinstance(damage.read_or_damage(sample, read), damage.Damage) for sample in range(9))
    assert damage.read_or_damage(9, lambda: "sample") == "sample"
    assert sum(pauses) == sum(damage.STORAGE_PAUSES_S)


def test_an_event_loop_goes_on_while_nobody_reads_its_messages():
    code = (
        "from ftruntime.observe import stderr\nstderr.DRAIN_S = 60\nwith stderr.never_blocking():\n"
        "    for _ in range(40): stderr.write('x' * 2**20)\n    print('alive', flush=True)"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as child:
        assert child.stdout.readline() == b"alive\n"
        assert child.stderr.read() == b"x" * (stderr.BACKLOG_BYTES + 2**20) + stderr.DROPPED


@pytest.mark.parametrize("since", ["nothing", "rollback", "withdrawal"])
def test_without_any_store_a_checkpoint_noted_by_0_4_counts_only_if_nothing_has_undone_it(tmp_path, since):
    path = tmp_path / "root/step-9-ab"
    path.mkdir(parents=True)
    (path / ".metadata").touch()  # an empty folder is no checkpoint
    known = Rollback(3, 2, 0, "root", "initial")
    write_note(path.parent / "unlisted-1.json", Unlisted(Checkpoint(path.name, 9, "ab", (9,)), known))
    write_note(
        path.parent / "rollback.json", Rollback(20, 9, 0, "root", "initial") if since == "rollback" else known
    )
    if since == "withdrawal":
        (path / WITHDRAWN).touch()
    seal_unlisted(tmp_path, ())
    assert recorded(tmp_path) == ([path] if since == "nothing" else [])


def test_the_status_names_a_crash_loop_a_hung_replica_and_the_goodput():
    member = HEAD.plan.contributors[0]
    hung = Report("leader", member.replica, member.incarnation, 0.0, HUNG, waiting="waits for rank 3")
    whole = Report(
        JOB, -1, 0, 0.0, "", 7, lost={"rollback": 30.0}, waiting="4 failures", useful_s=10.0, age_s=1.0
    )
    found = status(View(HEAD, (), HEAD.plan.contributors), [hung, whole])
    assert (found["status"], found["goodput"], found["highest_step"]) == ("crash loop", 0.25, 7)
    assert (found["replicas"][0]["state"], found["replicas"][0]["cause"]) == ("hung", hung.waiting)


SCRIPT = """
import glob, time, torch, fthsdp
from ftruntime.protocol import config
config.SAVE_MINUTES = 0.02
model = torch.nn.Linear(2, 2)
data = fthsdp.RandomBatches(lambda: torch.ones(1, 2), 1)
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), data)
steps = job.steps(until=1000)  # only the exit of Python closes an iterator that has a name
for step in steps:
    for x in step:
        time.sleep(0.05)
        step.backward(model(x).sum())
    if len(glob.glob("run/checkpoints/*/step-*/recorded.json")) >= 2:
        raise SystemExit
"""


@pytest.mark.slow
def test_a_job_that_sets_nothing_saves_by_the_clock_and_when_its_last_replica_exits(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    subprocess.run(
        [sys.executable, "-m", "fthsdp", "launch", "--replicas=2", "--", "train.py"],
        cwd=tmp_path,
        check=True,
        timeout=300,
    )
    found = RunStatus(str(tmp_path / "run"), "job").read()
    assert found["saved"]["step"] == found["step"] < 1000 and 0 < found["goodput"] < 1
