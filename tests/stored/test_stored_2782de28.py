"""What release 2782de28 stored opens completely, and its jobs continue from the right step to the weights of
an uninterrupted run. ``store_2782de28.py`` wrote it, and describes the jobs."""

import json
import shutil
import tarfile
from importlib.metadata import version

import pytest
import xxhash
from click.testing import CliRunner
from packaging.version import Version

from faultinject.checker import LogReader
from fthsdp.cli import main
from tests.stored.store_2782de28 import (
    ALL_STEPS,
    COMMANDS,
    EMULATIONS,
    LAUNCHED,
    STORED_ROOT,
    checkpoints_in,
    finish,
    slurm,
    updates,
)
from tests.stored.test_stored import forks_with_transformers, one_in_new_interpreters, opens, said
from tests.stored.test_stored_4eab3f2 import HERE, read_json

REPORTED = read_json(HERE / "stored-2782de28.json")


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(HERE / "stored-2782de28.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def relocate(note, root):
    """Give ``note`` the bytes that its release would have written below ``root``."""
    body, key, _ = note.read_bytes().replace(bytes(STORED_ROOT), bytes(root)).rpartition(b',"checksum":"')
    note.write_bytes(body + key + b'xxh3:%s"}' % xxhash.xxh3_128_hexdigest(body).encode())


def assert_continues(folder):
    kind, then = folder.name, REPORTED[folder.name]
    weights = finish(folder, COMMANDS[kind], **slurm(kind, requeues=2))
    # The weights alone would not show lost work, since an earlier checkpoint leads to the same ones.
    assert updates(folder) == list(range(then["step"] + 1, ALL_STEPS + 1))
    # Another processor may round differently. One wrong sample changes parameters a hundred times more.
    assert weights == pytest.approx(then["weights"], abs=2e-6, rel=1e-5)


@pytest.mark.parametrize("kind", [*LAUNCHED, "rehearsal"])
def test_stored_journals_are_read_completely_and_pass(stored, kind):
    then = REPORTED[kind]
    folder = stored / kind / "run" if kind in LAUNCHED else stored / kind
    now = json.loads(said("check", "--json", folder))
    assert now["ok"] and now["steps_committed"] == then["steps_committed"]
    assert then["invariants"].keys() <= now["invariants"].keys()
    journals = folder / "journals"
    assert {file: len(list(LogReader(journals / file))) for file in then["entries"]} == then["entries"]


@pytest.mark.parametrize("kind", COMMANDS)
def test_stored_checkpoints_are_listed_in_the_same_states_and_are_intact(stored, kind):
    lines = said("checkpoints", "--verify", "--json", checkpoints_in(stored / kind)).splitlines()
    now = {one["path"].removeprefix(f"{stored}/"): one for one in map(json.loads, lines)}
    then = {one["path"]: one for one in REPORTED[kind]["checkpoints"]}
    assert now.keys() == then.keys()
    for path, one in then.items():
        assert now[path]["step"] == one["step"] and not now[path]["damage"]
        # The release gave this state to any save without the store, whether or not the job continues from it.
        if one["state"] != "unrecorded":
            assert now[path]["state"] == one["state"]


@pytest.mark.parametrize("kind", [*LAUNCHED, "unchanged"])
def test_the_status_of_a_stored_job_keeps_its_step_rollback_and_lost_time(stored, tmp_path, kind):
    # Another process may listen at the stored port by now.
    folder = shutil.copytree(stored / kind, tmp_path / kind, ignore=shutil.ignore_patterns("connect.json"))
    now = json.loads(CliRunner().invoke(main, ["status", "--json", str(folder / "run")]).stdout)
    then = REPORTED[kind]["status"]
    assert then.keys() <= now.keys()
    for key in ("step", "lineage", "rollback", "update", "lost_seconds", "goodput"):
        assert now.get(key) == then.get(key), key


def test_stored_emulations_open(stored, monkeypatch):
    monkeypatch.chdir(stored)
    for name in EMULATIONS:
        assert REPORTED[name]["trace_hash"] == opens(name)
    assert REPORTED["rehearsal"]["emulated"]["trace_hash"] == opens("emulated")
    ((*_, trace),) = read_json(stored / "validation/summary.json")["seeds"]
    assert trace == opens("validation/seed-0")


@pytest.mark.slow
@pytest.mark.parametrize("kind", one_in_new_interpreters(COMMANDS, "rollback"))
@forks_with_transformers
def test_a_stored_job_continues_from_its_last_step(stored, tmp_path, kind, capfd):
    folder = shutil.copytree(stored / kind, tmp_path / kind)
    if kind == "shuffled" and Version(version("datasets")) >= Version("5.2"):
        # That library shuffles in another order, so this is other data. ``.ci/oldest`` continues the job.
        with pytest.raises(AssertionError):
            assert_continues(folder)
        assert "is not the job's, and cannot change" in capfd.readouterr().err
        return
    if kind == "huggingface":
        relocate(folder / "output/fthsdp-saves.json", tmp_path.resolve())
    assert_continues(folder)
    if kind in LAUNCHED:
        assert json.loads(said("check", "--json", folder / "run"))["ok"]
    if kind == "stream":
        assert (folder / "bookmark-loaded").exists()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["unlisted", "undone", "rollback"])
@forks_with_transformers
def test_a_stored_job_that_has_lost_its_store_continues_from_the_same_step(stored, tmp_path, kind):
    folder = shutil.copytree(stored / kind, tmp_path / kind)
    shutil.rmtree(folder / "run/store")
    assert_continues(folder)
