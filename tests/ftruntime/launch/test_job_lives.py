"""No finished model, milestone, base or saved step is lost, and preemptions add no copies."""

import pytest

from .edited_jobs import play_edits
from .job_lives import play
from .second_experiments import play_experiments


@pytest.mark.parametrize("seed", range(4))
def test_a_random_life_of_a_job_loses_nothing(seed, tmp_path, monkeypatch, capsys):
    play(seed, 12, tmp_path / "volume", tmp_path, monkeypatch, capsys)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4, 24))
def test_a_long_random_life_of_a_job_loses_nothing(seed, tmp_path, monkeypatch, capsys):
    play(seed, 24, tmp_path / "volume", tmp_path, monkeypatch, capsys)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_a_chain_of_early_ends_preemptions_and_pods_needs_a_bounded_disk(seed, tmp_path, monkeypatch, capsys):
    play(seed, 30, tmp_path / "volume", tmp_path, monkeypatch, capsys, is_chain=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "finding"),
    [
        ("ftruntime.checkpoints._earlier_runs._is_early", "add copies"),
        ("tests.ftruntime.launch.job_lives.keep_base", "base of other settings is deleted|newest early ends"),
    ],
)
def test_the_chains_notice_a_missing_rule(rule, finding, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(rule, lambda *arguments: False)
    with pytest.raises(AssertionError, match=finding):
        for seed in range(16):
            play(
                seed,
                30,
                tmp_path / f"volume-{seed}",
                tmp_path / str(seed),
                monkeypatch,
                capsys,
                is_chain=True,
            )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_no_experiment_ends_with_another_ones_model_unless_it_is_told(seed, tmp_path, monkeypatch, capfd):
    play_experiments(seed, 5, tmp_path, monkeypatch, capfd)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(6), 23])  # the last lowers until within one run
def test_a_job_that_is_edited_between_launches_trains_as_a_plain_loop_with_those_edits(seed, tmp_path, capfd):
    play_edits(seed, 5, tmp_path, capfd)
