"""The jobs with default settings that release 9daca2d0 has stored, which ``store_9daca2d0.py`` describes. The
tests of the releases since e153df53 cover the rest of its data."""

import shutil

import pytest

from ftruntime.checkpoints.runs import read_run
from tests.stored import store_9daca2d0 as store
from tests.stored.test_stored_e153df53 import assert_continues, unpack_where_stored

RELEASE = "9daca2d0"
pytestmark = [pytest.mark.slow, pytest.mark.forks]


@pytest.mark.parametrize(("kind", "disk"), [("defaults", "kept"), ("defaults", "empty"), ("grouped", "kept")])
def test_a_stored_job_keeps_its_replicas_batch_order_and_draws(request, kind, disk):
    folder = unpack_where_stored(RELEASE, request) / kind
    if disk == "empty":
        shutil.rmtree(folder / "run")
    assert_continues(RELEASE, folder, store.finish)
    configs = [read_run(file.parent).config for file in folder.glob("saved/*/settings-*.json")]
    assert {(config.replicas, config.batch) for config in configs} == {(2, "elastic")}


def test_a_job_that_was_saved_under_the_newest_torch_continues(request):
    folder = unpack_where_stored(RELEASE, request) / "newest"
    assert_continues(RELEASE, folder, store.finish)
