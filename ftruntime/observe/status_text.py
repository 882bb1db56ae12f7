"""Puts a job's status into words and table rows, which the terminal and the live page both show. The argument
``found`` is the result of ``status.status``."""

import time
from typing import Any, Final, NamedTuple

from ._global_batch import GlobalBatch
from .stalls import cause_words
from .start_phases import PHASES, describe_return

Found = dict[str, Any]  # the result of ``status.status``
MOST_ROWS: Final = 64  # a larger job shows only the replicas that are not training undisturbed
NAMED_HOSTS: Final = 3
NAMED_RETURNS: Final = 3
OVER: Final = ("ended", "stopped", "dead")


class Rows(NamedTuple):
    """A table of text."""

    title: str
    columns: list[str]
    rows: list[list[str]]


def duration(seconds: float) -> str:
    for unit, size in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def short_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 10 else duration(seconds)


def lost_text(found: Found) -> str:
    """Name the causes of lost time, the greatest first."""
    causes = sorted(found["lost_seconds"].items(), key=lambda cause: -cause[1])
    named = [
        f"{cause_words(cause)} {short_duration(seconds)}" for cause, seconds in causes if seconds >= 0.05
    ]
    return ", ".join(named) or "none"


def moment(unix_s: float) -> str:
    """Return the local time of day, preceded by the date unless that is today."""
    then = time.localtime(unix_s)
    return time.strftime("%H:%M:%S" if then[:3] == time.localtime()[:3] else "%Y-%m-%d %H:%M:%S", then)


def saved_text(found: Found) -> str:
    """Say which step is the newest saved one, and how old its checkpoint is."""
    saved = found.get("saved")
    if saved is None:
        return "the script saves its own" if found.get("plain") else "none"
    age = "" if saved["age_seconds"] is None else f", {duration(saved['age_seconds'])} ago"
    return f"step {saved['step']}{age}"


def number_text(value: float | None) -> str:
    return "not a number" if value is None else f"{value:.5g}"


def hosts_text(hosts: list[str], count: int) -> str:
    more = f" and {count - NAMED_HOSTS} more" if count > NAMED_HOSTS else ""
    return ", ".join(hosts[:NAMED_HOSTS]) + more


def alerts(found: Found) -> list[str]:
    """Return a line for each thing that is wrong now, the most basic first."""
    lines = [found.get("disk", "")]
    if found.get("status") == "dead" and found.get("ending"):
        lines += found["ending"].splitlines()
    elif "heard" in found:
        since = f"{moment(found['heard'])}, {duration(time.time() - found['heard'])} ago"
        if found["status"] == "dead":
            lines.append(f"the job's store and launcher are gone; the last sign of life was at {since}")
        elif found["status"] not in OVER:
            lines.append(f"{found['problem']} This is what it had written by {since}")
    elif "problem" in found:
        lines.append(found["problem"])
    saved = found.get("saved")
    is_unsaved = not found.get("plain") and found.get("step", 0) > (0 if saved is None else saved["step"])
    if found.get("status") in OVER and is_unsaved:
        lines.append(f"step {found['step']} is not saved; the newest saved step: {saved_text(found)}")
    if found.get("unsaved"):
        lines.append(f"the last attempt to save has failed: {found['unsaved']}")
    lines.append(found.get("mixed_versions", ""))
    lines += [f"a replica cannot read checkpoint {name}" for name in found.get("unreadable", [])]
    lines += [line for wait in found.get("waits", []) for line in wait.splitlines()]
    return [line for line in lines if line]


def remarks(found: Found) -> list[str]:
    """Return a line for each of the slowest restarts of replicas, for the global batch, for the all-reduce's
    cost, for the latest rollback, and for each order of an operator that is in force."""
    starts = {row["replica"]: row.get("start_seconds", {}) for row in found.get("replicas", [])}
    back_again = [replica for replica, seconds in starts.items() if seconds.keys() == set(PHASES)]
    back_again.sort(key=lambda replica: -sum(starts[replica].values()))
    lines = [describe_return(replica, starts[replica]) for replica in back_again[:NAMED_RETURNS]]
    if batch := found.get("global_batch"):
        lines.append(str(GlobalBatch(**batch)))
    if (share := found.get("all_reduce_share")) is not None:
        lines.append(f"waiting for the all-reduce takes {share:.1%} of a step")
    if counts := found.get("failure_counts"):
        lines.append(f"failures so far, by cause: {', '.join(f'{code} ({n})' for code, n in counts.items())}")
    if back := found.get("rollback"):
        lines.append(
            f"rolled back from step {back['from_step']} to step {back['to_step']} ({back['source']})"
        )
    if found.get("stops_after") is not None:
        lines.append(f"told to stop after step {found['stops_after']}")
    if found.get("samples_to_skip"):
        lines.append(f"told to skip samples; {found['samples_to_skip']} are still to be skipped")
    return lines


def replica_rows(found: Found) -> Rows:
    """Return one row for each replica, or in a large job for those that need attention."""
    replicas = found["replicas"]
    title = "Replicas"
    if len(replicas) > MOST_ROWS:
        troubled = [replica for replica in replicas if replica["state"] != "up" or replica["cause"]]
        title = f"{len(troubled)} of {len(replicas)} replicas need attention (--json has all)"
        replicas = troubled[:MOST_ROWS]
    columns = ["replica", "restarts", "state", "step", "hosts", "doing", "cause"]
    return Rows(title, columns, [_replica_row(replica, found["status"]) for replica in replicas])


def failure_table(found: Found) -> Rows:
    """Return one row for each of the latest failures."""
    rows = [
        [
            moment(failure["time"]),
            "" if failure["culprit"] < 0 else str(failure["culprit"]),
            _failure_text(failure),
            hosts_text(failure["seen_by"], len(failure["seen_by"])),
        ]
        for failure in found["failures"][:MOST_ROWS]
    ]
    return Rows("Latest failures", ["when", "replica", "cause", "seen by"], rows)


def _failure_text(failure: Found) -> str:
    """Put the fields of a launcher's record before the line that describes a failure."""
    if "code" not in failure:
        return str(failure["cause"])
    facts = [f"{failure['code']} at step {failure['step']}"]
    for what in ("rank", "host"):
        if named := list(map(str, failure[f"{what}s"])):
            facts.append(f"{what} {hosts_text(named, len(named))}")
    if limit := failure["limit"]:
        facts.append(
            f"limit {limit['seconds']:.0f} s" + (f" ({limit['setting']})" if limit["setting"] else "")
        )
    return f"{', '.join(facts)}: {failure['cause']}"


def host_table(found: Found) -> Rows:
    """Return one row for each host that is excluded or has failed, the excluded ones first."""
    hosts = [host for host in found.get("hosts", []) if host["failures"] or host["excluded_by"]]
    hosts.sort(key=lambda host: not host["excluded_by"])
    title = "Hosts" if len(hosts) <= MOST_ROWS else f"{MOST_ROWS} of {len(hosts)} hosts (--json has all)"
    rows = []
    for host in hosts[:MOST_ROWS]:
        state = "suspect" if host["suspect"] else "in use"
        if host["excluded_by"]:
            state = f"excluded ({host['excluded_by']})"
        last = moment(host["failed_at"]) if host["failures"] else ""
        rows.append([host["host"], state, str(host["failures"]), last, host["reason"] or host["cause"]])
    return Rows(title, ["host", "state", "failures", "last", "cause"], rows)


def _replica_row(replica: Found, job_status: str) -> list[str]:
    state = "not restarted" if replica.get("given_up") else replica["state"]
    if state == "down" and job_status in ("ended", "stopped"):
        state = job_status
    doing = replica["phase"]
    if state == "catching up" and replica["ranges"]:
        donors = ", ".join(map(str, replica["donors"]))
        doing = f"state transfer from replica {donors}: {replica['staged'] / replica['ranges']:.0%}"
    elif state == "catching up":
        doing = f"{replica['behind']} steps behind"
    # A replica that trains writes no record, so the step of one that has died since is not known.
    step = "" if replica["state"] in ("down", "absent") else str(replica["step"])
    hosts = hosts_text(replica.get("hosts", []), replica.get("host_count", 0))
    cause = "" if state in OVER else replica["cause"]
    joined = replica["incarnation"] - 1 if replica["incarnation"] else ""
    restart = str(replica.get("restart", joined))
    return [str(replica["replica"]), restart, state, step, hosts, doing, cause]
