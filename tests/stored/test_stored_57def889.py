"""What release 57def889 stored opens completely, and its jobs continue as that release continued them.
``store_57def889.py`` wrote it."""

import json
import shutil
import tarfile

import msgspec
import pytest

from faultinject.checker import LogReader
from ftruntime.checkpoints.catalogue import read_seal
from ftruntime.checkpoints.runs import read_run
from ftruntime.launch.nodes.host_records import HostRecords
from tests.stored.store_57def889 import ALL_STEPS, HOSTS, RANKS, STORED_STEPS, crash_test, launch
from tests.stored.test_stored import one_in_new_interpreters, opens, said
from tests.stored.test_stored_4eab3f2 import HERE, read_json

REPORTED = read_json(HERE / "stored-57def889.json")
BROKEN_HOST = "gpu-2"


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(HERE / "stored-57def889.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def leaves(value, path=()):
    """Return each value in a JSON document by its path."""
    if not isinstance(value, dict | list | tuple):
        return {path: value}
    parts = value.items() if isinstance(value, dict) else enumerate(value)
    return {below: leaf for key, part in parts for below, leaf in leaves(part, (*path, key)).items()}


def assert_read_whole(file, read):
    written = {key: value for key, value in read_json(file).items() if key not in ("checksum", "format")}
    assert not leaves(written).items() - leaves(msgspec.to_builtins(read)).items()


@pytest.mark.parametrize("kind", [*RANKS, "rehearsal"])
def test_stored_journals_are_read_completely_and_pass(stored, kind):
    then = REPORTED[kind]
    now = json.loads(said("check", "--json", stored / kind))
    assert now["ok"] and now["steps_committed"] == then["steps_committed"]
    assert then["invariants"].keys() <= now["invariants"].keys()
    journals = stored / kind / "journals"
    assert {file: len(list(LogReader(journals / file))) for file in then["entries"]} == then["entries"]


@pytest.mark.parametrize("kind", RANKS)
def test_stored_checkpoints_are_listed_in_the_same_states_and_are_intact(stored, monkeypatch, kind):
    monkeypatch.chdir(stored)
    listed = map(json.loads, said("checkpoints", "--verify", "--json", kind).splitlines())
    now = {one["path"].removeprefix(f"{stored}/"): (one["step"], one["state"]) for one in listed}
    assert now == {one["path"]: (one["step"], one["state"]) for one in REPORTED[kind]["checkpoints"]}


@pytest.mark.parametrize("kind", RANKS)
def test_a_jobs_description_and_the_seal_of_its_checkpoint_are_read_whole(stored, kind):
    (description,) = stored.glob(f"{kind}/checkpoints/*/settings-*.json")
    assert_read_whole(description, read_run(description.parent))
    (checkpoint,) = description.parent.glob("step-6-*")
    assert read_json(checkpoint / "format.json")["format"] == 6
    assert_read_whole(checkpoint / "recorded.json", read_seal(checkpoint))


def test_hosts_records_are_read_whole(stored):
    records = HostRecords(stored / "hosts")
    assert records.known() == set(HOSTS)
    assert_read_whole(stored / f"hosts/hosts/{BROKEN_HOST}.json", records[BROKEN_HOST])


def test_stored_emulations_open(stored, monkeypatch):
    monkeypatch.chdir(stored)
    assert REPORTED["rehearsal"]["emulated"]["trace_hash"] == opens("emulated")
    ((*_, trace),) = read_json(stored / "validation/summary.json")["seeds"]
    assert trace == opens("validation/seed-0")


@pytest.mark.slow
@pytest.mark.parametrize("kind", one_in_new_interpreters(RANKS, "mixture"))
@pytest.mark.forks
def test_a_stored_job_continues_as_its_release_continued_it(stored, tmp_path, kind):
    folder = shutil.copytree(stored / kind, tmp_path / kind)
    launch(tmp_path, kind, ALL_STEPS)

    # Another processor may round differently. One wrong sample changes parameters a hundred times more.
    assert read_json(folder / f"end-{ALL_STEPS}.json") == {
        name: pytest.approx(values, abs=2e-6, rel=1e-5)
        for name, values in read_json(folder / "continued.json").items()
    }
    verdict = json.loads(said("check", "--json", folder))
    assert verdict["ok"] and verdict["steps_committed"] == ALL_STEPS - STORED_STEPS  # of its new run
    if kind == "sharded":
        assert len(list(folder.glob("bookmark-loaded-*"))) == 2
    if kind == "hosts":
        assert HostRecords(folder)[BROKEN_HOST].excluded_by == "hardware"


@pytest.mark.slow
def test_the_crash_tests_json_keeps_its_keys_and_types(tmp_path):
    now, then = crash_test(tmp_path), REPORTED["crashtest"]
    types = [{(path, type(leaf)) for path, leaf in leaves(report).items()} for report in (then, now)]
    assert not types[0] - types[1] and now["verdict"] == then["verdict"] == "failed"
