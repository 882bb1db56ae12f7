"""What the launcher reads of ranks on its own machine."""

import contextlib
import subprocess
from types import SimpleNamespace

from ftruntime.health.failure_record import BROKEN_GPU, FailureRecord
from ftruntime.health.heartbeat import Cleanup, RankError, Slot
from ftruntime.launch.hosts import Assignment
from ftruntime.launch.ranks import local_host
from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.launch.ranks.families import Families
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.ranks.warm_ranks import WarmRanks
from ftruntime.wire import Loop

ERROR = FailureRecord(3, "ValueError", "ValueError: no")


@contextlib.contextmanager
def local(tmp_path):
    loop = Loop()
    errors, families = ErrorOutput(loop, tmp_path / "errors"), Families(loop)
    warm = WarmRanks(loop, [], lambda *given: subprocess.Popen(["sleep", "60"], start_new_session=True))
    job = JobSpec("job", 2, 2, 4, "", str(tmp_path), "", False)
    host = local_host.LocalHost(loop, job, "", "127.0.0.1", [], errors, warm, families)
    with contextlib.closing(errors), contextlib.closing(families), contextlib.closing(host):
        yield host


def test_a_report_reads_the_folder_only_for_a_rank_that_has_raised(tmp_path, monkeypatch):
    """The report precedes the kill of a hung replica, which a stalled mount must not hold up."""
    read = []
    monkeypatch.setattr(local_host, "read_failure", lambda path: read.append(path) or ERROR)
    with local(tmp_path) as host:
        for position in range(2):
            host.spawn(Assignment(0, 0, 0, 2), position)
        host.vitals(0)
        assert len(host.report(0, 0).running) == 2 and not read
        Slot.create(1).write_cleanup(1, 0, Cleanup(RankError(ERROR, 1, 0.0, 30.0)))
        host.vitals(0)
        assert [rank.raised for rank in host.report(0, 0).running.values()] == [None, ERROR]


def test_an_xid_that_comes_after_a_ranks_exit_is_in_the_next_report(tmp_path, monkeypatch):
    xids = SimpleNamespace(fault="")
    monkeypatch.setattr(local_host, "XidWatch", lambda *given: xids)
    with local(tmp_path) as host:
        host.spawn(Assignment(0, 0, 0, 2), 0).kill()
        assert host.exit_of(0, 0).record is None
        xids.fault = "Xid 79"
        assert host.report(0, 0).exits[0].record == FailureRecord(0, BROKEN_GPU, "Xid 79")
