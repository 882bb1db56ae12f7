"""Slurm's controller log and its table of events give one failure for each time that a node was out."""

import re
from datetime import datetime

import pytest

from emulator.forecast.records.read import read_record
from emulator.forecast.records.rows import Hints
from faultinject import ScheduleError

LOG = """\
[2026-01-31T13:53:45.673] slurmctld version 23.11.4 started on cluster example
[2026-02-01T09:55:00.010] error: Nodes gpu[01-02,07] not responding
[2026-02-01T09:56:00.000] Node gpu07 now responding
[2026-02-01T10:00:00.000] Killing JobId=17 on failed node gpu01
[2026-02-01T10:00:00.000] error: Nodes gpu[01-02] not responding, setting DOWN
[2026-02-01T11:00:00.000] Node gpu01 now responding
[2026-02-01T11:00:00.000] node gpu01 returned to service
[2026-02-01T12:00:00.000] Node gpu02 now responding
[2026-02-01T12:00:00.000] validate_node_specs: Node gpu02 unexpectedly rebooted boot_time=9 last response=1
[2026-02-01T15:00:00.000] update_node: node gpu02 state set to IDLE
[2026-02-02T10:00:00.000] update_node: node gpu03 reason set to: NHC: Xid 79
[2026-02-02T10:00:00.000] update_node: node gpu03 state set to DRAINING
[2026-02-02T11:00:00.000] update_node: node gpu03 reason set to: NHC: Xid 79
[2026-02-02T11:00:00.000] update_node: node gpu03 state set to DRAINED
[2026-02-02T14:00:00.000] error: Nodes gpu03 not responding, setting DOWN
[2026-02-03T10:00:00.000] update_node: node gpu03 state set to IDLE*
[2026-02-04T10:00:00.000] error: Setting node gpu04 state to INVAL with reason:Low RealMemory
[2026-02-04T10:00:00.000] drain_nodes: node gpu04 state set to DRAIN
[2026-02-05T08:00:00.000] _job_complete: JobId=18 done
[2026-02-06T10:00:00.000] error: Nodes gpu01 not responding, setting DOWN
"""
EVENTS = """\
Cluster|NodeName|TimeStart|TimeEnd|State|Reason|User
example||2026-01-31T13:53:45|Unknown||Cluster Registered TRES|
example|gpu01|2026-02-01T10:00:00|2026-02-01T11:00:00|DOWN*|Not responding|slurm(202)
example|gpu02|2026-02-01T10:00:00|2026-02-01T12:00:00|DOWN*|Not responding|slurm(202)
example|gpu02|2026-02-01T12:00:00|2026-02-01T15:00:00|DOWN|Node unexpectedly rebooted|slurm(202)
example|gpu03|2026-02-02T10:00:00|2026-02-02T14:00:00|DRNG|NHC: Xid 79|root(0)
example|gpu03|2026-02-02T14:00:00|2026-02-03T10:00:00|DRAIN*|NHC: Xid 79|root(0)
example|gpu08|2026-02-03T10:00:00|2026-02-03T20:00:00|IDLE~|Powered down|slurm(202)
example|gpu09|2026-02-03T10:00:00|Unknown|FUTR|FUTURE|slurm(202)
example|gpu04|2026-02-04T10:00:00|Unknown|INVAL|Low RealMemory|slurm(202)
example|gpu01|2026-02-06T10:00:00|Unknown|DOWN*|Not responding|slurm(202)
"""
# The hour of each failure, its host, its cause, and the hours until the host was back.
OUTAGES = [
    (0, 0, "Not responding", 1),
    (0, 1, "Not responding", 5),
    (24, 2, "NHC: Xid 79", 24),
    (72, 3, "Low RealMemory", 48),
    (120, 0, "Not responding", None),
]


def stamped(form):
    return re.sub(r"\[(2026.*?)\]", lambda found: f"{datetime.fromisoformat(found[1]):{form}}", LOG)


def aligned(table):
    widths = (10, -15, 19, 19, 6, 30, 10)
    head, *rows = (line.split("|") for line in table.splitlines())
    lines = (zip(cells, widths, strict=True) for cells in (head, ["-" * abs(n) for n in widths], *rows))
    return "\n".join(
        "".join(f"{cell:{'<' if n < 0 else '>'}{abs(n)}} " for cell, n in line) for line in lines
    )


FORMS = {
    "log": LOG,
    "rotated logs, the newest first": LOG[LOG.index("[2026-02-02T14") :] + LOG[: LOG.index("[2026-02-02T14")],
    "rfc5424": stamped("[%Y-%m-%dT%H:%M:%S+01:00]"),
    "short": stamped("[%b %d %H:%M:%S]"),
    "thread_id": stamped("[%b %d %H:%M:%S.%f 4711 sched_agent 0x7f3a]"),
    "syslog": stamped("%b %d %H:%M:%S head slurmctld[4711]:"),
    "journalctl": stamped("%Y-%m-%dT%H:%M:%S+0000 head slurmctld[4711]: slurmctld:"),
    "grep": stamped("slurmctld.log.1:[%Y-%m-%dT%H:%M:%S]"),
    "CRLF": LOG.replace("\n", "\r\n"),
    "sacctmgr -P": EVENTS,
    "sacctmgr -p": EVENTS.replace("\n", "|\n"),
    "sacctmgr": aligned(EVENTS),
    "states with flags": EVENTS.replace("DRNG", "MIXED+DRAIN").replace("DRAIN*", "IDLE+DRAIN"),
    "old sacctmgr": EVENTS.replace("NodeName|TimeStart|TimeEnd", "Node Name|Time Start|Time End"),
}


def read(tmp_path, text, **hints):
    (tmp_path / "log").write_text(text, newline="")
    events, found = read_record(tmp_path / "log", hints=Hints(**hints))
    rest = found.filtered + found.others + found.undated + found.ends + found.repeated
    assert found.rows == found.failures + rest
    return [(e.seconds / 3600, e.host, e.cause, e.repair_seconds and e.repair_seconds / 3600) for e in events]


@pytest.mark.parametrize("form", FORMS)
def test_each_outage_is_one_failure_with_its_cause_and_repair_time(tmp_path, form):
    assert read(tmp_path, FORMS[form]) == OUTAGES


@pytest.mark.parametrize("kept", ["setting DOWN", "setting DOWN|gpu02"])
def test_a_node_whose_return_is_missing_from_the_log_can_fail_again(tmp_path, kept):
    text = "\n".join(line for line in LOG.splitlines() if re.search(kept, line))
    assert [(hour, host) for hour, host, *_ in read(tmp_path, text)] == [(0, 0), (0, 1), (28, 2), (120, 0)]


def test_a_list_may_have_names_without_numbers(tmp_path):
    assert (
        len(read(tmp_path, "[2026-02-01T10:00:00] error: Nodes a,b,c[1,3] not responding, setting DOWN")) == 4
    )


def test_filters_select_single_nodes_and_keep_their_returns(tmp_path):
    assert read(tmp_path, LOG, keep={"host": "gpu02", "cause": "No*"}) == [(0, 0, "Not responding", 5)]
    assert len(read(tmp_path, EVENTS, drop={"Reason": "NHC*"})) == 4


def test_a_table_of_events_may_have_durations_and_no_reasons(tmp_path):
    text = "NodeName|TimeStart|Duration|State\nn1|2026-02-01T10:00:00|1-02:00:00|DOWN"
    assert read(tmp_path, text) == [(0, 0, "not named", 26)]


@pytest.mark.parametrize(
    "text, said",
    [
        (LOG.partition("\n")[0], "has no failure in it"),
        (stamped(" "), "has no date; save the log with LogTimeFormat"),
        (EVENTS.partition("\n")[2], "sacctmgr printed no names of columns; run sacctmgr -P"),
        (EVENTS.replace("gpu03", "a-long-name-gp+"), 'line 6: the name "a-long-name-gp+" is cut off'),
        ("[2026-02-01 10:00] disk full, retrying\n[2026-02-01 11:00] done\n[x] y", "its format is not known"),
        ("[cluster]\nnodes = 4\n", "its format is not known"),
        ("{title}\nNothing has failed.\n", "its format is not known"),
        ('[\n {"time": 1, "host"', "is no JSON"),
    ],
)
def test_what_cannot_be_read_is_refused_for_what_it_is(tmp_path, text, said):
    with pytest.raises(ScheduleError, match=re.escape(said)):
        read(tmp_path, text)
