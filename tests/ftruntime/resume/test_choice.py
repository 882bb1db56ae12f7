"""Every way to start, against every kind of change. docs/checkpoints.md sums up the results.

A script runs in this process, with a stand-in for the Trainer that asks the real code which job it is.
"""

import itertools
import runpy
import shutil
import sys
import threading
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import msgspec
import pytest

from ftruntime.checkpoints._kept import protect
from ftruntime.checkpoints.catalogue import RECORDED, Seal, durable
from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.checkpoints.jobs import next_run_number
from ftruntime.checkpoints.notes import write_note
from ftruntime.checkpoints.phase_ends import STOPPED
from ftruntime.checkpoints.runs import Run, write_run
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.description import Program
from ftruntime.protocol.errors import ConfigError
from ftruntime.resume.alone import Export
from ftruntime.resume.experiment import slurm_attempt
from ftruntime.resume.first_checkpoint import first_checkpoint
from ftruntime.train.membership.restarts import Request, Restarts

SCRIPT = """
import os
verbose = os.environ.get("VERBOSE")
width = os.environ.get("WIDTH")
penalty, settings = 0.5, "settings.yaml"
for fold in [0]:
    for step in Trainer(width, lr=0.1):
        step.backward(penalty)
"""
CHANGES = {
    "nothing": {},
    "a comment": {"edit": ("import os", "# A trial.\nimport os  # for the variables")},
    "other code": {"edit": ("import os", "import os, re")},
    "the number of ranks": {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"},
    "a setting of the optimizer or the Trainer": {"edit": ("0.1", "0.2")},
    "a value in the loss": {"edit": ("0.5", "0.6")},
    "the variable of a loop around the Trainer": {"edit": ("[0]", "[1]")},
    "a file of settings that the script names": {"settings": "penalty: 2"},
    "the arguments": {"arguments": ["--big"]},
    "an environment variable that the training uses": {"WIDTH": "8"},
    "another one that the script reads": {"VERBOSE": "1"},
}
# In these ways to start, no change matters to the choice. A launcher's ranks judge it (test_finished_job.py).
ALWAYS = {"same folder": "continues", "named": "branches", "Hugging Face": "continues"}
COLUMNS = ("new host", "new folder", "restart", "rerun")
ROWS = {
    "nothing": ("continues", "continues", "continues", "continues"),
    "a comment": ("continues", "continues", "continues", "continues"),
    "other code": ("continues", "continues", "stops", "begins"),
    "the number of ranks": ("continues", "continues", "continues", "begins"),
    "a setting of the optimizer or the Trainer": ("continues", "continues", "stops", "begins"),
    "a value in the loss": ("continues", "continues", "stops", "begins"),
    "the variable of a loop around the Trainer": ("continues", "continues", "stops", "begins"),
    "a file of settings that the script names": ("continues", "continues", "stops", "begins"),
    "the arguments": ("begins", "stops", "continues", "begins"),
    "an environment variable that the training uses": ("begins", "begins", "continues", "begins"),
    "another one that the script reads": ("begins", "begins", "continues", "begins"),
}
WAYS = [*ALWAYS, *COLUMNS]
TABLE = {change: ALWAYS | dict(zip(COLUMNS, cells, strict=True)) for change, cells in ROWS.items()}


def save(place, job_id, step=4, number=0, key=None, **more):
    path = Path(place, f"{job_id}-{number}", f"step-{step}-a").resolve()
    run = Run(JobConfig(), number=number, job_id=job_id, key=key or job_id, **more)
    write_run(path.parent, JobConfig().digest(), run)
    durable(path / RECORDED, msgspec.json.encode(Seal(step, "a", (1,))))
    return path


def main_module():
    return "__main__", {"__file__": str(Path("train.py").absolute())}


class Starts:
    """Each method starts the script, and returns the job's place, its id and its first checkpoint."""

    def __init__(self, monkeypatch):
        self.patch = monkeypatch
        self.change()

    def change(self, edit=("", ""), arguments=(), settings="penalty: 1", **variables):
        self.patch.setattr("ftruntime.train.membership.written_files._markers", {})  # no job writes these
        Path("settings.yaml").write_text(settings)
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

    def alone(self, request=None, loop="open", program=None, name="job", left="", **variables):
        begun = []
        vars(threading.main_thread()).pop("_fthsdp_process", None)  # each start is a new process

        def trainer(model, lr):
            restarts = Restarts(name, request)
            begun.append(restarts.begin({"lr": str(lr)}, program, restarts.likely_place(saves=True)))
            restarts.record()
            restarts.note(loop=loop, left=left)
            restarts.close()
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
    monkeypatch.setattr("ftruntime.train.membership.sources._imported", lambda: [main_module()])
    monkeypatch.setattr("ftruntime.train.membership.sources.was_written", lambda path: False)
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
    one, other = [save(*job[:2]) for job in [starts.slurm(0), starts.slurm(0)]]
    with pytest.raises(ConfigError, match=r"BEGIN_WITH.*FTHSDP_CHECKPOINTS") as refusal:
        starts.slurm(1)
    assert one.parent.name in str(refusal.value) and other.parent.name in str(refusal.value)
    assert Path(starts.slurm(1, FTHSDP_BEGIN_WITH=other)[2]).resolve() == other
    assert not starts.slurm(1, FTHSDP_CHECKPOINTS="new")[2]


@pytest.mark.parametrize("change", list(CHANGES)[4:])
def test_a_restart_takes_nothing_from_an_earlier_trial_that_differs(starts, change):
    save(*starts.slurm(0, loop="followed" if "edit" in CHANGES[change] else "ended")[:2])
    starts.change(**CHANGES[change])
    assert not starts.slurm(1)[2]


def test_an_edit_does_not_send_a_job_to_step_0_that_ends_its_loop_before_each_requeue(starts):
    write_note(save(*starts.slurm(0, loop="ended")[:2]).parent / STOPPED, 4)
    starts.change(edit=("0.1", "0.2"))
    with pytest.raises(ConfigError, match="differs in lr"):
        starts.slurm(1)


@pytest.mark.parametrize("first", [{"left": "error"}, {"loop": "ended"}], ids=str)
def test_a_sweep_by_a_variable_goes_on_past_a_crashed_or_finished_trial(starts, first):
    save(*starts.slurm(0, **first, WIDTH=1)[:2])
    second = save(*starts.slurm(0, WIDTH=2)[:2])
    assert Path(starts.slurm(1, WIDTH=2, loop="ended")[2]).resolve() == second
    assert not starts.slurm(1, WIDTH=3)[2]


def test_a_new_trial_does_not_take_a_killed_one_although_the_others_have_gone_on(starts):
    for width in (1, 2):
        save(*starts.slurm(0, WIDTH=width)[:2])
    starts.slurm(1, WIDTH=2, loop="ended")
    with pytest.raises(ConfigError, match="WIDTH"):
        starts.slurm(1, WIDTH=3)


def test_a_requeue_with_another_command_takes_none_of_several_jobs(starts):
    save(*starts.slurm(0, loop="ended", VERBOSE=1)[:2])
    save(*starts.slurm(0, VERBOSE=2)[:2])
    with pytest.raises(ConfigError, match="VERBOSE"):
        starts.slurm(1, VERBOSE=3)


@pytest.mark.parametrize(
    "change", [{"VERBOSE": 2}, {"WORLD_SIZE": 2}, {"program": Program(seed=2)}], ids=repr
)
def test_the_only_job_of_a_command_continues_if_it_was_interrupted(starts, change):
    first = {"VERBOSE": 1, "program": Program(seed=1)}
    saved = save(*starts.slurm(0, **first)[:2])
    assert Path(starts.slurm(1, **first | change)[2]).resolve() == saved


@pytest.mark.parametrize("seeds", [(1, 2), (123_456, 654_321), (1 << 50, 1 << 51)])
def test_a_new_pod_with_another_seed_is_refused_only_if_that_may_be_chosen(starts, seeds):
    saved = save(*starts.alone(program=Program(seed=seeds[0]))[:2])
    with pytest.raises(ConfigError, match="the seed") if seeds == (1, 2) else nullcontext():
        assert Path(starts.alone(program=Program(seed=seeds[1]))[2]).resolve() == saved


SUBMISSIONS = {
    "sbatch": {},
    "chain": {"SLURM_JOB_DEPENDENCY": "afterany:7"},
    "array": {"SLURM_ARRAY_JOB_ID": "7", "SLURM_JOB_DEPENDENCY": "afterok:6"},  # which all its tasks have
}
SMALL, LARGE, NONE = (7, 8), (4_000_000, 4_000_001), (1 << 50, 1 << 51)


@pytest.mark.parametrize(
    ("left", "seeds", "name", "outcomes"),
    [
        ("break", (7, 7), "job", "continues continues continues"),
        ("break", SMALL, "job", "begins stops begins"),
        ("break", LARGE, "job", "begins stops begins"),
        ("break", LARGE, "mine", "begins stops begins"),
        ("break", NONE, "job", "stops continues stops"),
        ("break", NONE, "mine", "continues continues continues"),
        ("", SMALL, "job", "stops stops begins"),
        ("", LARGE, "job", "continues continues begins"),
        ("", NONE, "job", "continues continues continues"),
    ],
)
def test_a_later_slurm_job_is_a_further_run_or_the_next_of_a_chain(starts, left, seeds, name, outcomes):
    for (place, variables), expected in zip(SUBMISSIONS.items(), outcomes.split(), strict=True):
        start = first = partial(starts.alone, name=name, FTHSDP_CHECKPOINTS=place, **variables)
        if place == "array":
            first, start = (partial(start, SLURM_ARRAY_TASK_ID=task) for task in (0, 1))
        saved = save(*first(program=Program(seed=seeds[0]), left=left, SLURM_JOB_ID=7)[:2])
        refusal = pytest.raises(ConfigError, match=r"the seed.*BEGIN_WITH.*FTHSDP_CHECKPOINTS")
        with refusal if expected == "stops" else nullcontext():
            found = start(program=Program(seed=seeds[1]), SLURM_JOB_ID=8)[2]
            assert (found and Path(found).resolve()) == (saved if expected == "continues" else ""), place
        if expected == "stops":
            found = start(program=Program(seed=seeds[1]), SLURM_JOB_ID=8, FTHSDP_BEGIN_WITH=saved)[2]
            assert Path(found).resolve() == saved


@pytest.mark.parametrize("seeds", [(4711, 815), (4_000_000, 9_999_999)], ids=str)
@pytest.mark.parametrize(("left", "is_array"), [("break", False), ("break", True), ("", True)])
def test_a_chain_that_draws_its_seeds_is_refused_but_runs_side_by_side_are_not(starts, left, is_array, seeds):
    def start(number, seed, **more):
        task = {"SLURM_ARRAY_JOB_ID": 7, "SLURM_ARRAY_TASK_ID": number} if is_array else {}
        return starts.alone(program=Program(seed=seed), SLURM_JOB_ID=70 + number, **task, **more)

    first, _ = start(0, seeds[0], left=left), start(1, 5, left=left)
    save(*first[:2])
    assert not start(2, 99, left=left)[2], "a later run has begun since"
    saved = save(*start(3, seeds[0] + 10, left=left)[:2])
    with pytest.raises(ConfigError, match=f"{saved.parent.name}.*the seed.*BEGIN_WITH.*FTHSDP_CHECKPOINTS"):
        start(4, seeds[1])
    assert Path(start(4, seeds[1], FTHSDP_BEGIN_WITH=saved)[2]).resolve() == saved


@pytest.mark.parametrize("seed", [LARGE[0], NONE[0]], ids=["drawn", "none"])
def test_each_task_of_a_resubmitted_array_continues_its_own_job(starts, seed):
    def task(array, index):
        variables = {"SLURM_ARRAY_JOB_ID": array, "SLURM_ARRAY_TASK_ID": index, "SLURM_JOB_ID": array + index}
        return starts.alone(program=Program(seed=seed + array + index), **variables)

    saved = [save(*job[:2]) for job in [task(100, index) for index in range(3)]]
    assert [Path(task(200, index)[2]).resolve() for index in range(3)] == saved


@pytest.mark.parametrize("argument", ["a.ini", "--config=a.cfg", "a.py", "@a.txt"])
def test_an_edit_of_a_file_that_an_argument_names_is_another_experiment(starts, argument):
    starts.change(arguments=[argument])
    (file := Path(argument.split("=")[-1].lstrip("@"))).write_text("penalty = 0")
    save(*starts.alone()[:2])
    assert starts.alone()[2]
    starts.change(arguments=[argument])
    file.write_text("penalty = 2")
    assert not starts.alone()[2]


@pytest.mark.parametrize(
    "reads", ['env_float("PENALTY")', '"PENALTY" in os.environ', 'os.environ.setdefault("PENALTY", "0")']
)
def test_a_variable_counts_however_the_script_reads_it(starts, reads):
    starts.change(edit=("import os", f"import os; env_float = os.getenv; {reads}"))
    save(*starts.alone(PENALTY=0)[:2])
    assert starts.alone(PENALTY=0)[2] and not starts.alone(PENALTY=2)[2]


def test_a_file_that_the_job_writes_while_it_trains_is_no_edit(starts):
    starts.change(edit=("import os", 'import os; log = "metrics.yaml"'))
    saved = save(*starts.alone()[:2])
    for step in range(3):
        Path("metrics.yaml").write_text(f"step: {step}")
        assert Path(starts.alone()[2]).resolve() == saved


def test_a_requeue_continues_its_job_although_the_user_has_gone_on_from_it_elsewhere(starts):
    saved = save(*starts.slurm(0)[:2])
    save(*starts.alone(WIDTH=8, FTHSDP_BEGIN_WITH=saved)[:2], step=8)
    assert Path(starts.slurm(1)[2]).resolve() == saved


def test_a_launch_does_not_take_a_job_that_still_runs_without_the_launcher(starts, monkeypatch):
    saved = save(*starts.alone(FTHSDP_CHECKPOINTS="place")[:2])
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match=r"stop it first.*--checkpoints"):
        patch.setattr("ftruntime.resume.alive.Sign.is_free", lambda sign: False)
        starts.launch()
    assert starts.launch()[2] == str(saved)


def test_the_next_job_of_a_chain_may_have_its_id_in_a_variable(starts):
    saved = save(*starts.alone(SLURM_JOB_ID=4711, WIDTH="scratch/4711")[:2])
    assert Path(starts.alone(SLURM_JOB_ID=4712, WIDTH="scratch/4712")[2]).resolve() == saved


@pytest.mark.parametrize(("own", "other"), [("mine", "other"), ("mine", "mine"), ("job", "other")])
def test_only_a_name_that_no_twin_has_is_a_fact(starts, own, other):
    saved = save(*starts.slurm(0, loop="followed", name=own)[:2])
    save(*starts.slurm(0, loop="ended", name=other)[:2])
    found = starts.slurm(1, name=own)[2]
    assert (found and Path(found).resolve()) == (saved if (own, other) == ("mine", "other") else "")


def test_a_named_job_continues_after_an_edit_but_not_with_other_settings(starts):
    saved = save(*starts.slurm(0, name="byol")[:2])
    starts.change(edit=("0.5", "0.6"))
    assert Path(starts.slurm(1, name="byol")[2]).resolve() == saved
    starts.change(edit=("0.1", "0.2"))
    with pytest.raises(ConfigError, match="another job="):
        starts.slurm(2, name="byol")


def test_a_sweep_over_bases_gives_no_trial_the_model_of_another(starts):
    starts.change(arguments=["--pretrain"])
    bases = [save(*starts.alone(loop="ended")[:2]) for _ in range(2)]
    starts.change()
    save(*starts.slurm(0, loop="ended", name="tuned", FTHSDP_BEGIN_WITH=bases[0])[:2])
    assert starts.slurm(1, name="tuned", FTHSDP_BEGIN_WITH=bases[1])[2] == str(bases[1])


def test_a_named_checkpoint_is_not_given_to_the_trial_that_a_requeue_skips_to(starts):
    saved = save(*starts.alone(program=Program(seed=1))[:2])
    save(*starts.slurm(0, loop="ended", program=Program(seed=1), FTHSDP_BEGIN_WITH=saved)[:2], step=8)
    assert not starts.slurm(1, program=Program(seed=2), FTHSDP_BEGIN_WITH=saved)[2]


def test_a_named_checkpoint_applies_once_in_new_pods(starts):
    starts.change(arguments=["--pretrain"])
    base = save(*starts.alone(loop="ended")[:2])
    starts.change()
    saved = save(*starts.alone(FTHSDP_BEGIN_WITH=base)[:2], step=8)
    assert Path(starts.alone(FTHSDP_BEGIN_WITH=base)[2]).resolve() == saved
    assert not starts.alone()[2], "without its base, it is another experiment"


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_requeued_launch_with_an_empty_disk_and_a_new_date_continues_only_an_unfinished_job(
    starts, is_finished
):
    starts.change(arguments=["monday"], SLURM_JOB_ID="7")
    saved = save(*starts.launch()[:2], attempts=slurm_attempt())
    if is_finished:
        protect(saved)
    starts.change(arguments=["tuesday"], SLURM_RESTART_COUNT="1")
    assert starts.launch(host="b", loses=True)[2] == ("" if is_finished else str(saved))


def test_a_restart_deletes_the_weights_that_4d971896_has_stored_beside_its_checkpoints(starts):
    place, job_id, _ = starts.slurm(0)
    save(place, job_id)
    durable(Path(place, f"trial-{job_id}", "rank-00000.shard"), b"weights")
    assert starts.slurm(1)[2] and not list(Path(place).glob("trial-*"))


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
