"""A stream of no known library that splits itself by rank is trained as under torchrun, or refused."""

from functools import partial

import pytest

from fthsdp import ConfigError
from tests.ftruntime.train.feeds import stream_jobs as jobs

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("share", [jobs.by_rank, list])
def test_each_row_is_trained_once_in_an_epoch_whoever_splits(share, tmp_path):
    jobs.assert_as_plain_loop(*jobs.train(partial(jobs.own_loader, share), 2, True, tmp_path))
    assert "more often" not in jobs.output(tmp_path)
    assert ("use one seed" in jobs.output(tmp_path)) == (share is jobs.by_rank)


def test_a_short_share_waits_for_the_other_in_each_epoch(tmp_path):
    (short, long), plain = jobs.train(partial(jobs.own_loader, jobs.unequally), 2, True, tmp_path)
    assert long == plain[1][:36]
    assert short == [*plain[0][:8], *[[]] * 8, *plain[0][8:16], *[[]] * 8, *plain[0][16:20]]
    assert "more often" not in jobs.output(tmp_path)


def test_a_split_behind_equal_first_batches_is_found(tmp_path):
    trained, plain = jobs.train(partial(jobs.own_loader, jobs.behind_a_header), 2, True, tmp_path)
    assert trained == plain


def test_batches_that_are_objects_are_refused_only_if_the_stream_splits_itself(tmp_path):
    for name in ("whole", "split"):
        (tmp_path / name).mkdir()
    jobs.assert_as_plain_loop(*jobs.train(partial(jobs.packing_loader, list), 2, True, tmp_path / "whole"))
    with pytest.raises(ConfigError, match=r"inside objects \(Packed\).*return a dict"):
        jobs.train(partial(jobs.packing_loader, jobs.by_rank), 2, True, tmp_path / "split")


def test_ranks_that_shuffle_all_rows_with_their_own_seeds_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="with the same seed"):
        jobs.train(partial(jobs.own_loader, jobs.seeded_by_rank), 2, True, tmp_path)


def test_own_seeds_that_a_sample_of_rows_does_not_reveal_get_a_warning(tmp_path):
    jobs.train(partial(jobs.own_loader, jobs.seeded_by_rank_among_many), 2, True, tmp_path)
    assert jobs.output(tmp_path).count("use one seed") == 1
