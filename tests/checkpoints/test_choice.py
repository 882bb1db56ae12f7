"""Every way to start, against every kind of change. docs/resume.md and docs/alone.md sum up the results.

A script runs in this process, with a stand-in for the Trainer that asks the real code which job it is.
"""

from __future__ import annotations

import itertools
import runpy
import shutil
import sys
import threading
import zlib
from pathlib import Path

import msgspec
import pytest

from ftruntime.checkpoints import Manifest
from ftruntime.checkpoints.catalogue import RECORDED, durable
from ftruntime.checkpoints.choice import TWINS, Description, Export
from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.checkpoints.jobs import job_note, next_run_number, note_job
from ftruntime.checkpoints.runs import Run, write_run
from ftruntime.launch.first_checkpoint import first_checkpoint
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.description import Program
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.membership.restarts import Request, Restarts

SCRIPT = """
import os
verbose = os.environ.get("VERBOSE")
width = os.environ.get("WIDTH")
penalty = 0.5
for fold in [0]:
    for step in Trainer(width, lr=0.1):
        step.backward(penalty)
"""
CHANGES = {
    "nothing": {},
    "a comment, or other code": {"edit": ("import os", 'import os, re  # os.getenv("LATER")')},
    "the number of ranks": {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"},
    "a setting of the optimizer or the Trainer": {"edit": ("0.1", "0.2")},
    "a value in the loss": {"edit": ("0.5", "0.6")},
    "the variable of a loop around the Trainer": {"edit": ("[0]", "[1]")},
    "the arguments": {"arguments": ["--big"]},
    "an environment variable that the training uses": {"WIDTH": "8"},
    "another one that the script reads": {"VERBOSE": "1"},
}
# In these ways to start, no change matters.
ALWAYS = {"same folder": "continues", "named": "branches", "rerun": "begins", "Hugging Face": "continues"}
COLUMNS = ("new host", "new folder", "restart")
ROWS = {
    "nothing": ("continues", "continues", "continues"),
    "a comment, or other code": ("continues", "continues", "continues"),
    "the number of ranks": ("continues", "continues", "continues"),
    "a setting of the optimizer or the Trainer": ("continues", "continues", "stops"),
    "a value in the loss": ("continues", "continues", "stops"),
    "the variable of a loop around the Trainer": ("continues", "continues", "begins"),
    "the arguments": ("begins", "stops", "begins"),
    "an environment variable that the training uses": ("begins", "begins", "continues"),
    "another one that the script reads": ("begins", "begins", "continues"),
}
WAYS = [*ALWAYS, *COLUMNS]
TABLE = {change: ALWAYS | dict(zip(COLUMNS, cells, strict=True)) for change, cells in ROWS.items()}


def save(place, job_id, step=4, number=0, key=None):
    path = Path(place, f"{job_id}-{number}", f"step-{step}-a").resolve()
    run = Run(JobConfig(), number=number, job_id=job_id, key=key or job_id)
    write_run(path.parent, JobConfig().digest(), run)
    durable(path / RECORDED, msgspec.json.encode(Manifest(step, "a", (1,))))
    return path


class Starts:
    """Each method starts the script, and returns the job's place, its id and its first checkpoint."""

    def __init__(self, monkeypatch):
        self.patch = monkeypatch
        self.change()

    def change(self, edit=("", ""), arguments=(), **variables):
        Path("train.py").write_text(SCRIPT.replace(*edit))
        self.patch.setattr(sys, "argv", ["train.py", *arguments])
        for name, value in ({"WIDTH": "4"} | variables).items():
            self.patch.setenv(name, value)

    def launch(self, folder="run", host="a", loses=False, given=None):
        self.patch.setattr("socket.gethostname", lambda: host)
        if loses:
            shutil.rmtree("run")
        place = choose_checkpoints(Path(folder), "place", sys.argv)
        return place, job_id_of(Path(folder)), first_checkpoint(Path(folder), place, given)

    def alone(self, request=None, loop="open", program=None, name="job", **variables):
        begun = []
        vars(threading.main_thread()).pop("_fthsdp_process", None)  # each start is a new process

        def trainer(model, lr):
            restarts = Restarts(name, request)
            restarts.look()
            begun.append(restarts.begin({"lr": str(lr)}, program, saves=True))
            restarts.note(loop=loop)
            return []

        with self.patch.context() as patch:
            for variable, value in variables.items():
                patch.setenv(variable, str(value))
            runpy.run_path("train.py", {"Trainer": trainer}, "__main__")
        return begun[0][:3]

    def slurm(self, count, **more):
        return self.alone(SLURM_JOB_ID=7, SLURM_RESTART_COUNT=count, **more)

    def torchrun(self, count):
        return self.alone(TORCHELASTIC_RUN_ID="none", TORCHELASTIC_RESTART_COUNT=count)


@pytest.fixture
def starts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ftruntime.checkpoints.jobs.is_restorable", bool)  # these checkpoints have no tensors
    monkeypatch.setattr(
        "ftruntime.train.membership.script_inputs.is_own_module", lambda name, _: name == "__main__"
    )
    return Starts(monkeypatch)


@pytest.mark.parametrize(("change", "way"), list(itertools.product(CHANGES, [*WAYS, "torchrun"])))
def test_each_start_does_what_the_manual_says(starts, change, way):
    out = Path("out").resolve()
    first, second = {
        "same folder": (starts.launch, starts.launch),
        "new host": (starts.launch, lambda: starts.launch(host="b", loses=True)),
        "new folder": (starts.launch, lambda: starts.launch("other", loses=True)),
        "named": (starts.launch, lambda: starts.launch("other", given=Path("place"))),
        "restart": (lambda: starts.slurm(0), lambda: starts.slurm(1)),
        "torchrun": (lambda: starts.torchrun(0), lambda: starts.torchrun(1)),
        "rerun": (lambda: starts.slurm(0), lambda: starts.slurm(0)),
        "Hugging Face": (
            lambda: starts.alone(Request(out)),
            lambda: starts.alone(Request(out, Export(4, job_id))),
        ),
    }[way]
    place, job_id, _ = first()
    saved = save(place, job_id)
    starts.change(**CHANGES[change])
    expected = TABLE[change][way.replace("torchrun", "restart")]
    if expected == "stops":
        with pytest.raises(ConfigError, match=f"{saved.parent.name}/{saved.name}.*(begin-with|BEGIN_WITH)"):
            second()
    else:
        _, new_id, found = second()
        assert (found and Path(found).resolve()) == ("" if expected == "begins" else saved)
        assert expected == "continues" or new_id != job_id
    assert (saved / RECORDED).exists()


def test_the_manual_has_no_untested_row():
    assert list(TABLE) == list(CHANGES)


def test_a_restart_names_all_jobs_that_it_may_be_and_takes_the_one_that_is_named(starts):
    one, other = (save(*starts.slurm(0)[:2]) for _ in range(2))
    with pytest.raises(ConfigError, match="cannot tell") as refusal:
        starts.slurm(1)
    assert one.parent.name in str(refusal.value) and other.parent.name in str(refusal.value)
    assert Path(starts.slurm(1, FTHSDP_BEGIN_WITH=other)[2]).resolve() == other


@pytest.mark.parametrize("change", list(CHANGES)[3:-1])
def test_a_restart_takes_nothing_from_an_earlier_trial_that_differs(starts, change):
    save(*starts.slurm(0, loop="followed" if "edit" in CHANGES[change] else "ended")[:2])
    starts.change(**CHANGES[change])
    assert not starts.slurm(1)[2]


def test_an_edit_does_not_send_a_job_to_step_0_that_ends_its_loop_before_each_requeue(starts):
    save(*starts.slurm(0, loop="ended")[:2])
    starts.change(edit=("0.1", "0.2"))
    with pytest.raises(ConfigError, match=r"differs from the earlier start in lr"):
        starts.slurm(1)


@pytest.mark.parametrize(("name", "first"), [("WIDTH", "open"), ("VERBOSE", "ended")])
def test_a_sweep_by_a_variable_goes_on_past_a_crashed_or_finished_trial(starts, name, first):
    save(*starts.slurm(0, loop=first, **{name: 1})[:2])
    second = save(*starts.slurm(0, **{name: 2})[:2])
    assert Path(starts.slurm(1, **{name: 2})[2]).resolve() == second
    assert not starts.slurm(1, **{name: 3})[2]


def test_a_new_trial_does_not_take_an_unfinished_one_whose_variable_is_not_traced(starts):
    save(*starts.slurm(0, loop="ended", VERBOSE=1)[:2])
    save(*starts.slurm(0, VERBOSE=2)[:2])
    with pytest.raises(ConfigError, match="VERBOSE"):
        starts.slurm(1, VERBOSE=3)


def test_the_next_trial_of_a_queue_does_not_take_one_with_another_dropout(starts):
    starts.change(edit=('os.environ.get("WIDTH")', 'float(os.listdir("queue")[0])'))
    Path("queue/0.1").mkdir(parents=True)
    save(*starts.slurm(0)[:2])
    Path("queue/0.1").rename("queue/0.5")
    with pytest.raises(ConfigError, match="width"):
        starts.slurm(1)


@pytest.mark.parametrize("seed", ["os.getpid()", "os.environ['SLURM_RESTART_COUNT']", "len(os.listdir())"])
def test_a_seed_that_is_new_at_each_start_is_no_other_job(starts, seed):
    starts.change(edit=("import os", f"import os, random; random.Random().seed({seed})"))
    saved = save(*starts.slurm(0, program=Program(seed=1))[:2])
    assert Path(starts.slurm(1, program=Program(seed=2))[2]).resolve() == saved


@pytest.mark.parametrize("loop", ["open", "ended"])
@pytest.mark.parametrize("change", [{"VERBOSE": 2}, {"WORLD_SIZE": 2}, {"program": Program(seed=2)}], ids=str)
def test_the_only_job_of_a_command_is_not_doubted(starts, loop, change):
    first = {"VERBOSE": 1, "program": Program(seed=1)}
    saved = save(*starts.slurm(0, loop=loop, **first)[:2])
    assert Path(starts.slurm(1, **first | change)[2]).resolve() == saved


@pytest.mark.parametrize(("own", "other"), [("mine", "other"), ("mine", "mine"), ("job", "other")])
def test_only_a_name_that_no_other_trainer_has_used_removes_the_doubt(starts, own, other):
    saved = save(*starts.slurm(0, loop="followed", name=own, program=Program(seed=1))[:2])
    save(*starts.slurm(0, loop="ended", name=other, program=Program(seed=2))[:2])
    found = starts.slurm(1, name=own, program=Program(seed=3))[2]
    assert (found and Path(found).resolve()) == (saved if (own, other) == ("mine", "other") else "")


def test_a_named_job_is_not_told_to_give_the_name_that_it_has(starts):
    save(*starts.slurm(0, name="byol")[:2])
    starts.change(edit=("0.1", "0.2"))
    with pytest.raises(ConfigError, match="another job= than 'byol'"):
        starts.slurm(1, name="byol")


def test_a_restart_deletes_the_weights_that_4d971896_has_stored_beside_its_checkpoints(starts):
    place, job_id, _ = starts.slurm(0)
    save(place, job_id)
    durable(Path(place, f"trial-{job_id}", "rank-00000.shard"), b"weights")
    assert starts.slurm(1)[2] and not list(Path(place).glob("trial-*"))


def test_a_large_loop_variable_that_e153df53_has_stored_still_tells_trials_apart(starts):
    starts.change(edit=("[0]", "[2_000_000]"))
    place, job_id, _ = starts.slurm(0, loop="ended")
    save(place, job_id)
    stored = Description({"fold": f"{zlib.crc32(b'1000000'):08x}"})
    note_job(Path(place), job_id, msgspec.structs.replace(job_note(Path(place), job_id), description=stored))
    assert not starts.slurm(1)[2]


def test_twins_are_warned_of_before_any_requeue(starts, monkeypatch):
    monkeypatch.setattr("ftruntime.train.membership.restarts.say", (lines := []).append)
    for width in (1, 2, 1):
        assert TWINS not in lines
        starts.slurm(0, WIDTH=width)
    assert TWINS in lines


def test_each_task_of_a_requeued_sweep_finds_its_own_job(starts):
    saved = [save(*starts.slurm(0, SLURM_PROCID=task)[:2]) for task in (0, 1)]
    assert [Path(starts.slurm(1, SLURM_PROCID=task)[2]).resolve() for task in (1, 0)] == saved[::-1]


@pytest.mark.parametrize("given", [None, Path("place")])
def test_a_launch_does_not_pick_one_of_two_jobs_by_its_step(starts, given):
    named = save("place", "one", 4)
    save("place", "other", 9)
    with pytest.raises(ConfigError, match=r"several jobs.*one-0/step-4-a, .*other-0/step-9-a"):
        starts.launch(given=given)
    assert starts.launch(given=named)[2] == str(named)


def test_a_run_that_went_back_is_newer_than_the_runs_that_it_abandoned(starts):
    for number in range(3):
        save("place", "first", 10 + 10 * number, number)
    newest = save("place", "back", 15, next_run_number(Path("place"), "first", 0), key="first")
    assert starts.launch()[2] == str(newest)
