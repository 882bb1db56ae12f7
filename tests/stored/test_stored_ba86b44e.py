"""The jobs that release ba86b44e stored open completely, and continue as that release continued them.
``store_ba86b44e.py`` wrote them."""

import json
import shutil
import tarfile

import pytest

from faultinject.checker import LogReader
from tests.stored.store_ba86b44e import ALL_STEPS, RANKS, launch
from tests.stored.test_stored import forks_with_transformers, one_in_new_interpreters, said
from tests.stored.test_stored_4eab3f2 import HERE, read_json

REPORTED = read_json(HERE / "stored-ba86b44e.json")


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(HERE / "stored-ba86b44e.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.mark.parametrize("kind", RANKS)
def test_stored_journals_are_read_completely_and_pass(stored, kind):
    then = REPORTED[kind]
    now = json.loads(said("check", "--json", stored / kind))
    assert now["ok"] and now["steps_committed"] == then["steps_committed"]
    journals = stored / kind / "journals"
    assert {file: len(list(LogReader(journals / file))) for file in then["entries"]} == then["entries"]


@pytest.mark.parametrize("kind", RANKS)
def test_stored_checkpoints_are_listed_in_the_same_states_and_are_intact(stored, monkeypatch, kind):
    monkeypatch.chdir(stored)
    listed = map(json.loads, said("checkpoints", "--verify", "--json", kind).splitlines())
    now = {one["path"].removeprefix(f"{stored}/"): (one["step"], one["state"]) for one in listed}
    assert now == {one["path"]: (one["step"], one["state"]) for one in REPORTED[kind]["checkpoints"]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", one_in_new_interpreters(RANKS, "phases"))
@forks_with_transformers
def test_a_stored_job_continues_as_its_release_continued_it(stored, tmp_path, kind):
    if kind == "huggingface":
        pytest.importorskip("transformers")
    folder = shutil.copytree(stored / kind, tmp_path / kind)
    launch(tmp_path, kind, ALL_STEPS)

    # Another processor may round differently. One wrong sample changes parameters a hundred times more.
    assert read_json(folder / f"end-{ALL_STEPS}.json") == {
        name: pytest.approx(values, abs=2e-6, rel=1e-5)
        for name, values in read_json(folder / "continued.json").items()
    }
    assert json.loads(said("check", "--json", folder))["ok"]
