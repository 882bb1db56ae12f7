"""Tests that the data which release 033fc3d stored opens completely, with the same results (``store_all.py``
wrote it)."""

import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import faultinject
from conformance.results import load as load_report
from emulator.forecast.answer import Answer
from emulator.forecast.job_file import read_job
from emulator.forecast.records.read import read_record
from emulator.fuzz.replay import read_case
from emulator.virtual.results.run_folder import EVENTS, RunDir
from faultinject.checker import LogReader
from faultinject.journals.run_log import read_config
from fthsdp.cli import main
from ftruntime.observe.status import status
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.register import Register
from ftruntime.protocol.store import View
from ftruntime.stores import history_of
from ftruntime.stores.durable import DurableRegister
from tests.event_logs import check_file

HERE = Path(__file__).parent
# A launcher preloads transformers for each kind of job, if the script has one kind that imports it.
forks_with_transformers = pytest.mark.forks("fthsdp.huggingface", "transformers.trainer")
SAID = json.loads((HERE / "stored.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """The archive, unpacked: tests may write to it, each in a folder of its own."""
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(HERE / "stored.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def one_in_new_interpreters(kinds, exception):
    """Return ``kinds`` as parameters. A fork would hide a fault of the imports or of the exit, so one job of
    each release, which the gate does not run, does without."""
    assert exception in kinds
    return [pytest.param(kind, marks=[pytest.mark.new_interpreters] * (kind == exception)) for kind in kinds]


def said(*words, status=0):
    """What a command of ``fthsdp`` prints."""
    found = CliRunner().invoke(main, list(map(str, words)))
    assert found.exit_code == status, found.output
    return found.stdout


def opens(folder):
    """A stored emulation gives its settings, faults and summary, and its event log passes the checker."""
    run = RunDir.open(Path(folder))
    run.schedule(run.settings().shape())
    assert not check_file(run.path / EVENTS).failures
    return run.summary()["trace_hash"]


def test_stored_journals_get_the_same_verdict_as_in_their_release(stored):
    then, now = SAID["job"], json.loads(said("check", "--json", stored / "job"))
    assert now["ok"] and then["ok"] and now["steps_committed"] == then["steps_committed"] == 20
    exercised = {name for name, found in then["invariants"].items() if found["checked"]}
    assert all(now["invariants"][name]["checked"] for name in exercised) and len(exercised) > 8
    journals = stored / "job/journals"
    assert then["entries"] == {name: len(list(LogReader(journals / name))) for name in then["entries"]}


def test_a_compacted_store_log_restores_the_same_state(stored):
    register = Register()
    for carried in history_of(stored / "job/store"):
        register.execute(carried.request, carried.time)
    with pytest.raises(ConfigError, match="was shortened"):
        list(history_of(stored / "store"))
    kept = DurableRegister(stored / "store")
    try:
        assert kept.register.head == register.head and kept.register.records == register.records
        assert sorted(kept.register.leases) == sorted(register.leases)
        head, then = kept.register.head, SAID["store"]
        view = View(head, tuple(kept.register.records.values()), tuple(kept.register.leases))
    finally:
        kept.close()
    assert [head.version, head.round, head.end.step] == [then["version"], then["round"], then["step"]]
    assert then["status"].items() <= status(view, ()).items()
    assert head.job == then["job"] == read_config(stored / "job").digest(), "or no replica may join"


@pytest.mark.parametrize("name", SAID["runs"])
def test_a_stored_run_opens(stored, name):
    assert opens(stored / name) == SAID["runs"][name]["trace_hash"]


def test_a_stored_schedule_of_every_fault_kind_survives_a_round_trip(stored):
    text = (stored / "every-kind.json").read_text(encoding="utf-8")
    schedule = faultinject.loads(text)
    assert len(schedule.faults) == SAID["schedules"]["every-kind.json"]
    assert json.loads(faultinject.dumps(schedule)) == json.loads(text)


def test_a_stored_fuzz_case_can_be_replayed(stored):
    file = stored / "fuzz/failures/000002/case.json"
    assert json.loads(msgspec.json.encode(read_case(file))) == SAID["fuzz"]["000002"]
    assert "wrong: nothing" in said("fuzz", "--replay", file)
    reached = json.loads(said("faults", "list", "--campaign", stored / "fuzz", "--json"))["points"]
    then = SAID["fuzz"]["report"]["points"]
    assert {point["name"]: point["reached"] for point in reached if point["name"] in then} == then


def test_a_stored_validation_keeps_its_keys_and_its_trace(stored):
    answer = json.loads((stored / "validation/summary.json").read_text(encoding="utf-8"))
    assert answer.keys() <= set(Answer.__struct_fields__)
    now = msgspec.to_builtins(msgspec.structs.replace(read_job(stored / "job.yaml"), recorded=()))
    for section in ("cluster", "model", "layout", "runtime", "failures", "accept", "run"):
        assert answer["job"][section].items() <= now[section].items()
    ((_, _, _, trace),) = answer["seeds"]
    assert opens(stored / "validation/seed-0") == trace


@pytest.mark.parametrize("name", SAID["failures"])
def test_a_stored_failure_record_gives_the_same_events(stored, name):
    """When, for which cause where one is named, and which of them struck the same host."""
    read = [msgspec.to_builtins(event)[:3] for event in read_record(stored / name)[0]]
    found = []
    for events in (SAID["failures"][name], read):
        seconds, hosts, causes = zip(*events, strict=True)
        named = [cause for cause in causes if cause not in ("other", "not named")]
        if "sacct" in name:  # The first release guessed a cause from Slurm's state, which names none.
            named = [{"kernel": "NODE_FAIL", "software": "FAILED"}.get(cause, cause) for cause in named]
        found.append((seconds, [hosts.index(host) for host in hosts], named))
    assert found[0] == found[1]


def test_a_stored_conformance_report_can_be_compared(stored):
    file = stored / "report/report.json"
    report = load_report(file)
    outcomes = [check.outcome for check in report.checks]
    assert (outcomes.count("passed"), outcomes.count("failed"), len(report.backends)) == (9, 2, 2)
    assert said("conformance", "compare", file, file) == "no test differs\n"


@pytest.mark.slow
@pytest.mark.parametrize("start", one_in_new_interpreters(["forks", "new"], "new"))
@pytest.mark.forks
def test_a_stored_job_continues_from_its_last_state(stored, tmp_path, start):
    """From its folder alone: store, checkpoint, lives. The upgraded loop begins a new run, of three steps."""
    folder = shutil.copytree(stored / "job", tmp_path / "job")
    shape = ["--replicas", "2", "--ranks", "2", "--folder", str(folder)]
    script = [str(HERE / "training.py"), "23", "0", str(folder)]
    command = [sys.executable, "-m", "ftruntime.launch", *shape, "--", *script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    then = json.loads((folder / "end-20-0.json").read_text())
    (begun, *_) = folder.glob("begin-20-*.json")
    assert json.loads(begun.read_text()) == then, "to the bit"
    judged = json.loads(said("check", "--json", folder))
    assert judged["ok"] and judged["steps_committed"] == 3
