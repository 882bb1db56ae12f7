"""The files and jobs that the releases since 843abcd9 store, which ``store_843abcd9.py`` describes.
``test_stored_e153df53.py`` and ``test_stored_5e69d88e.py`` test the rest of their data."""

import shutil

import msgspec
import pytest

from ftruntime.checkpoints.notes import read_note
from ftruntime.checkpoints.runs import read_run
from ftruntime.resume.begin_with import Record
from tests.stored import store_843abcd9 as store
from tests.stored.test_stored import forks_with_transformers
from tests.stored.test_stored_4eab3f2 import read_json
from tests.stored.test_stored_e153df53 import assert_contains, assert_continues, unpack, unpack_where_stored

pytestmark = pytest.mark.parametrize("release", ["843abcd9", "4c5e04eb", "744ab23c", "9daca2d0"])


def test_the_count_of_epochs_and_the_record_of_begin_with_are_read_whole(tmp_path, release):
    stored = unpack(release, tmp_path)
    (settings,) = stored.glob("counted/saved/*/settings-*.json")
    run = read_run(settings.parent)
    assert (run.format, run.counted) == (5, read_json(settings)["counted"])
    (file,) = stored.glob("rewound/saved/begin-with-*.json")
    assert_contains(msgspec.to_builtins(read_note(file, Record)), read_json(file)["value"])


@pytest.mark.slow
@pytest.mark.parametrize("disk", ["kept", "empty"])
@pytest.mark.parametrize("kind", store.COMMANDS)
@forks_with_transformers
def test_a_stored_job_continues_and_keeps_its_marked_checkpoints(request, release, kind, disk):
    folder = unpack_where_stored(release, request) / kind
    marked = [mark.with_name(mark.name.removeprefix("keep-")) for mark in folder.glob("saved/*/keep-*")]
    assert (release, kind) != ("843abcd9", "chained") or len(marked) == len(store.STOPS)
    if disk == "empty":
        shutil.rmtree(folder / "run")
    assert_continues(release, folder, store.finish)
    assert all((checkpoint / "recorded.json").exists() for checkpoint in marked)
    assert kind != "scaled" or (folder / "scale.txt").read_text() == "16.0"
