"""Real jobs finish, fail, fill their disks and run in several pods, and lose no checkpoint and no step."""

import sys
import textwrap

import pytest

from tests.ftruntime.stores.disk import small_disk
from tests.ftruntime.stores.served import TOKEN
from tests.ftruntime.train.forked_scripts import FORKS, run_script, slurm
from tests.processes import free_port_pair

from .operated import EVICTION, OperatedJob, saved_steps, script

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), FORKS]
WIDTH = 17_000  # gives checkpoints of just under 1 MiB
BAR = "__import__('tqdm').tqdm(job.steps(until=9))"


@pytest.fixture(scope="module")  # so the gate sees that cheap tests share the dear ones' server
def python():
    return run_script


@pytest.fixture
def job(tmp_path):
    with OperatedJob(tmp_path) as made:
        yield made


@pytest.mark.parametrize("end", ["pass", "job.stop()", "break"])
def test_requeues_keep_the_checkpoint_with_which_a_script_has_finished(python, job, end):
    job.write(body=f"if step.number == 3 and order('until') == 7: {end}")
    newest = []
    for count, until in enumerate((7, 20, 21)):
        (job.folder / "until").write_text(str(until))
        ended = python(job.folder, **slurm(count), FTHSDP_CHECKPOINTS="volume")
        newest.append(saved_steps(job.folder / "volume")[-1])
    assert [step for step in saved_steps(job.folder / "volume") if step <= 7] == newest[:1]
    assert "deleted checkpoint" in ended.output


def test_a_job_that_has_exited_with_0_keeps_its_checkpoint_when_it_goes_on_in_its_folder(job):
    job.write(body="if step.number == 5 and order('until') == 9: sys.exit(0)")
    _, finished = job.pod(until=9)
    job.pod(until=30, is_new=False)
    assert saved_steps(job.folder / "run/checkpoints")[:-3] == [finished]
    assert "deleted checkpoint" in job.output


def test_pods_save_on_a_disk_with_room_for_three_checkpoints_and_the_initial_state(job):
    job.write(width=WIDTH, body=EVICTION)
    with small_disk(job.folder / "disk", "4600k") as disk:
        for evicted in (15, 30):
            assert job.pod("--checkpoints", disk, evicted=evicted)[1] >= evicted
            assert len(saved_steps(disk)) == 3 and "too small" not in job.output, job.output


@pytest.mark.parametrize(("size", "is_enough"), [("4600k", True), ("3600k", False)])
def test_a_disk_either_takes_the_save_after_an_error_or_is_called_too_small(python, job, size, is_enough):
    job.write(width=WIDTH, steps="job.steps(until=99)", body="assert step.number < order('failure')")
    with small_disk(job.folder / "disk", size) as disk:
        for count, failure in enumerate((11, 23) if is_enough else (0,)):
            (job.folder / "failure").write_text(str(failure))
            ended = python(job.folder, **slurm(count), FTHSDP_CHECKPOINTS="disk")
            assert ("too small" not in ended.output) == is_enough, ended.output
            assert max(saved_steps(disk), default=0) == failure, ended.output


FAILING = (
    "if step.number == 3: os.rename('volume', 'away'); open('volume', 'w'); torch.ones(2) @ torch.ones(3)"
)
LAUNCH = "-m ftruntime.launch --replicas=1 --max-restarts=0 --checkpoints=volume"


@pytest.mark.parametrize(
    ("command", "around", "parts"),
    [
        pytest.param("", "if True:\n{}", {"steps": BAR}, id="alone"),
        pytest.param("", "import os\ndef main():\n{}\ntry: main()\nfinally: os._exit(1)", {}, id="caught"),
        pytest.param(LAUNCH, "if True:\n{}", {"steps": f"(bar := {BAR})"}, id="kept bar"),
        pytest.param(
            f"{LAUNCH} --ranks=2",
            "try:\n{}\nfinally: torch.distributed.destroy_process_group()",
            {"body": FAILING.replace("== 3", "== 3 and job.me.position")},
            id="two ranks",
        ),
    ],
)
@pytest.mark.new_interpreters
def test_a_traceback_is_printed_once_while_the_last_save_still_fails(job, command, around, parts):
    text = script(**{"steps": "job.steps(until=9)", "body": FAILING} | parts)
    (job.folder / "train.py").write_text(around.format(textwrap.indent(text, "    ")))
    process = job.start(sys.executable, *command.split(), "train.py", FTHSDP_CHECKPOINTS="volume")
    job.until_printed("RuntimeError: inconsistent tensor size")
    job.until_printed("it is tried again")
    (job.folder / "volume").unlink()
    (job.folder / "volume").symlink_to("away")
    assert job.exit_status(process) == 1
    assert saved_steps(job.folder / "volume")[-1] == 3, job.output
    assert job.output.count("torch.ones(2) @") == 1, job.output


def test_a_script_that_has_used_up_its_files_is_saved(python, job):
    limit = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (512, 512)); files = []"
    job.write(
        before=limit, steps="job.steps(until=9)", body="while step.number == 3: files += [open(__file__)]"
    )
    ended = python(job.folder, FTHSDP_CHECKPOINTS="volume")
    assert "Too many open files" in ended.output and saved_steps(job.folder / "volume")[-1] == 3, ended.output


def test_two_pods_of_kubeflow_train_one_job_of_two_replicas(job):
    job.write(steps="job.steps(until=4)", after="print('is replica', job.me.replica, 'of', job.me.replicas)")
    pods = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(free_port_pair())}
    for rank in "10":
        job.fthsdp("launch", "--replicas=2", "train.py", FTHSDP_TOKEN=TOKEN, PET_NODE_RANK=rank, **pods)
    assert job.statuses() == [0, 0], job.output
    assert [job.output.count(f"is replica {replica} of 2") for replica in (0, 1)] == [1, 1]
