"""The jobs with ``--resume`` or with their own samplers that the releases since 744ab23c have stored, which
``store_744ab23c.py`` describes. The tests of the releases since e153df53 cover the rest."""

import itertools
import json
import shutil
from collections import Counter

import pytest

from tests.stored import store_744ab23c as store
from tests.stored import training_744ab23c as sampled
from tests.stored import unchanged_744ab23c as unchanged
from tests.stored.store_2782de28 import updates
from tests.stored.test_stored_e153df53 import REPORTED, assert_continues, unpack_where_stored

RELEASE = "744ab23c"
RELEASES = (RELEASE, "9daca2d0")
pytestmark = [pytest.mark.slow, pytest.mark.forks]


def microbatches(folder):
    """Return the rows of each microbatch that the job has trained, in its order."""
    found = {}
    for file in folder.glob("rows-*.jsonl"):
        found |= {(step, file.name): rows for step, rows in map(json.loads, file.read_text().splitlines())}
    return [rows for _, rows in sorted(found.items())]


def plain_batches(epoch):
    samplers = [sampled.Padded(rank, 2) for rank in range(2)]
    for sampler in samplers:
        sampler.set_epoch(epoch)
    return [batch for turn in zip(*(one.batches() for one in samplers), strict=True) for batch in turn]


def rows_in(batches):
    return [row for batch in batches for row in batch]


@pytest.mark.parametrize("disk", ["kept", "empty"])
@pytest.mark.parametrize("kind", ["padded", "batched"])
def test_a_stored_job_with_its_own_sampler_trains_each_row_of_its_epoch_once(request, kind, disk):
    folder, step = unpack_where_stored(RELEASE, request) / kind, REPORTED[RELEASE][kind]["step"]
    assert sampled.ROWS < len(rows_in(microbatches(folder))) < 2 * sampled.ROWS
    if disk == "empty":
        shutil.rmtree(folder / "run")
    store.finish(folder)
    assert updates(folder)[0] == step + 1
    rows = rows_in(microbatches(folder))
    assert Counter(rows[: 2 * sampled.ROWS]) == dict.fromkeys(range(sampled.ROWS), 2)
    if kind == "padded":  # the later epochs have the plain loop's batches
        plain = [batch for epoch in range(2, sampled.EPOCHS) for batch in plain_batches(epoch)]
        assert len(rows) == 2 * sampled.ROWS + len(rows_in(plain))
        assert list(filter(None, microbatches(folder)))[-len(plain) :] == plain


def test_a_stored_job_with_whole_batches_stays_finished(request):
    folder = unpack_where_stored(RELEASE, request) / "padded"
    weights, steps = store.finish(folder), updates(folder)
    assert (store.finish(folder), updates(folder)) == (weights, steps)


@pytest.mark.parametrize(
    ("release", "kind"), [*itertools.product(RELEASES, ["batched", "carried"]), ("9daca2d0", "padded")]
)
def test_a_stored_job_keeps_the_order_of_its_sampler(request, release, kind):
    steps = 15 if kind == "padded" else 12  # its 5 epochs end before any limit does
    assert_continues(release, unpack_where_stored(release, request) / kind, store.finish, steps)


@pytest.mark.parametrize("kind", store.RESUMED)
@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_script_resumes_from_its_last_checkpoint(request, release, kind):
    folder = unpack_where_stored(release, request) / kind
    assert len({file.name.partition("-")[0] for file in folder.glob("run/saves/*.jsonl")}) == 2
    model, optimizer = unchanged.model_and_optimizer()
    for step in range(1, unchanged.STEPS + 1):
        unchanged.train(model, optimizer, step)
    assert store.finish(folder) == [pytest.approx(unchanged.weights_of(model), abs=2e-6, rel=1e-5)]
    assert updates(folder) == list(range(REPORTED[release][kind]["step"] + 1, unchanged.STEPS + 1))
