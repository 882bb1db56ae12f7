"""The seeds, marks and notes that the releases since 4c5e04eb store, which ``store_4c5e04eb.py`` describes.
The tests of the releases since e153df53 cover the rest of their data."""

import shutil

import msgspec
import pytest

from ftruntime.checkpoints._kept import early_ends_in, early_file
from ftruntime.checkpoints.job_note import JobNote
from ftruntime.checkpoints.notes import read_note
from ftruntime.checkpoints.runs import read_run
from ftruntime.protocol._job_seeds import JobSeeds
from tests.stored import store_4c5e04eb as store
from tests.stored import store_843abcd9
from tests.stored.test_stored import forks_with_transformers
from tests.stored.test_stored_4eab3f2 import read_json
from tests.stored.test_stored_e153df53 import assert_contains, assert_continues, unpack, unpack_where_stored

SEEDS = {"seeded": {(7, 7)}, "agreed": {(7, 7)}, "reseeded": {(7, 7), (7, 11)}, "scaled": {(0, 0)}}
NOTES = {
    "agreed/saved/starts/seeds-*/*/seeds.json": JobSeeds,
    "chained/saved/*/early-end-*": dict[str, str],
    "renamed/run/former-note.json": JobNote,
}


@pytest.fixture(scope="module", params=["4c5e04eb", "744ab23c", "9daca2d0"])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def stored(release, tmp_path_factory):
    return unpack(release, tmp_path_factory.mktemp("stored"))


def early_ends(folder):
    ends = (end for run in folder.glob("saved/*/") for end in early_ends_in(run))
    return sorted(ends, key=lambda end: steps_of([end]))


def steps_of(checkpoints):
    return [int(checkpoint.name.split("-")[1]) for checkpoint in checkpoints]


@pytest.mark.parametrize("kind", SEEDS)
def test_the_settings_of_a_stored_job_keep_its_seeds(stored, kind):
    runs = [read_run(file.parent) for file in stored.glob(f"{kind}/saved/*/settings-*.json")]
    assert {JobSeeds.of(run.config) for run in runs} == SEEDS[kind]
    assert {run.format == 6 for run in runs} == {kind != "scaled"}


@pytest.mark.parametrize("pattern", NOTES)
def test_stored_notes_are_read_with_all_their_values(stored, pattern):
    files = list(stored.glob(pattern))
    assert files
    for file in files:
        now = msgspec.json.decode(msgspec.json.encode(read_note(file, NOTES[pattern])))
        assert_contains(now, read_json(file)["value"])


@pytest.mark.slow
@forks_with_transformers
@pytest.mark.parametrize("disk", ["kept", "empty"])
@pytest.mark.parametrize("kind", store.ARGUMENTS)
def test_a_stored_job_continues_with_its_seeds(request, release, kind, disk):
    folder = unpack_where_stored(release, request) / kind
    if disk == "empty":
        shutil.rmtree(folder / "run")
    assert_continues(release, folder, store.finish)


@pytest.mark.slow
@forks_with_transformers
def test_stored_early_ends_stay_until_a_further_one_displaces_the_oldest(request, release):
    folder = unpack_where_stored(release, request) / "chained"
    oldest, *_ = stored = early_ends(folder)
    assert steps_of(stored) == [3, 5, 6]
    store_843abcd9.stop_in(folder, 9)
    store_843abcd9.finish(folder)
    assert steps_of(early_ends(folder)) == [5, 6, 9]
    assert all((checkpoint / "recorded.json").exists() for checkpoint in early_ends(folder))
    assert not (oldest.exists() or early_file(oldest).exists())
