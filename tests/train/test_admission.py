"""Under the real launcher, a replica trains only if it computes what the job does."""

from __future__ import annotations

import json
import re
from contextlib import closing

import pytest

from benchmarks.training.differences import DIFFERENCES, FILES, Difference, Job

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

BY_TITLE = {difference.title: difference for difference in DIFFERENCES}
NOTHING = BY_TITLE["nothing"]
LOG_LINE = BY_TITLE["a new log line"]


def settings(**more):
    return {"settings.json": json.dumps(json.loads(FILES["settings.json"]) | more)}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    with closing(Job(tmp_path_factory.mktemp("job"))) as started:
        started.wait(lambda: "@step 3 2" in started.said())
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
    if (
        difference.file == "host-1" and not refusal
    ):  # at each of two ranks: two microbatches to warm up, and one as the proof
        assert job.said(since).count("@discarded 1") == 2 * 3


def test_with_bfloat16_and_noise_only_the_faulty_one_of_three_first_lives_is_refused(tmp_path):
    hosts = {"host-0": "flaky", "host-1": "last bits", "host-2": "last bits"}
    with closing(Job(tmp_path, 3, 1, hosts | settings(bfloat16=True))) as job:
        job.wait(lambda: "replica 0, life 0: away" in job.said())
        assert re.search(r"rank 0/0 .* is not admitted: .*either its host computes wrongly", job.said())
        assert job.restart(LOG_LINE) == ""
        assert set(re.findall(r"@step \d+ (\d)", job.said())) <= {"1", "2"}


def test_a_script_that_disagrees_with_itself_is_told_once_and_then_held_to_its_files(tmp_path):
    with closing(Job(tmp_path, 2, 1, {"host-0": "flaky", "host-1": "flaky"})) as job:
        job.wait(lambda: "@step 1 " in job.said())
        assert "@step 1 2" in job.said()
        assert job.restart(NOTHING) == ""
        assert "recipe.py has changed" in job.restart(LOG_LINE)
        assert job.said().count("computes other gradients each time") == 1
        off = Difference("the proof is off", "settings.json", "{", '{"config": {"prove": false}, ')
        assert job.restart(off) == ""
