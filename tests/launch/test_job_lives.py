"""No finished model, milestone, base or saved step is lost, and preemptions add no copies."""

import pytest

from .job_lives import play


@pytest.mark.parametrize("seed", range(4))
def test_a_random_life_of_a_job_loses_nothing(seed, tmp_path, monkeypatch, capsys):
    play(seed, 12, tmp_path / "volume", tmp_path, monkeypatch, capsys)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4, 24))
def test_a_long_random_life_of_a_job_loses_nothing(seed, tmp_path, monkeypatch, capsys):
    play(seed, 24, tmp_path / "volume", tmp_path, monkeypatch, capsys)
