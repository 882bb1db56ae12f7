"""The status of a job that has stalled, ended or died, in the terminal and on the page."""

import contextlib
import json
import shutil
import time
from threading import Thread
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from fthsdp.commands import status as command
from ftruntime.checkpoints.notes import write_note
from ftruntime.launch import run_status
from ftruntime.launch.history import FILE, Ending, History
from ftruntime.launch.run_status import RunStatus
from ftruntime.observe import Report
from ftruntime.observe.disk import full_disk
from ftruntime.observe.failure_rows import failure_rows
from ftruntime.observe.report import ReportedFailure
from ftruntime.observe.serve import LivePage
from ftruntime.observe.status import status
from ftruntime.observe.status_text import replica_rows
from ftruntime.protocol import steering
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import MemberId
from ftruntime.stores.at_rest import remains, write_pulse
from ftruntime.stores.claim import Claim
from ftruntime.stores.durable import DurableRegister
from tests.browser import needs_a_browser, opened
from tests.ftruntime.protocol.test_steering import training
from tests.ftruntime.stores.disk import fill, small_disk

MEMBER = MemberId(0, 1)


def leave_behind(folder, head=None, age_s=0.0, clock_error_s=0.0, lives=()):
    """Write the files of a job that has trained 35 steps and saved 30, and whose processes are gone."""
    head = head or training()
    plan = msgspec.structs.replace(head.plan, contributors=(MEMBER,))
    head = msgspec.structs.replace(head, incarnations=((1, "a"), (0, "")), plan=plan)
    with contextlib.closing(DurableRegister(folder / "store")) as store:
        store.execute(s.Cas(0, 0, head), 0.0)
        store.execute(s.Renew(MEMBER, 90.0), 0.0)
        store.commit()
    now = time.time()
    leader = Report(
        "leader", 0, 1, now + clock_error_s, "compute", age_s=age_s, hosts=("gpu7",), host_count=1
    )
    leader = msgspec.structs.replace(leader, update=(35, 2.5, 0.5), saved=("step-30-l", now - 600))
    spares = Report("spares", -1, 0, now, "", hosts=("gpu9",), host_count=1)
    write_pulse(folder / "store", [leader, spares, *(Report("launcher", r, 1, now, s) for r, s in lives)])


def test_a_dead_job_shows_what_it_has_left(tmp_path):
    leave_behind(tmp_path)
    answer = CliRunner().invoke(command.status, [str(tmp_path)])
    assert answer.exit_code == 1
    for words in (
        "dead, step 35",
        "0 of 2 replicas up",
        "step 35 is not saved",
        "step 30, 10 min ago",
        "loss 2.5",
    ):
        assert words in answer.output
    assert "gpu7" in answer.output and "gpu9" not in answer.output


@pytest.mark.parametrize(
    ("head", "word"),
    [
        (training(30, until=30), "ended"),
        (msgspec.structs.replace(steering.stop(training(30)), until=30), "stopped"),
    ],
)
@pytest.mark.parametrize("phase", ["running", "done"])
def test_a_job_that_has_ended_well_is_no_error(tmp_path, head, word, phase):
    leave_behind(tmp_path, head, lives=[(0, phase), (1, phase)])
    answer = CliRunner().invoke(command.status, [str(tmp_path), "--json"])
    assert (answer.exit_code, json.loads(answer.output)["status"]) == (0, word)


@pytest.mark.parametrize(("other", "word"), [("done", "ended"), ("running", "dead")])
def test_a_job_whose_script_has_left_its_loop_is_not_dead(tmp_path, other, word):
    leave_behind(tmp_path, lives=[(0, "done"), (1, other)])
    assert RunStatus(str(tmp_path), "job").read()["status"] == word


def test_the_status_numbers_restarts_as_the_launcher_does_before_they_join(tmp_path):
    leave_behind(tmp_path)
    write_pulse(tmp_path / "store", [Report("launcher", 0, 3, time.time(), "resting")])
    rows = replica_rows(RunStatus(str(tmp_path), "job").read())
    assert [row[rows.columns.index("restarts")] for row in rows.rows] == ["2", ""]


def test_a_live_store_that_cannot_be_reached_is_read_from_its_files(tmp_path):
    leave_behind(tmp_path, clock_error_s=-3600)
    with contextlib.closing(Claim(tmp_path / "store")):
        found = RunStatus(str(tmp_path), "job").read()
    assert (found["status"], found["spares"]["hosts"]) == ("running", ["gpu9"]) and found["problem"]


def test_a_job_whose_leaders_are_all_silent_is_stalled(tmp_path):
    leave_behind(tmp_path, age_s=100, clock_error_s=3600)
    with contextlib.closing(Claim(tmp_path / "store")):
        found = RunStatus(str(tmp_path), "job").read()
    assert found["status"] == "stalled" and "no replica has reported for" in found["waits"][-1]
    assert command.frame(found)["states"] == ["waiting", "absent"], "the page draws no replica as training"


@pytest.mark.parametrize("until", [0, 35])
@pytest.mark.parametrize("sign_of_life", [None, "the lock", "ranks", "its own store"])
def test_a_killed_launcher_shows_although_an_external_store_lives_on(
    tmp_path, monkeypatch, until, sign_of_life
):
    has_launcher, has_ranks = sign_of_life == "the lock", sign_of_life == "ranks"
    leave_behind(tmp_path, training(until=until))
    view, reports, _, _ = remains(tmp_path / "store")
    if sign_of_life != "its own store":
        shutil.rmtree(tmp_path / "store")
    view = msgspec.structs.replace(view, leased=(MEMBER,) * has_ranks)
    monkeypatch.setattr(run_status, "connect", lambda where, job: SimpleNamespace(job=job))
    monkeypatch.setattr(run_status, "look", lambda at: status(view, reports))
    (tmp_path / "lives").mkdir()
    write_note(tmp_path / "lives" / FILE, History(0.0, ending=Ending("running")))
    with contextlib.closing(Claim(tmp_path)) if has_launcher else contextlib.nullcontext():
        found = RunStatus(str(tmp_path), "job").read()
    assert (found["status"] == "dead") == (sign_of_life is None)


def test_a_full_disk_is_named(tmp_path):
    with small_disk(tmp_path / "disk") as disk:
        leave_behind(disk)
        with contextlib.closing(Claim(disk)):  # the launcher is alive, and keeps restarting the store
            assert not full_disk(disk)
            fill(disk)
            found = RunStatus(str(disk), "job").read()
    assert found["status"] == "stalled" and found["disk"].startswith(f"the disk {disk}, which holds")


def test_each_failure_has_one_row_however_many_have_seen_it():
    def seen_by_peers(at):
        return ReportedFailure(at, 7, 2, "connection reset", "peer-lost"), ReportedFailure(
            at + 90, 8, 2, "gone", "lease-ended"
        )

    kills = tuple(ReportedFailure(at, 0, 2, "SIGKILL") for at in (100.5, 300.5, 305.0))
    unsaved = ReportedFailure(101.0, 7, 2, "no space", "unsaved")
    reports = [
        Report("leader", r, 1, 0.0, "", failures=(*seen_by_peers(100), *seen_by_peers(300))) for r in (0, 1)
    ]
    reports += [
        Report("launcher", 2, 1, 0.0, "", failures=kills),
        Report("leader", 2, 1, 0.0, "", failures=(unsaved,)),
    ]
    rows = failure_rows(reports)
    assert [row["cause"] for row in rows] == ["SIGKILL", "SIGKILL", "no space", "SIGKILL"]
    assert rows[-1]["seen_by"] == ["launcher", "replica 0", "replica 1"]


def test_the_page_of_a_store_that_does_not_answer_says_since_when():
    last = {"states": ["up"], "step": 3, "facts": {}, "status": "running"}
    frame = command._without_news(last, {"job": "llama", "problem": "refused"}, time.time())
    assert frame["status"] == "unreachable" and "has not answered since" in frame["title"]
    assert frame["states"] == ["absent"]


@pytest.mark.slow
@needs_a_browser
def test_a_browser_shows_a_dead_job_and_notices_that_the_server_has_gone(tmp_path):
    def close_when_read():
        deadline = time.monotonic() + 120
        while not page.readers and time.monotonic() < deadline:
            time.sleep(0.05)
        page.close()

    leave_behind(tmp_path)
    with LivePage("0") as page:
        page.publish(1.0, **command.frame(RunStatus(str(tmp_path), "job").read()), stale_seconds=1000)
        Thread(target=close_when_read).start()
        became, complaints = opened(page.url, tmp_path)
    assert not complaints and "<td>gpu7</td>" in became and ">job: dead<" in became
    assert 'class="verdict unknown" id="state">NO NEWS<' in became


@pytest.mark.parametrize(("leased", "exit_code"), [((), 1), ((MEMBER,), 0)])
def test_a_job_without_a_live_replica_in_an_external_store_is_an_error(
    tmp_path, monkeypatch, leased, exit_code
):
    leave_behind(tmp_path)
    view = msgspec.structs.replace(remains(tmp_path / "store")[0], leased=leased)
    monkeypatch.setattr(run_status, "look", lambda at: status(view, ()))
    monkeypatch.setenv("FTHSDP_TOKEN", "sixteen letters or more")
    answer = CliRunner().invoke(command.status, ["127.0.0.1:1", "--json"])
    assert (answer.exit_code, json.loads(answer.output)["step"]) == (exit_code, 35)
