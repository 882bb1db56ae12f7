"""A stream of no known library that splits itself by rank is trained as under torchrun, or refused."""

from __future__ import annotations

from functools import partial

import pytest

from fthsdp import ConfigError
from tests.data import stream_jobs as jobs

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("share", [jobs.by_rank, list])
def test_each_row_is_trained_once_in_an_epoch_whoever_splits(share, tmp_path):
    jobs.assert_as_plain_loop(*jobs.train(partial(jobs.own_loader, share), 2, True, tmp_path))
    assert "more often" not in jobs.output(tmp_path)
    assert ("use one seed" in jobs.output(tmp_path)) == (share is jobs.by_rank)


def test_unequal_shares_begin_again_alone_with_a_warning(tmp_path):
    trained, plain = jobs.train(partial(jobs.own_loader, jobs.unequally), 2, True, tmp_path)
    assert [batches[:24] for batches in trained] == [batches[:24] for batches in plain]
    assert "8 to 16 batches" in jobs.output(tmp_path)


def test_ranks_that_shuffle_all_rows_with_their_own_seeds_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="with the same seed"):
        jobs.train(partial(jobs.own_loader, jobs.seeded_by_rank), 2, True, tmp_path)


def test_own_seeds_that_a_sample_of_rows_does_not_reveal_get_a_warning(tmp_path):
    jobs.train(partial(jobs.own_loader, jobs.seeded_by_rank_among_many), 2, True, tmp_path)
    assert jobs.output(tmp_path).count("use one seed") == 1
