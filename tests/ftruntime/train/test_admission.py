"""Under the real launcher, a replica trains only if it computes what the job does."""

import re
import subprocess
import sys

import pytest
import torch

from tests.ftruntime.train.differences import DIFFERENCES, Difference, Job

from .running import ROOT

pytestmark = pytest.mark.slow

BY_TITLE = {difference.title: difference for difference in DIFFERENCES}
NOTHING = BY_TITLE["nothing"]
LOG_LINE = BY_TITLE["a new log line"]


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    """The folder of the jobs of ``admission_jobs.py``, which one process runs to import torch only once."""
    folder = tmp_path_factory.mktemp("forked")
    names = ["faulty_hosts", "augmented", "late", "named_losses", "pipeline", "swapped_axes"]
    names += ["wrong_copy", "wrong_shard", "resumed", "unseeded_data"]
    command = [sys.executable, "-m", "tests.ftruntime.train.admission_jobs", str(folder), *names]
    subprocess.run(command, cwd=ROOT, timeout=900, check=True)
    return folder


def output(folder):
    text = (folder / "output").read_text()
    assert (folder / "status").read_text() == "0", text
    return text


def test_in_bfloat16_a_host_that_is_off_in_one_layer_is_refused_and_noise_in_the_last_bits_is_not(forked):
    text = output(forked / "faulty_hosts")
    refusals = re.findall(
        r"\] rank 0 of replica 1 .* is not admitted: .*apart in (\S+) from .*its host computes wrongly", text
    )
    assert refusals == ["2.weight"] * 3, text
    assert set(re.findall(r"life (\d) trains", text)) == {"1", "4"}


@pytest.mark.parametrize("name", ["augmented", "late"])
def test_a_script_that_seeds_by_replica_is_told_once_and_trains(forked, name):
    text = output(forked / name)
    assert len(re.findall(r"\] replica \d: .*weighs by the replica's number", text)) == 1, text
    assert "not admitted" not in text and "not the job's" not in text


@pytest.mark.parametrize("name", ["named_losses", "pipeline"])
def test_a_replica_with_another_argument_also_recomputes_present_steps(forked, name):
    text = output(forked / name)
    assert len(set(re.findall(r"proves attempt (\d+)", text))) >= 2 and "not admitted" not in text, text


@pytest.mark.parametrize("name", ["wrong_copy", "wrong_shard"])
def test_one_wrong_rank_is_named_at_the_first_start_and_at_a_restart(forked, name):
    text = output(forked / name)
    refusals = re.findall(
        r"\] rank 0 of replica (\d) .*not admitted: .* of rank (\d) on [^ ,]+, the (\w+)", text
    )
    assert refusals == [("1", "1", "local")] * 2, text
    assert set(re.findall(r"life (\d) trains", text)) == {"1", "3"}
    assert "compute other gradients" not in text


def test_a_resume_survives_lost_baselines_and_a_change_of_all_replicas_but_finds_a_wrong_host(forked):
    text = output(forked / "resumed")
    assert re.findall(r"\] rank 0 of replica (\d) .* not admitted", text) == ["0"], text
    assert "ignores a baseline" in text and "compute other gradients" not in text
    assert re.findall(r"replica 1 has updated \[(.*?)\]", text) == list("12345"), "hooks run once in a step"


def test_unseeded_data_ends_a_new_job_until_it_is_seeded_or_accepted(forked):
    refused = forked / "unseeded_data" / "refused"
    assert (refused / "status").read_text() == "1"
    text = (refused / "output").read_text()
    assert "torch.manual_seed" in text and "has updated" not in text
    assert {file.read_text().strip() for file in refused.glob("lives/*.lives")} == {"1"}
    for name in ("mended", "accepted"):
        assert output(refused.with_name(name)).count("has updated [1, 2]") == 2
        assert "restart 2" not in output(refused.with_name(name))


def test_scripts_whose_old_processes_differ_from_new_ones_return_at_once():
    habits = ["late_mixup", "unseeded_weights", "metrics_file_in_arguments", "generated_module"]
    command = [sys.executable, "-m", "benchmarks.training.habits", "--shape", "2x1", *habits]
    done = subprocess.run(command, cwd=ROOT, timeout=600, capture_output=True, text=True)
    assert done.stdout.count("| returns |") == len(habits), done.stdout + done.stderr


def test_a_stopped_job_continues_with_swapped_axes_as_if_it_had_not_stopped(forked):
    folders = [forked / "swapped_axes" / name for name in ("swapped", "undisturbed")]
    assert "the job continues at step 2" in output(folders[0])
    torch.testing.assert_close(*(torch.load(folder / "weights.pt") for folder in folders))


def test_a_script_that_disagrees_with_itself_is_told_once_and_then_held_to_its_files(tmp_path):
    with Job(tmp_path, 2, 1, {"host-0": "flaky", "host-1": "flaky"}) as job:
        job.until_printed("@step 1 ")
        assert "@step 1 2" in job.said()
        assert job.restart(NOTHING) == ""
        assert "recipe.py has changed" in job.restart(LOG_LINE)
        assert job.said().count("computes other gradients each time") == 1
        off = Difference("the proof is off", "settings.json", "{", '{"config": {"prove": false}, ')
        assert job.restart(off) == ""


def test_a_replica_that_returns_with_another_compare_every_takes_the_jobs_value(tmp_path):
    """With its own value it would wait for checksums that no peer sends, and accuse the peers."""
    with Job(tmp_path, 2, 1) as job:
        job.until_printed("@step 3 2")
        every_step = Difference("compares", "settings.json", "{", '{"config": {"compare_every": 1}, ')
        assert job.restart(every_step) == ""
        assert "replica 1 does not change compare_every from 100 to 1" in job.said()
        assert "no checksums" not in job.said()


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """It trains until this file ends and would slow any other test, so its own tests come last."""
    with Job(tmp_path_factory.mktemp("job")) as started:
        started.until_printed("@step 3 2")
        yield started


@pytest.mark.parametrize(
    "title",
    [
        "a new log line",
        "a hook of the update",
        "only the backward pass",
        "the placement of shards",
        "the token file, at the same size",
        "a host that computes at random",
        "noise in the last bits",
    ],
)
def test_a_returning_replica_is_refused_with_the_cause_or_else_admitted(job, title):
    difference = BY_TITLE[title]
    since = len(job.said())
    refusal = job.restart(difference)
    assert difference.named in refusal and bool(refusal) == bool(difference.named), job.said(since)
    assert "@discarded 0" not in job.said(since), "the survivor computes nothing more"
    if difference.file == "host-1" and not refusal:  # two ranks warm up on two microbatches, and that is all
        assert job.said(since).count("@discarded 1") == 2 * 2
