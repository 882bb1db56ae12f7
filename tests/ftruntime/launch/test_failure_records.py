"""Each failure gets the right code, and its record outlasts launchers and disks that fail."""

import signal

import msgspec
import pytest

from faultinject.journals.kills import is_presumed, with_causes
from ftruntime.driver.process import AGAIN
from ftruntime.health.failure_causes import WHOLE_JOB, FailureCause, JobFailure, Limit
from ftruntime.health.failure_record import HANG, FailureRecord
from ftruntime.launch.history import FILE, MAX_FAILURES, HistoryKeeper, read_history
from ftruntime.launch.hosts import LifeReport, RankExit, RankReport
from ftruntime.launch.rules.diagnosis import diagnose
from ftruntime.launch.rules.failure import Cause, Ended, Failure
from ftruntime.observe.report import Board, Report, fitted
from ftruntime.observe.status import status
from ftruntime.protocol.store import View
from tests.ftruntime.driver.launchers import view_of

LIMIT = Limit("FTHSDP_HANG_SECONDS", 600)
ERROR = FailureRecord(3, "RuntimeError", "RuntimeError: node a does not answer, and was ended by SIGKILL")
WAITS_FOR_1 = FailureRecord(3, HANG, "it waits for rank 1", culprits=(1,), limit=LIMIT)
LOST = Failure("", code=FailureCause.LOST_HOST, named=(1,))


@pytest.mark.parametrize(
    ("how", "failed", "record", "more", "expected"),
    [
        (Ended.ERROR, {0: 1}, ERROR, {}, ("exception", (0,), None)),
        (Ended.ERROR, {0: 1, 1: -signal.SIGKILL}, ERROR, {}, ("killed", (1,), None)),
        (Ended.KILLED, {1: -signal.SIGKILL}, WAITS_FOR_1, {}, ("killed", (1,), None)),
        (Ended.KILLED, {1: -signal.SIGSEGV}, None, {}, ("crashed", (1,), None)),
        (Ended.KILLED, {0: -signal.SIGABRT}, WAITS_FOR_1, {}, ("hang", (1,), LIMIT)),
        (Ended.KILLED, {1: -signal.SIGTERM}, None, {}, ("preempted", (1,), None)),
        (Ended.LEFT, {0: AGAIN}, None, {"was_asked": True}, ("preempted", (), None)),
        (Ended.LEFT, {0: AGAIN}, None, {}, ("left", (0,), None)),
        (Ended.LEFT, {0: AGAIN}, WAITS_FOR_1, {"loss": LOST}, ("lost_host", (1,), None)),
        (Ended.ERROR, {0: 1}, ERROR, {"loss": LOST}, ("lost_host", (1,), None)),
        (Ended.UNSTARTED, {}, None, {}, ("not_started", (), None)),
    ],
)
def test_the_strongest_evidence_gives_the_code_and_the_ranks(how, failed, record, more, expected):
    view = view_of([0], 2)
    view.supervisor.started(0, 0.0)
    view.supervisor.failed(0, Failure("", how, record=record, statuses=failed), 1.0)
    view.supervisor.gone(0)
    if more.get("was_asked"):
        view.supervisor.announced(0, Cause.PREEMPTED)
    ranks = {p: RankReport(p, exit=RankExit(p, failed.get(p, -9), "", None if p else record)) for p in (0, 1)}
    found = diagnose(LifeReport(ranks, loss=more.get("loss")), view, 0)
    assert (found.code, found.named, found.limit) == expected


def failure(time=1.0, replica=0, reason="rank 0 was ended by SIGKILL", **more):
    return JobFailure(time, replica, FailureCause.KILLED, reason, "restarted", **more)


def launched(folder):
    keeper = HistoryKeeper(folder, lambda failure: None)
    keeper.begin_launch(5.0, 7)
    return keeper


def test_only_a_launcher_that_has_not_ended_counts_as_lost(tmp_path):
    launched(tmp_path).end_launch()
    assert not launched(tmp_path).current.failures
    (lost,) = launched(tmp_path).latest(WHOLE_JOB)
    assert (lost.code, lost.time, lost.step) == ("lost_launcher", 5.0, 7)


def test_the_file_and_the_report_are_bounded_but_every_failure_counts(tmp_path):
    keeper, hosts = launched(tmp_path), tuple(f"{'h' * 60}{n}" for n in range(1000))
    for time in range(MAX_FAILURES + 10):
        keeper.add(failure(time, reason="\udcff字" * 5000, ranks=tuple(range(8000)), hosts=hosts))
    keeper.end_launch()
    assert (tmp_path / FILE).stat().st_size < 1 << 20
    assert read_history(tmp_path).counts == {"killed": MAX_FAILURES + 10}
    report = fitted(Report("launcher", 0, 1, 0.0, "", records=keeper.latest(0)))
    assert Board().put(report) and report.records[-1].time == time


def test_a_failure_is_stored_once_the_disk_works_again(tmp_path):
    (tmp_path / FILE).mkdir()
    keeper = launched(tmp_path)
    keeper.add(failure())
    keeper.store()
    (tmp_path / FILE).rmdir()
    keeper.store()
    assert read_history(tmp_path).failures == (failure(),)


@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"[]", b'{"format": 2, "value": {', b'{"format": 99}'])
def test_an_unreadable_history_only_warns(tmp_path, capsys, content):
    (tmp_path / FILE).write_bytes(content)
    assert not launched(tmp_path).current.failures and FILE in capsys.readouterr().err


def test_many_failures_of_one_replica_do_not_hide_the_last_of_another():
    records = (failure(0.0, replica=1), *(failure(float(time)) for time in range(1, 20)))
    empty = View(**{field.name: () for field in msgspec.structs.fields(View)} | {"head": None})
    rows = status(empty, [Report("launcher", 0, 1, 0.0, "", records=records)])["failures"]
    assert [row["culprit"] for row in rows] == [0] * 8 + [1]


@pytest.mark.parametrize(("reason", "may_still_run"), [("node a does not answer", False), ("an error", True)])
def test_the_check_reads_the_wording_of_an_exit_only_in_older_journals(reason, may_still_run):
    ended = ["exit", 2.0, 0, 1, reason, True]
    (with_cause,) = with_causes([["cause", 1.0, 0, 1, "exception", may_still_run], ended])
    assert is_presumed(with_cause) == may_still_run != is_presumed(ended)
