"""The jobs, the rehearsal and the validation that release 4eab3f2 stored open completely, and the jobs
continue to the result of an uninterrupted run. ``store_4eab3f2.py`` wrote them."""

import json
import shutil
import tarfile
from pathlib import Path

import msgspec
import pytest

from emulator.forecast.answer import Answer
from emulator.forecast.job_file import read_job
from faultinject.checker import LogReader
from ftruntime.checkpoints import PlainStorage
from ftruntime.checkpoints.catalogue import read_seal
from tests.ftruntime.resume.chosen import newest
from tests.stored.store_4eab3f2 import ALL_STEPS, LAUNCH_OPTIONS, STORED_STEPS, launch
from tests.stored.test_stored import one_in_new_interpreters, opens, said

HERE = Path(__file__).parent


def read_json(path):
    return json.loads(path.read_text(encoding="utf-8"))


REPORTED = read_json(HERE / "stored-4eab3f2.json")


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(HERE / "stored-4eab3f2.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.mark.parametrize("name", REPORTED)
def test_stored_journals_are_read_completely_and_pass_the_same_checks(stored, name):
    then = REPORTED[name]
    now = json.loads(said("check", "--json", stored / name))
    assert now["ok"] and now["steps_committed"] == then["steps_committed"]
    exercised = {invariant for invariant, counts in then["invariants"].items() if counts["checked"]}
    assert len(exercised) > 6 and all(now["invariants"][invariant]["checked"] for invariant in exercised)
    journals = stored / name / "journals"
    assert {file: len(list(LogReader(journals / file))) for file in then["entries"]} == then["entries"]


@pytest.mark.parametrize("name", LAUNCH_OPTIONS)
def test_the_newest_stored_checkpoint_is_that_of_the_last_step(stored, name):
    assert read_seal(newest(stored / name / "checkpoints")).step == STORED_STEPS


def test_the_checkpoint_of_a_stored_rehearsal_is_read(stored):
    (last,) = stored.glob("rehearsal/checkpoints/*/step-8-*")
    assert read_seal(last).step == 8
    assert PlainStorage(last.parent, 1).read(last.name, 64).any()  # the 16 numbers of a folded rank


@pytest.mark.slow
@pytest.mark.parametrize("kind", one_in_new_interpreters(LAUNCH_OPTIONS, "indexed"))
@pytest.mark.forks
def test_a_stored_job_continues_to_the_result_of_an_uninterrupted_run(stored, tmp_path, kind):
    folder = shutil.copytree(stored / kind, tmp_path / kind)
    for file in folder.glob("ranks-*.txt"):
        file.unlink()
    launch(tmp_path, kind, ALL_STEPS)

    assert read_json(folder / f"begin-{STORED_STEPS}.json") == read_json(folder / f"end-{STORED_STEPS}.json")
    expected = read_json(folder / "uninterrupted.json")
    # Another processor may round differently. One wrong sample changes parameters a hundred times more.
    assert read_json(folder / f"end-{ALL_STEPS}.json") == {
        name: pytest.approx(values, abs=2e-6, rel=1e-5) for name, values in expected.items()
    }
    verdict = json.loads(said("check", "--json", folder))
    assert verdict["ok"] and verdict["steps_committed"] == ALL_STEPS - STORED_STEPS  # of its new run
    if kind == "iterable":
        assert len(list(folder.glob("bookmark-loaded-*"))) == 2
    if kind == "shrunk":
        assert [(folder / f"ranks-{replica}.txt").read_text() for replica in (0, 1)] == ["2", "1"]


def test_the_emulation_that_a_stored_rehearsal_proposes_opens(stored, monkeypatch):
    monkeypatch.chdir(stored)
    trace = REPORTED["rehearsal"]["emulated"]["trace_hash"]
    assert opens("emulated") == trace


def test_a_stored_validation_keeps_its_keys_and_opens(stored):
    answer = read_json(stored / "validation/summary.json")
    assert answer.keys() <= set(Answer.__struct_fields__)
    job = msgspec.to_builtins(read_job(stored / "job.yaml"))
    # Two defaults were corrected: jobs on GPUs catch up with zeros, and the storage grows with the job.
    assert (answer["job"]["runtime"].pop("catch_up"), job["runtime"]["catch_up"]) == ("tap", "zeros")
    assert answer["job"]["checkpoints"].pop("storage_gbytes") == 2000
    assert job["checkpoints"]["storage_gbytes"] is None
    for section, values in answer["job"].items():
        if isinstance(values, dict):
            assert values.items() <= job[section].items(), section
    ((*_, trace),) = answer["seeds"]
    assert opens(stored / "validation/seed-0") == trace
