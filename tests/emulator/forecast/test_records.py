"""Tests failure records as people, spreadsheets and tools write them. Each is read correctly or refused with
the cause."""

import json
from collections import Counter
from itertools import islice, takewhile

import pytest

from emulator.forecast.cause_names import cause_of
from emulator.forecast.recorded import gap_seconds, replayed
from emulator.forecast.records.read import read_record
from faultinject import JobShape, ScheduleError

# Three failures, an hour apart, on three hosts.
SAME = {
    "milliseconds": "time,host,cause\n1769860800000,a,x\n1769864400000,b,x\n1769868000000,c,x\n",
    "days": "time,host,cause\n46053.5,a,kernel\n46053.541667,b,kernel\n46053.583333,c,kernel\n",
    "unit in the name": "Time (ms),Host,Cause\n0,a,kernel\n3600000,b,kernel\n7200000,c,kernel\n",
    "semicolons, decimal commas": "time;host;cause\n46053,5;a;x\n46053,541667;b;x\n46053,583333;c;x",
    "a title, blank rows": (
        "sep=,\nFailures, January,\n,,\ntime,host,cause\n0,a,x\n,,\n"
        "3600,b,x\n7200,c,x\n,,\n"
    ),
    "date and time apart": (
        "Date\tTime\tNode\tError\n31.01.2026\t12:00\ta\tx\n31.01.2026\t13:00\tb\tx\n31.01.2026\t14:00\tc\tx\n"
    ),
    "zones": (
        "timestamp,hostname,reason\n2026-01-31T12:00:00Z,a,x\n2026-01-31T14:00:00+01:00,b,x\n"
        "2026-01-31 09:00:00 EST,c,x\n"
    ),
    "words": (
        'time,host,cause\n"Jan 31, 2026 12:00 PM",a,x\n'
        '31-Jan-2026 13:00,b,x\nSat Jan 31 14:00:00 UTC 2026,c,x\n'
    ),
    "day first": "time,host,cause\n31/01/2026 12:00,a,x\n31/01/2026 13:00,b,x\n31/01/2026 14:00,c,x\n",
    "month first": "time,host,cause\n1/31/26 12:00 PM,a,x\n1/31/26 1:00 PM,b,x\n1/31/26 2:00PM,c,x",
    "eight GPUs of a host": "time,host,cause\n"
    + "".join(f"{time},{host},x\n" * 8 for time, host in ((0, "a"), (3600, "b"), (7200, "c"))),
    "sacct, aligned": (
        "     State                 End     NodeList \n---------- ------------------- ------------ \n"
        + "".join(f" NODE_FAIL 2026-01-31T1{n}:00:00  gpu[00{n}-128] \n" for n in (2, 3, 4))
    ),
    "sacct -p": "State|End|NodeList|\n"
    + "".join(f"NODE_FAIL|2026-01-31T1{n}:00:00|n{n}|\n" for n in (2, 3, 4)),
    "sacct, an end that is not known": "State|End|NodeList\nNODE_FAIL|Unknown|gpu9\n"
    + "".join(f"NODE_FAIL|2026-01-31T1{n}:00:00|n{n}\n" for n in (2, 3, 4)),
    "sacct --json": json.dumps(
        {"jobs": [
            {"state": {"current": ["NODE_FAIL"]}, "time": {"end": 1769860800 + 3600 * n}, "nodes": f"n[{n}]"}
            for n in range(3)
        ]}
    ),
    "kubectl -o json": json.dumps(
        {"kind": "List", "items": [
            {"reason": reason, "firstTimestamp": f"2026-01-31T1{n}:00:00Z",
             "involvedObject": {"kind": "Node", "name": f"n{n}"}}
            for n, reason in enumerate(("NodeNotReady", "Rebooted", "NodeReady", "", "NodeNotReady"))
            if n != 3
        ]}
    ).replace("T14:", "T02:").replace("T10:", "T00:").replace("T11:", "T01:"),
}  # fmt: skip


OPEN = "time,host,cause\n01/02/2026,a,x\n02/02/2026,b,x\n03/02/2026,c,x"  # days, or months?


def _read(tmp_path, text, times=""):
    path = tmp_path / "record"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return read_record(path, times)


@pytest.mark.parametrize("name", SAME)
def test_different_file_formats_give_the_same_failures(tmp_path, name):
    events, found = _read(tmp_path, SAME[name])
    assert (found.failures, found.hosts) == (3, 3)
    assert gap_seconds(events) == pytest.approx(3600, abs=0.1)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_record_is_read_in_any_common_text_encoding(tmp_path, encoding):
    text = "Zeit,time,host,cause\r\n-,0,knöt,Lüfter\r\n-,3600,b,fan\r\n"
    events, found = _read(tmp_path, text.encode(encoding))
    assert len(events) == 2 and "Lüfter" in found.unknown


@pytest.mark.parametrize(
    "text, said",
    [
        (OPEN, "set failures.trace_times to day first"),
        ("time,host,cause\n46053,a,x\n46054,b,x", "set failures.trace_times to seconds or days"),
        ("time,host,cause\n1.77E+12,a,x\n1.77E+12,b,x", "was shortened by a spreadsheet"),
        ("time,host,cause\n5,a,x\n2026-01-31,b,x", 'line 2: time "5" is a number, and others are dates'),
        ("time,host,cause\n5,a,x\n1769860800,b,x", "line 2: times from 5 to 1.76986e+09 have no common unit"),
        ('time,host,cause\n5,"a,x\n' + "6,b,x\n" * 30_000, "is a quotation mark left open"),
        ("NODE_FAIL|2026-01-31T12:00:00|n1", "sacct printed no names of columns; run sacct -a"),
        ("JobID  State\n------ ----------\n1      NODE_FAIL\n", "sacct was not asked for End; run sacct -a"),
        (b"PK\x03\x04....", "is a workbook, not text; save the sheet as CSV"),
        ('{"jobs": [', "is no JSON"),
    ],
)  # fmt: skip
def test_an_ambiguous_or_malformed_record_is_refused_with_the_cause(tmp_path, text, said):
    with pytest.raises(ScheduleError) as raised:
        _read(tmp_path, text)
    assert said in str(raised.value) and "\n" not in str(raised.value)


def test_the_user_can_state_the_meaning_of_an_ambiguous_column(tmp_path):
    assert gap_seconds(_read(tmp_path, OPEN, "day first")[0]) == 86_400
    assert gap_seconds(_read(tmp_path, OPEN, "month first")[0]) == pytest.approx(29.5 * 86_400)
    assert gap_seconds(_read(tmp_path, "time,host,cause\n46053,a,x\n46054,b,x", "days")[0]) == 86_400


def test_causes_are_recognised_by_their_synonyms():
    told = {
        "GPU memory error (XID 63)": "HBM3 memory", "NVRM: Xid (PCI:0000:10:1c): 79, pid=1": "PCIe device",
        "Uncorrectable ECC": "HBM3 memory", "kernel panic": "kernel", "IB link flap": "network",
        "NCCL watchdog timeout": "NCCL time-out", "drained for maintenance": "host maintenance",
    }  # fmt: skip
    assert {text: getattr(cause_of(text), "name", None) for text in told} == told
    assert cause_of("fan") is None


@pytest.mark.parametrize("scale, expected", [(0.25, 25), (1.0, 100), (2.6, 260), (100.0, 10_000)])
def test_a_record_is_scaled_to_the_size_of_the_job(tmp_path, scale, expected):
    """100 failures of 50 hosts, of which one failed ten times."""
    hosts = ["n07"] * 10 + [f"n{n % 50:02}" for n in range(90)]
    rows = "".join(f"{1000 * n},{host},fan\n" for n, host in enumerate(hosts))
    events, _ = _read(tmp_path, f"time,host,cause\n{rows}")
    shape = JobShape(replicas=8, ranks_per_replica=1024)
    faults = replayed(events, shape, seed=1, scale=scale)
    turns = 4 if scale < 3 else 1  # A part of the cluster has its mean rate once each part has had its turn.
    found = [each[0] for each in takewhile(lambda each: each[0].at < turns * 100_000, faults)]
    assert len(found) / turns == pytest.approx(expected, rel=0.05, abs=2)
    by_replica = Counter(fault.host[0] for fault in found)
    assert len(by_replica) == 8
    copies = max(1, round(scale))
    offenders = [times for _, times in Counter(fault.host for fault in found).most_common(copies)]
    assert min(offenders) >= 10


def test_equal_seeds_give_equal_faults(tmp_path):
    events, _ = _read(tmp_path, SAME["day first"])
    shape = JobShape(replicas=8, ranks_per_replica=1024)
    first, again = (list(islice(replayed(events, shape, seed=3, scale=7.5), 50)) for _ in range(2))
    assert first == again


@pytest.mark.parametrize(
    "header, row",
    [
        ("JobID|State|End|NodeList", "{n}|NODE_FAIL|{time}|gpu[0001-1536]"),
        ("JobID|State|End|FailedNode|NodeList", "{n}.0|FAILED|{time}||gpu1,gpu2"),
        ("time,host,cause", "{time},,kernel"),
        ("time,host,cause", "{time},unknown,kernel"),
    ],
)
def test_failures_without_a_named_host_all_count_and_strike_every_replica(tmp_path, header, row):
    path = tmp_path / "failures.txt"
    path.write_text("\n".join([header, *(row.format(n=n, time=1769860800 + 300 * n) for n in range(240))]))
    events, found = read_record(path)
    assert found.failures == found.hostless == 240
    first = islice(replayed(events, JobShape(replicas=12, ranks_per_replica=1024), seed=0), 100)
    assert {faults[-1].target().replica for faults in first} == set(range(12))
