"""Reads failed jobs from the output of Slurm's ``sacct``, as a table in any of its forms or as JSON."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from faultinject.errors import ScheduleError

from .rows import Row

COMMAND = "sacct -a -D -X -P -S 2026-01-01 -o JobID,State,End,FailedNode,NodeList"
# The final states that interrupt training, and the causes that they are read as. Slurm does not say why a
# node or a job failed, so those states stay unknown causes.
STATES = {
    "NODE_FAIL": "NODE_FAIL",
    "BOOT_FAIL": "BOOT_FAIL",
    "FAILED": "FAILED",
    "OUT_OF_MEMORY": "OUT_OF_MEMORY",
    "OUT_OF_ME+": "OUT_OF_MEMORY",  # as a column of ten characters shows it
}
TABLE = (
    frozenset(("state",)),
    frozenset(("nodelist", "node list", "failednode", "end", "jobid", "exitcode")),
)
_ONE_HOST = re.compile(r"([^\[,+]+)(?:\[(\d+)\])?")  # "+" ends a list that was cut off
_NO_NODE = frozenset(("", "none", "none assigned", "unknown"))


class _Times(msgspec.Struct):
    end: int | str | dict[str, Any] | None = None


class _State(msgspec.Struct):
    current: str | list[str] = ""


class _Job(msgspec.Struct):
    """The fields of ``sacct --json`` that are read. Their types differ between versions of Slurm."""

    state: _State | str | list[str]
    time: _Times
    failed_node: str | None = None
    nodes: str | None = None


def from_table(names: Sequence[str], rows: Iterator[tuple[int, Sequence[str]]]) -> Iterator[Row]:
    """Read the table that sacct printed. Raises ScheduleError."""
    keys = [re.sub(r"\W|_", "", name).lower() for name in names]
    for name in ("State", "End", "FailedNode" if "failednode" in keys else "NodeList"):
        if name.lower() not in keys:
            raise ScheduleError(f"sacct was not asked for {name}; run {COMMAND}")
    jobs: set[str] = set()
    for line, cells in rows:
        cell = defaultdict(str, zip(keys, map(str.strip, cells), strict=False))
        job, _, step = cell["jobid"].partition(".")
        is_step = job in jobs if step == "0" else bool(step)  # a spreadsheet may write job 7 as 7.0
        if not step:
            jobs.add(job)
        cause = "" if is_step else STATES.get(cell["state"].partition(" ")[0], "")
        yield Row(line, cell["end"], _failed_host(cell["failednode"], cell["nodelist"]), cause)


def from_json(jobs: list[Any]) -> Iterator[Row]:
    """Read the jobs that ``sacct --json`` printed. Raises ScheduleError."""
    try:
        checked = msgspec.convert(jobs, list[_Job])
    except msgspec.ValidationError as error:
        raise ScheduleError(f"its jobs are not those of sacct ({error}); run {COMMAND}") from None
    for number, job in enumerate(checked, 1):
        current = job.state.current if isinstance(job.state, _State) else job.state
        names = current if isinstance(current, list) else [current]
        cause = next((STATES[name] for name in names if name in STATES), "")
        end = job.time.end.get("number") if isinstance(job.time.end, dict) else job.time.end
        yield Row(number, str(end or ""), _failed_host(job.failed_node or "", job.nodes or ""), cause)


def _failed_host(failed_node: str, node_list: str) -> str:
    """Return the host that failed, or "" if sacct names no single host."""
    hosts = node_list if failed_node.lower() in _NO_NODE else failed_node
    match = None if hosts.lower() in _NO_NODE else _ONE_HOST.fullmatch(hosts)
    return "".join(match.groups("")) if match else ""
