"""The whole jobs of the conformance suite meet every hard situation, and their checks notice wrong data."""

import random
from collections import Counter

import pytest
import torch

from conformance._shipped import test_whole_jobs as suite
from conformance.whole_jobs.draws import Draws
from conformance.whole_jobs.faults import episodes
from conformance.whole_jobs.jobs import JOBS
from conformance.whole_jobs.recipe import Recipe
from conformance.whole_jobs.samples import wrong_samples
from faultinject import JobShape
from faultinject._situations import Situation
from faultinject.check import check_fault

SIZE = 40


@pytest.mark.parametrize("seed", range(3))
def test_the_jobs_on_each_device_must_meet_every_situation(seed):
    met = {"gpu": Counter(), "local": Counter()}
    for job in JOBS.values():
        faults, situations = episodes(job, seed)
        met[job.cluster].update(situations)
        for fault in faults:
            check_fault(fault, "a fault", JobShape(replicas=job.replicas, ranks_per_replica=job.ranks))
    assert met["gpu"].keys() == met["local"].keys() == set(Situation)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this host has a GPU")
def test_a_host_without_gpus_runs_every_job_once():
    assert sorted(suite.TestJobOnCpus.names() + suite.TestJobOnMockGpus.names()) == sorted(JOBS)
    on_gpus = suite.TestJobOnGpus.names() + suite.TestShardedJobOnGpus.names()
    assert sorted(on_gpus) == sorted(suite.TestJobOnMockGpus.names())


def shuffled(seed):
    return random.Random(seed).sample(range(SIZE), SIZE)


def turned(rows):
    """The rows as the dataset gives them in its second epoch."""
    return [(row + 1) % SIZE for row in rows]


@pytest.mark.parametrize(
    ("data", "rows", "words"),
    [
        ("loader", [*range(SIZE), *turned(range(SIZE))], ""),
        ("loader", [*range(SIZE), *range(SIZE)], "step 10 trains"),
        ("shuffled", shuffled(0) + shuffled(1), ""),
        ("shuffled", shuffled(0)[:-4] + shuffled(1), "times"),
        ("shuffled", shuffled(0) + turned(shuffled(0)), "the order of the first"),
        ("shuffled", [*range(SIZE), *shuffled(1)], "not shuffled"),
        ("mixture", list(range(SIZE)), "off its weight"),
        ("sharded", [0, 2, 1, 3, 4, 6, 5, 7], ""),
        ("sharded", [0, 2, 1, 3, 4, 6, 7, 9], "step 1 trains"),
    ],
)
def test_samples_are_judged_by_the_data_of_the_job(data, rows, words):
    steps = [(0, rows[first : first + 4]) for first in range(0, len(rows), 4)]
    with torch.random.fork_rng(devices=[]):
        found = "\n".join(wrong_samples(Recipe(data=data, samples=SIZE), steps))
    assert words in found and bool(found) == bool(words)


@pytest.mark.parametrize(("work", "step"), [("another microbatch", 3), ("a microbatch", 12)])
def test_only_a_retry_may_repeat_a_random_number(work, step):
    draws = Draws()
    draws.note([0.5], "a microbatch", 3)
    draws.note([0.5], "a microbatch", 4)
    with pytest.raises(AssertionError, match="has the random numbers of a microbatch in step 3"):
        draws.note([0.5], work, step)
