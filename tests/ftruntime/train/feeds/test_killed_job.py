"""Real processes: a shuffled DataLoader with workers, a damaged sample, a kill, and the end of the data."""

import pytest

from .counted_reads import measure


@pytest.mark.slow
def test_the_job_ends_when_each_readable_sample_is_in_the_model_once(tmp_path):
    counts = measure("map", tmp_path, steps=90)
    assert counts["once"] == counts["samples"] == counts["size"] - 1
    assert (counts["repeated"], counts["damaged"]) == (0, 1) and counts["steps_alone"] > 0
    identifying = 3 * 2 * 64  # each of three lives reads 64 samples twice, to compare its data with the job's
    assert counts["reads"] - identifying < 1.2 * counts["samples"]
