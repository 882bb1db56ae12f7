"""Reads the Xid errors of NVIDIA's driver from a kernel log: syslog, ``journalctl -k`` or ``dmesg -T``."""

import re

from .log_lines import date_in, times_of
from .rows import Row

COMMAND = "journalctl -k -o short-iso, or dmesg -T"
ONE_HOST = "the log's host"  # The output of dmesg names no host.

_XID = re.compile(r"(?:NVRM: Xid|nvidia-nvswitch\d*: SXid) ?(?:\([^)]{0,80}\))?:? (\d+)")
_SYSLOG_HOST = re.compile(r" +([\w.-]+) +(?:kernel\b|-)")
_PREFIXED_HOST = re.compile(r"([\w./-]+): ?")  # as pdsh, clush and grep write it


def is_kernel_log(text: str) -> bool:
    """Tell whether the text has an Xid line."""
    return _XID.search(text) is not None


def rows_of(text: str) -> list[Row]:
    """Return a row for each line; only Xid lines have a cause. Raises ScheduleError if one has no date."""
    rows = []
    dates = {}
    for number, line in enumerate(text.split("\n"), 1):
        xid = _XID.search(line)
        if xid is None:
            rows += [Row(number, "", "", "")] if line.strip() else []
            continue
        date = dates[number] = date_in(line, xid.start(), number, COMMAND)
        host = _SYSLOG_HOST.match(date.string, date.end()) or _PREFIXED_HOST.match(line[: date.start()])
        name = "SXid" if "SXid" in xid[0] else "Xid"
        rows.append(Row(number, "", host[1] if host else ONE_HOST, f"{name} {xid[1]}"))
    times = times_of(dates, COMMAND)
    return [row._replace(time=times[row.line]) if row.cause else row for row in rows]
