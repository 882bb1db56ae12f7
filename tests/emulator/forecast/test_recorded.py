"""Tests how recorded failures become the faults of a job."""

from itertools import islice

import pytest

from emulator.forecast.recorded import gap_seconds, replayed
from emulator.forecast.records.read import Event, read_record
from faultinject import JobShape, ScheduleError
from faultinject.vocabulary import Crash, LauncherDelay

SHAPE = JobShape(replicas=2, ranks_per_replica=16)
CSV = """\
Time, Host, Cause, Ticket
2026-01-01T00:10:00, b17, HBM3 memory, 4
2026-01-01T00:00:00, a3, reboot, 3
2026-01-01T00:30:00, b17, fan, 9
"""
SACCT = """\
JobID|State|End|FailedNode|NodeList
7|NODE_FAIL|2026-01-01T00:00:00|n018|n[017-020,031]
8|COMPLETED|2026-01-01T01:00:00|None|n[017-020]
9.batch|FAILED|2026-01-01T02:00:00|None|n017
9|FAILED|2026-01-01T02:00:00|None|n[017-020]
10|CANCELLED by 5|2026-01-01T02:30:00|None|n017
11|RUNNING|Unknown|None|n017
"""


def _events(tmp_path, text):
    (tmp_path / "record").write_text(text)
    return read_record(tmp_path / "record")[0]


def test_a_failure_table_is_sorted_by_time(tmp_path):
    found = _events(tmp_path, CSV)
    assert found == (Event(0, 0, "reboot", "reboot"), Event(600, 1, "HBM3 memory"), Event(1800, 1, "fan"))
    assert gap_seconds(found) == 900


def test_only_interrupting_jobs_are_taken_from_slurm_records(tmp_path):
    assert _events(tmp_path, SACCT) == (
        Event(0, 0, "NODE_FAIL", "repair"),
        Event(7200, 1, "FAILED", "repair"),
    )


@pytest.mark.parametrize(
    "text, said",
    [
        ("when,host,cause\n1,a,b", 'record, line 1: no column time; the columns are "when", "host"'),
        ("time,host,cause\n1,a,b\nsoon,a,b", 'record, line 3: time "soon" does not fit; write seconds'),
        ("time,host,cause\nnan,a,b", "record, line 2: time"),
        ("time,host,cause\n", "record has no failure in it"),
        ("", "record is empty"),
    ],
)
def test_a_mistake_is_named_with_its_line(tmp_path, text, said):
    with pytest.raises(ScheduleError) as raised:
        _events(tmp_path, text)
    assert said in str(raised.value)


def test_a_missing_file_is_refused(tmp_path):
    with pytest.raises(ScheduleError, match="no such file"):
        read_record(tmp_path / "none")


def test_a_replayed_record_hits_the_same_host_again_and_wraps_around(tmp_path):
    faults = list(islice(replayed(_events(tmp_path, CSV), SHAPE, seed=0), 5))
    assert [interruption[-1].at for interruption in faults] == [0, 600, 1800, 2700, 3300]
    assert isinstance(faults[0][0], LauncherDelay) and faults[0][1].host[0] == 0  # a reboot
    struck = faults[1][0].rank
    assert struck[0] == 1
    assert faults[2] == (Crash(host=(1, struck[1] // 8), at=1800, cause="fan"),)


def test_a_replayed_record_can_start_in_the_middle(tmp_path):
    events = _events(tmp_path, CSV)
    assert next(replayed(events, SHAPE, seed=0, begin=700))[0].at == 1100
    assert next(replayed(events, SHAPE, seed=0, begin=2700 * 5 + 601))[0].at == 1199


def test_a_single_failure_gives_no_failure_rate():
    with pytest.raises(ScheduleError, match="two failures"):
        gap_seconds((Event(0, 0, "fan"),))
