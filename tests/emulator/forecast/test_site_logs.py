"""Failure logs as sites have them: other columns, filters, repair rows, kernel logs, and any causes."""

import gzip
import json

import pytest

from emulator.forecast.cause_names import read_cause
from emulator.forecast.recorded import gap_seconds
from emulator.forecast.records.read import read_record
from emulator.forecast.records.rows import Columns, Hints
from emulator.forecast.records.times import read_duration
from faultinject import ScheduleError

DAY = 86_400
TICKETS = """\
System,nodenum,Prob Started,Prob Fixed,Hardware,Software,Same Event
2,0,6/21/2005 10:00,6/21/2005 11:00,CPU,,No
3,0,6/21/2005 10:05,6/21/2005 10:35,,Other Software,No
2,0,6/22/2005 10:00,6/24/2005 10:00,Fan,,Yes
"""
MAPPED = Columns(
    time="Prob Started", end="Prob Fixed", host=("System", "nodenum"), cause=("Hardware", "Software")
)
XID = "NVRM: Xid (PCI:0000:3b:00): 79, pid=7, GPU has fallen off the bus."


def _read(tmp_path, text, times="", **hints):
    (tmp_path / "log").write_bytes(text if isinstance(text, bytes) else text.encode())
    return read_record(tmp_path / "log", times, Hints(**hints))


@pytest.mark.parametrize(
    "cause, effect",
    [
        ("root filesystem corrupted", "repair"),
        ("Exchange of fan", "repair"),
        ("InfiniBand adapter failed; host replaced", "repair"),
        ("network", "repair"),
        ("other", "repair"),
        ("NODE_FAIL", "repair"),
        ("software RAID lost a disk", "repair"),
        ("kernel panic, DIMM replaced", "repair"),
        ("room too warm", "repair"),
        ("Xid 79", "repair"),
        ("Xid 13, then Xid 48", "repair"),
        ("Xid 999", "repair"),
        ("nvidia-smi Timeout", "hang and repair"),
        ("NCCL watchdog timeout", "hang"),
        ("kernel panic", "reboot"),
        ("Power Outage", "reboot"),
        ("OUT_OF_MEMORY", "restart"),
        ("Xid 13", "restart"),
    ],
)
def test_a_cause_takes_its_host_out_unless_all_its_words_are_mild(cause, effect):
    assert read_cause(cause, {}).effect == effect


def test_the_users_table_decides_before_the_words(tmp_path):
    text = "time,host,cause\n0,a,Link flap [eth0]\n600,b,drill\n1200,c,kernel panic\n1800,d,fan\n"
    events, found = _read(
        tmp_path, text, causes={"link*[eth0]": "flap", "Drill": "ignore", "kernel*": "repair"}
    )
    assert [event.effect for event in events] == ["flap", "repair", "repair"]
    assert (found.others, found.unknown) == (1, {"fan": 1})


def test_a_refusal_lists_the_columns_and_the_key_that_maps_them(tmp_path):
    with pytest.raises(ScheduleError) as raised:
        _read(tmp_path, TICKETS)
    assert '"nodenum", "Prob Started"' in str(raised.value)
    assert "failures.trace_columns: {time: NAME, host: NAME, cause: NAME}" in str(raised.value)


@pytest.mark.parametrize("pack", [str.encode, lambda text: gzip.compress(text.encode())])
def test_mapped_columns_give_hosts_causes_and_repair_times(tmp_path, pack):
    events, found = _read(tmp_path, pack(TICKETS), columns=MAPPED)
    assert [(e.seconds, e.host, e.cause, e.repair_seconds) for e in events] == [
        (0, 0, "CPU", 3600),
        (300, 1, "Other Software", 1800),
        (DAY, 0, "Fan", 2 * DAY),
    ]
    assert found.first == "2005-06-21"


@pytest.mark.parametrize("hints", [{"keep": {"Same Event": "no"}}, {"drop": {"hardware": ("F*", "disk")}}])
def test_rows_can_be_filtered(tmp_path, hints):
    _, found = _read(tmp_path, TICKETS, columns=MAPPED, **hints)
    assert (found.rows, found.filtered, found.failures) == (3, 1, 2)


@pytest.mark.parametrize(
    "start, end, hints",
    [
        ("fault_start", "fault_end", {}),
        ("DOWN", "UP", {}),
        ("firing", "resolved", {}),
        ("1", "0", {"ends": "0"}),
    ],
)
def test_a_start_row_and_its_end_row_are_one_failure(tmp_path, start, end, hints):
    rows = [
        {"node_id": f"n{n % 3}", "event_time": day, "event_type": state, "fault_type": {"Class": "Fan"}}
        for n in range(10)
        for day, state in ((n + 0.25, start), (n + 0.75, end))
    ]
    events, found = _read(tmp_path, json.dumps(rows), "days", **hints)
    assert (found.failures, found.ends, gap_seconds(events)) == (10, 10, DAY)
    assert {(event.cause, event.repair_seconds) for event in events} == {("Fan", DAY / 2)}


def test_a_cause_column_may_mark_the_ends_and_a_host_that_never_returns_stays_out(tmp_path):
    text = "time (days),host,cause\n0,a,fan\n1,b,fan\n2,b,repaired\n9,c,fan\n"
    events, _ = _read(tmp_path, text)
    assert [event.repair_seconds for event in events] == [9 * DAY, DAY, None]


def test_resolved_tickets_are_failures_and_not_ends(tmp_path):
    rows = "".join(f"{3600 * n},n{n % 4},fan,{'open' if n == 3 else 'resolved'}\n" for n in range(20))
    assert _read(tmp_path, f"time,host,cause,status\n{rows}")[1].failures == 20


@pytest.mark.parametrize("header, cells", [("repair_hours", ("72", "")), ("downtime", ("3 days", "-"))])
def test_a_column_may_give_the_repair_time(tmp_path, header, cells):
    events, _ = _read(tmp_path, f"time,host,cause,{header}\n0,a,fan,{cells[0]}\n600,b,fan,{cells[1]}\n")
    assert [event.out_seconds(DAY) for event in events] == [3 * DAY, DAY]


@pytest.mark.parametrize(
    "line",
    [
        "{month} {day:2} 12:00:00 gpu{n} kernel: [12.345678] {text}",
        "{year}-{number:02}-{day:02}T12:00:00+0000 gpu{n} kernel: {text}",
        "gpu{n}: [Sat {month} {day:2} 12:00:00 {year}] {text}",
        "[Sat {month} {day:2} 12:00:00 {year}] {text}",
    ],
)
def test_xid_lines_of_a_kernel_log_are_read_across_a_new_year(tmp_path, line):
    days = ((2025, 12, "Dec", 31), (2026, 1, "Jan", 1), (2026, 1, "Jan", 2))
    lines = [
        line.format(year=year, number=number, month=month, day=day, n=n, text=text)
        for n, (year, number, month, day) in enumerate(days)
        for text in ("eth0: link up", XID.replace("79", "45"), XID)
    ]
    events, found = _read(tmp_path, "\n".join(lines))
    assert [(e.seconds, e.cause, e.effect) for e in events] == [
        (n * DAY, "Xid 79", "repair") for n in range(3)
    ]
    assert (found.others, found.repeated, found.hosts) == (3, 3, 3 if "gpu" in line else 1)


def test_a_host_that_keeps_failing_and_restarting_is_not_one_failure(tmp_path):
    rows = "".join(f"{300 * n},a,segfault\n" for n in range(20))
    assert _read(tmp_path, f"time,host,cause\n{rows}")[1].failures == 10


def test_days_of_a_spreadsheet_give_the_right_year(tmp_path):
    assert _read(tmp_path, "time,host,cause\n46053.5,a,x\n46054.5,b,x\n")[1].first == "2026-01-31"


def test_control_characters_of_a_cause_are_removed(tmp_path):
    _, found = _read(tmp_path, "time,host,cause\n0,a,fan\x1b]0;title\x07\x9b2J\n600,b,x\n")
    assert list(found.unknown) == ["fan ]0;title 2J", "x"]


@pytest.mark.parametrize(
    "text, said",
    [
        ("time,host,cause\n0.25,a,x\n1.25,b,x", "no unit; set failures.trace_times to days"),
        ("time,host,cause\n0,a,x\n3600000,b,x", "no unit; set failures.trace_times"),
        ("time,host,cause,downtime\n0,a,x,5\n600,b,x,7", 'line 2: "5" in column "downtime" is no duration'),
        ("start,end,host,cause\n2026-01-05,2026-01-01,a,x", "line 2: the end"),
        (f"[  12.500000] {XID}", "has no date; save the log with journalctl"),
        ('{"jobs":[null]}', "its jobs are not those of sacct"),
        ('{"jobs":[{"state":"FAILED","time":3}]}', "its jobs are not those of sacct"),
        ('[{"reason":"Rebooted","involvedObject":3}]', "its events are not those of Kubernetes"),
        ("[" * 100_000 + "]" * 100_000, "nested too deeply"),
        (gzip.compress(b"time,host")[:-9], "cannot be read"),
    ],
    ids=range(10),
)
def test_a_log_that_cannot_be_read_rightly_is_refused(tmp_path, text, said):
    with pytest.raises(ScheduleError, match=said):
        _read(tmp_path, text)


@pytest.mark.parametrize("text", ["1.5E+00", "1,50E+00", "15e-1 h", "9.0E+01 min"])
def test_a_duration_may_have_a_spreadsheets_exponent(text):
    assert read_duration((2, text), "repair hours") == 5400
