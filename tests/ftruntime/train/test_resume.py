"""A job continues in its folder with other settings, after a move, and without its parent
(``resumed.py``)."""

import json
import math
import os
import subprocess
import sys

import pytest

from faultinject.checker import check
from tests.event_logs import whole_log

from .running import ROOT

pytestmark = pytest.mark.slow


class History:
    def __init__(self, folder):
        self.folder = folder

    def said(self, name, status=0):
        text = (self.folder / f"{name}.out").read_text()
        assert int((self.folder / f"{name}.status").read_text()) == status, text
        return text

    def noted(self, name, key):
        lines = map(json.loads, (self.folder / f"{name}.jsonl").read_text().splitlines())
        return [line[key] for line in lines if key in line]

    def steps(self, name):
        return sorted(set(self.noted(name, "step")))


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    folder = tmp_path_factory.mktemp("resumed")
    command = [sys.executable, "-m", "tests.ftruntime.train.resumed", str(folder)]
    subprocess.run(command, cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True, timeout=500)
    return History(folder)


def cosine(rate, step):
    return pytest.approx(rate * (1 + math.cos(math.pi * step / 20)) / 2)


def test_a_launch_in_which_no_rank_joined_does_not_block_the_next(history):
    assert "max_norm is -1" in history.said("mistyped", 1)
    assert history.said("first") and history.steps("first") == [1, 2]


def test_a_finished_job_saves_its_last_step_without_save_every(history):
    assert "] the job has ended, and step 2 is saved" in history.said("first").splitlines()[-1]


def test_an_unseeded_job_continues_with_a_new_token_and_other_timing(history):
    assert "save_every from 0 to 3, timeouts.round from 60.0 to 70.0" in history.said("retimed")
    assert history.steps("retimed") == [3, 4]


def test_a_new_rate_and_weight_decay_are_named_and_used(history):
    said = history.said("reshaped")
    for change in ("replicas from 2 to 1", "ranks from 1 to 2", "lr from 0.01 to 0.001", "from 0.01 to 0.1"):
        assert change in said
    assert history.noted("reshaped", "lr")[0] == cosine(0.001, 4)
    assert set(history.noted("reshaped", "decay")) == {0.1}


def test_a_moved_folder_and_its_checkpoints_alone_continue(history):
    assert history.said("moved") and history.steps("moved") == [7, 8]
    assert history.said("copied") and history.steps("copied") == [9, 10]
    assert history.noted("copied", "lr")[0] == cosine(0.001, 8)


def test_the_checker_judges_the_latest_run_of_a_folder(history):
    result = check(whole_log(history.folder / "moved"))
    assert result.ok and result.steps_committed == 2, result.failures


def test_no_sample_is_trained_twice_over_all_runs(history):
    names = ("first", "retimed", "reshaped", "moved", "copied", "branch", "orphan")
    samples = [sample for name in names for batch in history.noted(name, "samples") for sample in batch]
    committed = [count for name in names for count in history.noted(name, "committed")]
    assert len(committed) == 14, "a step is smaller if a replica is still restoring, so its size is not fixed"
    assert len(samples) == len(set(samples)) == sum(committed)


def test_a_host_without_the_checkpoints_joins_a_continued_run_and_writes_none(history):
    assert "replica 1 joins without the job's initial state" in history.said("unmounted")
    assert history.noted("unmounted", "committed") == [8, 8, 8]
    assert not (history.folder / "mount-point").exists()
    names = ("first", "retimed", "reshaped", "moved", "wider", "unmounted")
    samples = [sample for name in names for batch in history.noted(name, "samples") for sample in batch]
    assert len(samples) == len(set(samples))


def test_skipped_samples_stay_skipped_if_only_the_checkpoints_are_left(history):
    def trained(name, steps):
        batches = zip(history.noted(name, "of_step"), history.noted(name, "samples"), strict=True)
        return {sample for step, batch in batches if step in steps for sample in batch}

    assert "16 samples stay skipped" in history.said("healed")
    assert not trained("healed", [10, 11, 12]) & trained("unmounted", [10, 11])
    result = check(whole_log(history.folder / "healed"))
    assert result.ok and result.steps_committed == 3, result.failures


def test_a_store_that_is_older_than_the_checkpoints_is_refused(history):
    assert "the store is older than the checkpoint" in history.said("restored", 1)


def test_two_jobs_with_one_initial_state_and_one_folder_both_save(history):
    assert history.said("twin") and history.said("other-twin")
    assert len(list(history.folder.glob("shared/*/step-1-*/recorded.json"))) == 2


def test_the_key_of_a_jobs_files_outlasts_its_folder_and_is_no_other_jobs(history):
    def keys(*names):
        return {key for name in names for key in history.noted(name, "key")}

    assert len(keys("first", "reshaped", "moved", "copied", "unmounted")) == 1
    assert len(keys("twin", "other-twin", "copied", "branch")) == 4


def test_other_initial_weights_are_refused_if_only_the_checkpoints_are_left(history):
    assert "the script begins with other weights" in history.said("rebased", 1)


def test_a_jobs_own_checkpoint_is_not_noted_as_the_beginning_of_a_branch(history):
    files = history.folder.glob("healed/checkpoints/*/settings-*.json")
    assert {json.loads(file.read_text())["began_with"] for file in files} == {""}


def test_another_model_and_other_data_are_refused_by_name(history):
    assert "bias was [1] and is [2]" in history.said("other-model", 1)
    assert "the data (its size, content, order or seed) is not the job's" in history.said("other-data", 1)


def test_a_branch_takes_its_own_rate_and_outlives_its_parent(history):
    assert "lr from 0.001 to 0.002" in history.said("branch")
    assert history.said("orphan") and history.steps("orphan") == [13, 14]
    assert history.noted("orphan", "lr")[0] == cosine(0.002, 12)


def test_a_branch_that_would_end_before_it_begins_is_refused(history):
    assert "to train 3 more, write until=13" in history.said("short", 1)


def test_a_second_begin_with_is_refused(history):
    assert "has a job already, which began with" in history.said("rebranch", 2)


def test_an_unsaved_last_step_fails_the_job_after_the_script_has_ended(history):
    assert "steps 15 to 16 are not saved" in history.said("unsaved", 3).splitlines()[-1]
    assert history.noted("unsaved", "ended") == [16]


def test_a_new_run_announces_the_steps_that_it_loses(history):
    said = history.said("rolled-back")
    assert "rolls back from step 16 to step 14" in said and history.steps("rolled-back") == [15, 16, 17]
    assert "steps 15 to 17 are not saved" in said, "save_last=False is no failure"


def test_a_job_continues_although_its_descriptions_are_truncated(history):
    assert "rolls back from step 17 to step 14" in history.said("undescribed")
    assert history.steps("undescribed") == [15, 16, 17, 18]


def test_ranks_whose_configurations_differ_all_join_the_same_run(history):
    assert "changes" not in history.said("uneven") and history.steps("uneven") == [1, 2, 3, 4]
