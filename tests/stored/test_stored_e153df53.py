"""What the releases since e153df53 stored opens completely, and their jobs continue from the right step to
the weights of a plain loop. The scripts ``store_RELEASE.py`` describe the jobs."""

import json
import shutil
import tarfile

import msgspec
import pytest
import torch
from click.testing import CliRunner
from filelock import FileLock

from emulator.fuzz.replay import read_case
from faultinject.checker import LogReader
from fthsdp.cli import main
from ftruntime.checkpoints.jobs import job_notes, note_job
from tests.ftruntime.checkpoints.s3 import needs_s3
from tests.stored import store_4c5e04eb, store_5e69d88e, store_9daca2d0, store_744ab23c, store_843abcd9
from tests.stored import store_4d971896 as added
from tests.stored import training_e153df53 as script
from tests.stored.store_2782de28 import updates
from tests.stored.store_e153df53 import (
    COMMANDS,
    EMULATIONS,
    HISTORIES,
    LAUNCHED,
    SKIPPED_STEPS,
    finish,
    places_in,
)
from tests.stored.test_stored import forks_with_transformers, one_in_new_interpreters, opens, said
from tests.stored.test_stored_4eab3f2 import HERE, read_json

ROOTS = {
    "4d971896": added.STORED_ROOT,
    "5e69d88e": store_5e69d88e.STORED_ROOT,
    "843abcd9": store_843abcd9.STORED_ROOT,
    "4c5e04eb": store_4c5e04eb.STORED_ROOT,
    "744ab23c": store_744ab23c.STORED_ROOT,
    "9daca2d0": store_9daca2d0.STORED_ROOT,
}
REPORTED = {release: read_json(HERE / f"stored-{release}.json") for release in ("e153df53", *ROOTS)}
SWEEPS = ("sweep", "penalties")
STREAMS = 8  # of a job that began with one replica
with_added_jobs = pytest.mark.parametrize("release", ROOTS, indirect=True)


def unpack(release, folder):
    """Extract the archive into ``folder``. A copy of that would lack the hard links between checkpoints."""
    with tarfile.open(HERE / f"stored-{release}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def unpack_where_stored(release, request):
    """Extract the archive to the path that its jobs know, until the test ends."""
    root = ROOTS[release]
    lock = FileLock(root.with_suffix(".lock"))
    lock.acquire()
    request.addfinalizer(lock.release)
    shutil.rmtree(root, ignore_errors=True)
    request.addfinalizer(lambda: shutil.rmtree(root))
    return unpack(release, root)


@pytest.fixture(scope="module", params=REPORTED)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def stored(release, tmp_path_factory):
    return unpack(release, tmp_path_factory.mktemp("stored"))


def plain_loop(kind, penalty):
    commands = COMMANDS | added.ADDED | store_5e69d88e.COMMANDS | store_843abcd9.COMMANDS
    model = script.Model(commands[kind][-1])
    optimizer, scheduler = script.optimizer_and_scheduler(model)
    two_epochs = torch.stack([script.sample(index) for index in range(script.ROWS)] * 2)
    replicas = 2 if kind == "unlisted" else 1
    batches = two_epochs.split(replicas * script.BATCH)
    for number in range(script.STEPS):
        # The next batch of the same data stream takes the place of a skipped one.
        is_skipped = kind == "rollback" and number + 1 in SKIPPED_STEPS
        rows = batches[number + STREAMS if is_skipped else number]
        optimizer.zero_grad()
        script.loss_of(model, rows, penalty).backward()
        optimizer.step()
        scheduler.step()
    return script.weights_of(model)


def expected_weights(release, kind):
    if "weights" in REPORTED[release][kind]:
        return REPORTED[release][kind]["weights"]
    return [plain_loop(kind, penalty) for penalty in (script.PENALTIES if kind in SWEEPS else [0.0])]


def assert_continues(release, folder, finish=finish, steps=script.STEPS):
    trials = expected_weights(release, folder.name)
    # Another processor may round differently. One wrong sample changes parameters a hundred times more.
    assert finish(folder) == [pytest.approx(weights, abs=2e-6, rel=1e-5) for weights in trials]
    # The weights alone would not show lost work, since an earlier checkpoint leads to the same ones.
    assert updates(folder) == list(range(REPORTED[release][folder.name]["step"] + 1, len(trials) * steps + 1))


def assert_contains(now, then):
    """Assert that the JSON value ``now`` equals ``then``, except for further keys."""
    if isinstance(then, dict):
        for key, value in then.items():
            assert_contains(now[key], value)
    elif isinstance(then, list):
        for pair in zip(now, then, strict=True):
            assert_contains(*pair)
    else:
        assert now == then


@pytest.mark.parametrize("kind", [*LAUNCHED, "rehearsal"])
def test_stored_journals_are_read_completely_and_pass(release, stored, kind):
    then = REPORTED[release][kind]
    folder = stored / kind / "run" if kind in LAUNCHED else stored / kind
    now = json.loads(said("check", "--json", folder))
    assert now["ok"] and now["steps_committed"] == then["steps_committed"]
    assert then["invariants"].keys() <= now["invariants"].keys()
    journals = folder / "journals"
    assert {file: len(list(LogReader(journals / file))) for file in then["entries"]} == then["entries"]


@pytest.mark.parametrize("kind", COMMANDS)
def test_stored_checkpoints_are_listed_in_the_same_states_and_are_intact(release, stored, kind):
    text = "".join(said("checkpoints", "--verify", "--json", place) for place in places_in(stored / kind))
    now = {one["path"].removeprefix(f"{stored}/"): one for one in map(json.loads, text.splitlines())}
    then = {one["path"]: one for one in REPORTED[release][kind]["checkpoints"]}
    assert now.keys() == then.keys()
    for path, one in then.items():
        assert now[path]["step"] == one["step"] and not now[path]["damage"]
        assert now[path]["state"] == one["state"]


@pytest.mark.parametrize("kind", [*LAUNCHED, "unchanged"])
def test_the_status_of_a_stored_job_keeps_its_step_rollback_and_lost_time(release, stored, tmp_path, kind):
    # Another process may listen at the stored port by now.
    folder = shutil.copytree(stored / kind, tmp_path / kind, ignore=shutil.ignore_patterns("connect.json"))
    now = json.loads(CliRunner().invoke(main, ["status", "--json", str(folder / "run")]).stdout)
    then = REPORTED[release][kind]["status"]
    assert then.keys() <= now.keys()
    for key in ("step", "lineage", "rollback", "update", "lost_seconds"):
        assert now.get(key) == then.get(key), key
    # From Python 3.12 on, ``sum`` rounds otherwise.
    assert now.get("goodput") == pytest.approx(then.get("goodput"), abs=1e-15)


def test_job_notes_are_read_with_all_their_values(release, stored, tmp_path):
    files = list(stored.rglob("job-*.json"))
    assert any("sweep" in file.parts for file in files)
    for file in files:
        job_id = file.stem.removeprefix("job-")
        note_job(tmp_path, job_id, job_notes(file.parent)[job_id])
        then, now = read_json(file), read_json(tmp_path / file.name)
        assert_contains(now["value"], then["value"])
    formats = {"e153df53": {2}, "4d971896": {3}}.get(release, {3, 4, 5})
    assert {read_json(file)["format"] for file in files} == formats


@pytest.mark.slow
def test_stored_emulations_open(release, stored, monkeypatch):
    monkeypatch.chdir(stored)
    for name in EMULATIONS:
        assert REPORTED[release][name]["trace_hash"] == opens(name)
    assert REPORTED[release]["rehearsal"]["emulated"]["trace_hash"] == opens("emulated")
    ((*_, trace),) = read_json(stored / "validation/summary.json")["seeds"]
    assert trace == opens("validation/seed-0")


def test_stored_histories_are_read_with_all_their_values(stored):
    files = list(stored.glob("histories/*/case.json"))
    assert len(files) >= HISTORIES
    for file in files:
        then = read_json(file)
        then.pop("format", None)
        assert_contains(msgspec.to_builtins(read_case(file)), then)


@pytest.mark.slow
@pytest.mark.parametrize("kind", one_in_new_interpreters(COMMANDS, "rollback"))
@forks_with_transformers
def test_a_stored_job_continues_from_its_last_step(release, tmp_path, kind):
    folder = unpack(release, tmp_path) / kind
    assert_continues(release, folder)
    if kind in LAUNCHED:
        assert json.loads(said("check", "--json", folder / "run"))["ok"]
    if kind == "stream":
        assert (folder / "bookmark-loaded").exists()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["unlisted", "rollback"])
@forks_with_transformers
def test_a_stored_job_that_has_lost_its_store_continues_from_the_same_step(release, tmp_path, kind):
    folder = unpack(release, tmp_path) / kind
    shutil.rmtree(folder / "run/store")
    assert_continues(release, folder)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["drawing", "decorated", "penalties"])
@with_added_jobs
@forks_with_transformers
def test_a_stored_job_with_random_draws_or_a_trial_step_continues(release, tmp_path, capfd, kind):
    assert_continues(release, unpack(release, tmp_path) / kind, added.finish)
    assert "has not tested whose job" not in capfd.readouterr().err  # as when a trial step cannot be read


@pytest.mark.slow
@with_added_jobs
@forks_with_transformers
def test_a_stored_hugging_face_job_keeps_the_log_of_its_earlier_steps(release, tmp_path):
    folder = unpack(release, tmp_path) / "logging"
    assert_continues(release, folder, added.finish)
    history = read_json(folder / "output/checkpoint-12/trainer_state.json")["log_history"]
    assert [entry["step"] for entry in history if "loss" in entry] == list(range(1, script.STEPS + 1))


@needs_s3
@pytest.mark.slow
@pytest.mark.parametrize("disk", ["kept", "empty"])
@with_added_jobs
@forks_with_transformers
def test_a_launcher_continues_a_stored_job_from_its_bucket(release, request, disk):
    folder = unpack_where_stored(release, request) / "bucket"
    if disk == "empty":
        shutil.rmtree(folder / "run")
    with added.empty_bucket() as bucket:
        bucket.put(str(folder / "objects"), added.PREFIX, recursive=True)
        assert_continues(release, folder, added.finish)
