"""Reads the Xid errors of NVIDIA's driver from a kernel log: syslog, ``journalctl -k`` or ``dmesg -T``."""

import re

from .log_lines import date_in, with_times
from .rows import Row

COMMAND = "journalctl -k -o short-iso, or dmesg -T"
ONE_HOST = "the log's host"  # The output of dmesg names no host.

XID = re.compile(r"(?:NVRM: Xid|nvidia-nvswitch\d*: SXid) ?(?:\([^)]{0,80}\))?:? (\d+)")
_SYSLOG_HOST = re.compile(r" +([\w.-]+) +(?:kernel\b|-)")
_PREFIXED_HOST = re.compile(r"([\w./-]+): ?")  # as pdsh, clush and grep write it


def rows_of(text: str) -> list[Row]:
    """Return a row for each line; only Xid lines have a cause. Raises ScheduleError if one has no date."""
    rows = []
    dates = {}
    for number, line in enumerate(text.split("\n"), 1):
        xid = XID.search(line)
        if xid is None:
            rows += [Row(number, "", "", "")] if line.strip() else []
            continue
        date = dates[number] = date_in(line, xid.start(), number, COMMAND)
        host = _SYSLOG_HOST.match(date.string, date.end()) or _PREFIXED_HOST.match(line[: date.start()])
        name = "SXid" if "SXid" in xid[0] else "Xid"
        rows.append(Row(number, "", host[1] if host else ONE_HOST, f"{name} {xid[1]}"))
    return with_times(rows, dates, COMMAND)
