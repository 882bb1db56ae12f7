"""Runs short fuzz campaigns against the real protocol, and against one with a planted bug."""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from click.testing import CliRunner

import faultinject
from emulator.fuzz.campaign import verdicts
from emulator.fuzz.failure import smaller
from emulator.fuzz.run import SLOW, STUCK, _deadline, judge
from faultinject.fuzz import Case, draw_case
from faultinject.vocabulary import Crash, NanGradient
from fthsdp.cli import main
from fthsdp.commands import fuzz as command
from ftruntime.protocol import recovery

ROOT = Path(__file__).resolve().parents[3]
SLICE = 120  # schedules of the suite; thousands are for ``fthsdp fuzz``
SEED = 2026
# All of its replicas are lost, among other faults, so that the job rolls back.
ROLLBACK = msgspec.json.decode(Path(__file__).with_name("rollback_case.json").read_bytes(), type=Case)
BENT = ROLLBACK.number
PLAIN = Case(
    number=0,
    job={
        "replicas": 2,
        "ranks_per_replica": 1,
        "min_replicas": 1,
        "buildings": 1,
        "steps": 3,
        "bucket_mib": 1,
    },
    faults=(),
)


def stored_case(seed, number):
    return ROLLBACK if number == BENT else msgspec.structs.replace(PLAIN, number=number)


def cursors_of_the_head():
    """Plant a bug in this process: a rollback keeps the cursors that the head had reached."""
    target = recovery._target

    def planted(config, head, promises, unreadable):
        base, source = target(config, head, promises, unreadable)
        return msgspec.structs.replace(base, ledger=head.plan.base.ledger), source

    return patch.object(recovery, "_target", planted)


def fuzz(*args):
    return CliRunner().invoke(main, ["fuzz", *(str(a) for a in args)])


@pytest.mark.slow
def test_a_short_campaign_finds_no_failure_in_the_real_protocol():
    found = list(verdicts(SEED, 1, SLICE, None))
    assert [v.number for v in found] == list(range(SLICE))
    assert [(v.number, v.labels, v.details) for v in found if v.labels] == []


@pytest.mark.slow
def test_a_campaign_finds_the_same_with_two_processes_as_with_one():
    one, two = (list(verdicts(SEED, jobs, 20, None)) for jobs in (1, 2))
    assert one == two


def test_a_campaign_finds_the_same_on_a_ray_cluster_as_in_one_process():
    pytest.importorskip("ray", reason="it runs in .ci/ray")
    local, cluster = (list(verdicts(SEED, 2, 20, None, engine)) for engine in ("local", "ray"))
    assert local == cluster


def test_missing_ray_gives_a_one_line_error(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    result = fuzz("--engine", "ray", "--schedules", 1, "--out", tmp_path / "mine", "--quiet")
    assert result.exit_code == 2 and "Ray is not installed" in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.slow
def test_a_campaign_ends_when_its_time_is_over():
    assert len(list(verdicts(SEED, 1, None, 0.05))) < SLICE


@pytest.mark.slow
def test_a_planted_bug_is_found_and_its_case_is_shrunk():
    """With the cursors of a rollback taken from the head, few of the faults and little of the job matter."""
    drawn = ROLLBACK
    with cursors_of_the_head():
        found = judge(drawn)
        small = smaller(drawn, found.labels, tries=20)
        assert set(judge(small).labels) & set(found.labels)
    assert found.labels == ("exactly_once",)
    assert len(small.faults) <= 3 < len(drawn.faults)
    assert judge(small).labels == (), "the protocol as it is survives what breaks the bent one"


@pytest.mark.slow
def test_a_failure_is_written_so_that_it_can_be_run_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "smaller", partial(smaller, tries=4))
    monkeypatch.setattr(command, "draw_case", stored_case)
    monkeypatch.setattr("emulator.fuzz.campaign.draw_case", stored_case)
    with cursors_of_the_head():
        result = fuzz("--schedules", BENT + 1, "--out", "mine", "--quiet")
        assert result.exit_code == 1, result.output
        told, again = result.stderr.splitlines()
        words = shlex.split(again)
        alone = (tmp_path / words[-1]).rename(tmp_path / "case.json")  # all that it takes is in this file
        replayed = fuzz("--replay", alone)
    assert told == f"case {BENT}: exactly_once" and replayed.exit_code == 1
    assert "exactly_once: violated" in replayed.stdout
    mended = fuzz("--replay", alone)
    assert mended.exit_code == 0 and "wrong: nothing" in mended.stdout
    folder = tmp_path / f"mine/failures/{BENT:06d}"
    assert sorted(path.name for path in folder.iterdir()) == [
        "drawn.json", "schedule.json", "settings.json", "story.txt",
    ]  # fmt: skip
    story = (folder / "story.txt").read_text()
    assert again.strip() in story and "=> exactly_once:" in story and "head" in story
    assert json.loads((tmp_path / "mine/report.json").read_text())["failures"] == [
        {"number": BENT, "what": ["exactly_once"]}
    ]


@pytest.mark.slow
def test_an_assertion_and_a_stalled_job_count_as_failures(monkeypatch):
    case = PLAIN
    short = msgspec.structs.replace(case, job={**case.job, "steps": 10**6, "max_virtual_hours": 0.2})
    assert judge(short).labels == (STUCK,)
    monkeypatch.setattr("emulator.virtual.faults.injector.Injector.inject", lambda self, fault, now: 1 / 0)
    timed = msgspec.structs.replace(case, faults=(Crash(at=1.0, rank=(0, 0)),))
    assert judge(timed).labels == ("ZeroDivisionError in test_fuzz_campaign.py:<lambda>",)


def test_a_case_that_never_ends_is_reported():
    case = PLAIN
    endless = msgspec.structs.replace(case, job={**case.job, "steps": 10**6, "max_virtual_hours": 1e5})
    began = time.monotonic()
    assert judge(endless, seconds=0.2).labels == (SLOW,)
    assert time.monotonic() - began < 20


def test_a_deadline_that_passes_in_a_finalizer_prints_no_traceback(monkeypatch):
    class Endless:
        def __del__(self):
            while True:
                pass

    printed = []
    monkeypatch.setattr(sys, "unraisablehook", printed.append)
    with _deadline(0.01):
        Endless()
    assert printed == []


@pytest.mark.slow
def test_the_json_output_equals_the_written_report(tmp_path):
    result = fuzz("--schedules", 3, "--seed", 5, "--json", "--out", tmp_path / "mine")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert found["schedules"] == 3 and len(found["invariants"]) == 13 and found["virtual_years"] > 0
    assert found.pop("out") == str(tmp_path / "mine")
    assert found == json.loads((tmp_path / "mine/report.json").read_text())
    again = fuzz("--schedules", 3, "--seed", 5, "--out", tmp_path / "mine")
    assert again.exit_code == 0 and "single_lineage" in again.stdout


BAD = [
    (["--minutes", "0"], "--minutes 0 does not fit"),
    (["--minutes", "nan"], "--minutes nan does not fit"),
    (["--minutes", "soon"], "'soon' is not a valid float"),
    (["--schedules", "0"], "--schedules 0 does not fit"),
    (["--jobs", "0"], "--jobs 0 does not fit"),
    (["--seed", "-1"], "--seed -1 does not fit"),
    (["--out", "file"], "is a file; name a folder"),
    (["--out", "mine"], "is not empty and holds no earlier campaign"),
    (["surplus"], "unexpected extra argument (surplus)"),
    (["--replay", "nowhere.json"], "--replay nowhere.json: no such file"),
    (["--replay", "file"], "--replay file is no case of a campaign"),
]


@pytest.mark.parametrize("args, told", BAD, ids=lambda value: " ".join(value) if type(value) is list else "")
def test_bad_input_gives_a_one_line_error(args, told, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/thesis.txt").write_text("")
    result = fuzz(*args)
    assert result.exit_code == 2 and told in result.stderr and result.stdout == ""
    assert result.stderr.count("\n") == 1 and "Traceback" not in result.stderr


@pytest.mark.slow
def test_ctrl_c_leaves_a_report(tmp_path):
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    program = "from fthsdp.cli import main\nif __name__ == '__main__': main()"
    process = subprocess.Popen(
        [sys.executable, "-c", program, "fuzz", "--minutes", "5", "--out", "mine"],
        cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert "schedules of 5 minutes" in process.stderr.readline()
    process.send_signal(signal.SIGINT)
    said, told = process.communicate(timeout=60)
    assert process.returncode == 130 and "interrupted after" in told and "Traceback" not in told, told
    assert "schedules" in said
    found = json.loads((tmp_path / "mine/report.json").read_text())
    assert found["interrupted"] and found["schedules"] > 0


def test_drawn_json_holds_the_case_before_shrinking(tmp_path):
    case = msgspec.structs.replace(draw_case(0, 1), faults=(NanGradient(at=1.0, rank=(0, 0)),))
    command.write_failure(tmp_path, 0, draw_case(0, 1), case)
    assert faultinject.load(tmp_path / "schedule.json").faults == case.faults
    assert msgspec.convert(json.loads((tmp_path / "drawn.json").read_text()), type(case)) == draw_case(0, 1)


@pytest.mark.parametrize("content", [b'{"backends": [], "checks": [], "format": 1}', b"[]", b"", b"\xff"])
def test_an_unrelated_report_file_is_not_replaced(tmp_path, content):
    (tmp_path / "report.json").write_bytes(content)
    result = fuzz("--schedules", "1", "--out", str(tmp_path))
    assert result.exit_code == 2 and "holds no earlier campaign" in result.stderr
    assert (tmp_path / "report.json").read_bytes() == content


@pytest.mark.slow
def test_a_new_campaign_deletes_only_what_the_last_one_wrote(tmp_path):
    (tmp_path / "report.json").write_bytes(command.UNFINISHED)
    failure = tmp_path / "failures/000007"
    (failure / "run").mkdir(parents=True)
    (failure / "notes.txt").touch()
    for _ in range(2):  # after an unfinished campaign, and after a finished one
        (failure / "case.json").touch()
        assert fuzz("--schedules", "1", "--out", str(tmp_path)).exit_code == 0
        assert {path.name for path in failure.iterdir()} == {"notes.txt", "run"}
