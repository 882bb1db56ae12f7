"""The quick part of the campaign on our own runtime. Longer ones: python -m tests.jobs.campaign."""

import contextlib
import shutil

import pytest

from conformance.broken import Broken
from conformance.crashtest import whole_jobs
from conformance.crashtest.faults import read_case
from conformance.crashtest.findings import Aspect
from conformance.whole_jobs.jobs import JOBS
from conformance.whole_jobs.recipe import CHOICES, Recipe
from faultinject._situations import Situation
from tests.jobs.campaign.draw import draw_recipes
from tests.jobs.campaign.trial import DrawnTrial


def test_every_choice_is_drawn_or_in_the_suite_and_a_longer_campaign_begins_alike():
    recipes = draw_recipes(80, 0)
    of_the_suite = [job.at(submission) for job in JOBS.values() for submission in range(3)]
    for name, values in CHOICES.items():
        assert {word for recipe in (*recipes, *of_the_suite) for word in recipe.words(name)} == set(values)
    assert draw_recipes(5, 0) == recipes[:5] != draw_recipes(5, 1)


@pytest.fixture
def trial_of(crashtest, tmp_path):
    (tmp_path / "empty").mkdir()
    with contextlib.ExitStack() as stack:
        yield lambda recipe: stack.enter_context(
            contextlib.closing(DrawnTrial(recipe, tmp_path / "empty", crashtest.servers, print))
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "recipe"),
    [
        (
            2,
            Recipe(
                model="balanced",
                optimizer="sgd",
                data="shuffled",
                epochs=2,
                samples=53,
                habit="average",
                accumulation=2,
            ),
        ),
        (0, Recipe(data="sharded", layout="fsdp", replicas=1, schedule="scheduler", max_norm=0.5)),
    ],
)
def test_drawn_job_equals_the_plain_loop_under_faults(trial_of, seed, recipe):
    trial = trial_of(recipe)
    trial.run_trial(1, seed)
    assert trial.report.cases == 1 and not trial.report.failures, str(trial.report)
    assert trial.report.reference >= 2 * trial.report.steps


@pytest.mark.slow
# The first four have each pair of values. They are those that tests/emulator/dry_run/test_kill.py leaves to
# the night.
@pytest.mark.parametrize(
    ("layout", "numerics", "replicas"),
    [
        ("copies", "exact", 2),
        ("copies", "bfloat16", 1),
        ("fsdp", "exact", 1),
        ("fsdp", "bfloat16", 2),
        pytest.param("copies", "exact", 1, marks=pytest.mark.nightly),
        pytest.param("copies", "bfloat16", 2, marks=pytest.mark.nightly),
        pytest.param("fsdp", "exact", 2, marks=pytest.mark.nightly),
        pytest.param("fsdp", "bfloat16", 1, marks=pytest.mark.nightly),
    ],
)
def test_a_job_on_mock_gpus_trains_the_same_through_a_crash(trial_of, layout, numerics, replicas):
    trial = trial_of(Recipe(cluster="gpu", layout=layout, numerics=numerics, replicas=replicas))
    crash = {"kind": "crash", "rank": [replicas - 1, 1], "step": 5, "point": "compute.bucket"}
    trial.run_trial(read_case([crash]), 0)
    report = trial.report
    assert not (report.failures or report.unstruck_cases), str(report)
    assert report.exercised[Aspect.SUMS] and (numerics != "exact" or report.reference >= 2 * report.steps)


@pytest.mark.slow
def test_the_search_for_a_hang_spares_a_job_with_a_slow_step(trial_of):
    """Real steps are long enough for the ranks and the launcher to look for what holds them up."""
    trial = trial_of(Recipe(cluster="gpu", layout="copies"))
    at = {"point": "compute.launch"}
    slow = {"kind": "loader_slow", "rank": [0, 1], "step": 3, "seconds": 14, "duration": 10, **at}
    trial.run_trial(read_case([slow, {"kind": "crash", "rank": [1, 0], "step": 6, **at}]), 0)
    assert not (trial.report.failures or trial.report.unstruck_cases), str(trial.report)
    assert trial.report.reference >= 2 * trial.report.steps


@pytest.mark.slow
def test_a_replica_whose_process_keeps_unsaved_state_is_admitted_again(trial_of):
    trial = trial_of(Recipe(habit="unsaved"))
    trial.run_trial(read_case([{"kind": "crash", "rank": [1, 0], "step": 5, "point": "compute.launch"}]), 0)
    assert not (trial.report.failures or trial.report.unstruck_cases), str(trial.report)


@pytest.mark.slow
def test_plain_loop_notices_a_job_that_clips_otherwise(trial_of):
    trial = trial_of(Recipe(replicas=1, max_norm=0.01))
    trial.recipe = Recipe(replicas=1)
    trial.run_trial(0, 0)
    (failure,) = trial.report.failures
    shutil.rmtree(failure.output.parent)
    assert [(finding.aspect, finding.step) for finding in failure.findings] == [(Aspect.GRADIENTS, 0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("planted", "words"),
    [("", ""), ("nobody is lost", "has met these"), ("a replica fails", "fails by itself")],
)
def test_a_whole_job_fails_if_it_misses_its_situations_or_a_replica_fails_by_itself(
    crashtest, monkeypatch, planted, words
):
    """A restart would hide the second, as it would a failed assertion of the runtime."""
    faults = {
        "": read_case([{"kind": "crash", "rank": [1, 0], "step": 2, "point": "compute.launch"}]),
        "nobody is lost": read_case(
            [{"kind": "pause", "replica": 1, "step": 2, "duration": 0.1, "point": "compute.launch"}]
        ),
        "a replica fails": read_case(
            [{"kind": "gpu_lost", "rank": [1, 0], "step": 2, "point": "compute.launch"}]
        ),
    }
    monkeypatch.setattr(
        whole_jobs, "episodes", lambda *_: (faults[planted], frozenset({Situation.REPLICA_AWAY}))
    )
    monkeypatch.setattr(whole_jobs, "INJECTED_ERROR", "no error is injected")
    monkeypatch.setattr(whole_jobs, "TRIES", 1)
    jobs = whole_jobs.WholeJobs(crashtest.servers, print)
    with pytest.raises(Broken, match=words) if words else contextlib.nullcontext():
        jobs.check("small", {"small": Recipe(replicas=3, steps=8)}, 0, "")
    assert bool(list(jobs.summary())) == (not words)


@pytest.mark.slow
def test_operator_watches_steers_and_submits_a_url(trial_of):
    at = {"point": "compute.launch"}
    faults = [
        {"kind": "live_page", "step": 1, **at},
        {"kind": "order", "order": "skip", "replica": 0, "step": 5, **at},
        {"kind": "job_killed", "folder": "url", "step": 11, **at},
    ]
    trial = trial_of(Recipe(replicas=1))
    trial.run_trial(read_case(faults), 0)
    assert not (trial.report.failures or trial.report.unstruck_cases), str(trial.report)
    assert trial.report.exercised[Aspect.OPERATOR] >= 10


@pytest.mark.slow
def test_a_job_shares_its_checkpoints_with_foreign_files_and_a_second_job(trial_of):
    at = {"point": "compute.launch"}
    faults = [{"kind": "foreign_files", "step": 7, **at}, {"kind": "second_job", "step": 8, **at}]
    trial = trial_of(Recipe(replicas=1))
    trial.run_trial(read_case(faults), 0)
    assert not (trial.report.failures or trial.report.unstruck_cases), str(trial.report)
    assert trial.report.exercised[Aspect.OPERATOR] >= 4
