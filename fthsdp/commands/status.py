"""``fthsdp status``: the status of a real job, once or live, also after it has ended or died."""

import json
import sys
import time
from typing import Any

import click
from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.table import Column, Table
from rich.text import Text

from ftruntime.launch.replica_history import FINISHED, ReplicaHistory, replica_history
from ftruntime.launch.run_status import RunStatus
from ftruntime.observe import status_text as text
from ftruntime.observe.serve import LivePage
from ftruntime.observe.status import ABSENT, DOWN
from ftruntime.observe.stderr import plain
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.query import Unreachable
from ftruntime.system.command_line import Amount

STALE_S = 15.0  # beyond --every; the page then stops trusting its last frame
WELL_OVER = ("ended", "stopped")
WAITING = ("stalled", "recovering")
STATE_WORDS = {"ended": "ended normally", "stopped": "stopped on request", "empty": "empty (not started yet)"}
EXAMPLES = """\b
Examples:
  fthsdp status run                        # the folder of fthsdp launch --folder run
  FTHSDP_TOKEN=... fthsdp status host:29600 --job llama --watch
  fthsdp status etcd://10.0.0.1:2379,10.0.0.2:2379 --job llama
  fthsdp status run --json | jq .step
  fthsdp status run --serve 8080           # a live web page
"""


@click.command(epilog=EXAMPLES)
@click.argument("where", metavar="STORE|RUN")
@click.option("--job", default="job", show_default=True, help="The job's name. Only needed with STORE.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON; with --watch, one object per line.")
@click.option("--watch", is_flag=True, help="Refresh the status until Ctrl-C.")
@click.option(
    "--every",
    default=1.0,
    show_default=True,
    type=Amount(0.1, 3600),
    help="Seconds between refreshes.",
)
@click.option(
    "--serve", metavar="[HOST:]PORT", help="Serve a live web page with the job's history, and print its URL."
)
def status(where: str, job: str, as_json: bool, watch: bool, every: float, serve: str | None) -> None:
    """Show a job's step, loss, newest checkpoint, replicas, hosts, spares and latest failures.

    RUN is the folder of a job or a dry run, and also works after it has ended or died. STORE is the address
    of the job's coordination store, as in FTHSDP_STORE; put the job's token into FTHSDP_TOKEN.

    Exit status: 0 the job is alive, has ended or was stopped; 1 it has failed or is unreachable; 2 bad input.
    """
    try:
        run = RunStatus(where, job)
        if serve is not None:
            _serve(run, serve, every)
        elif watch:
            _watch(run, as_json, every)
        found = run.read()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except Unreachable as error:
        print(f"fthsdp status: {error}", file=sys.stderr)
        sys.exit(1)
    print(json.dumps(found)) if as_json else Console().print(shown(found))
    # An external store outlives its job, and only the job's folder tells a restart from a failure.
    is_deserted = run.folder is None and all(one["state"] in (DOWN, ABSENT) for one in found["replicas"])
    is_unreachable = "problem" in found and found["status"] == "stalled"
    if found["status"] == "dead" or is_unreachable or (is_deserted and found["status"] in WAITING):
        sys.exit(1)


def _watch(run: RunStatus, as_json: bool, every: float) -> None:
    """Show the status repeatedly, and keep trying while the store is unavailable."""
    if as_json:
        while True:
            print(json.dumps(_tried(run)), flush=True)
            time.sleep(every)
    with Live(console=Console(), auto_refresh=False) as live:
        while True:
            found = _tried(run)
            live.update(shown(found) if "step" in found else Text(found["problem"]), refresh=True)
            time.sleep(every)


def _serve(run: RunStatus, where: str, every: float) -> None:
    """Serve a web page with the job's live status, until Ctrl-C. Raises ConfigError."""
    with LivePage(where) as page:
        print(f"follow it on {page.url}", file=sys.stderr)
        began, began_unix = time.monotonic(), time.time()
        last: dict[str, Any] = {"states": [], "step": 0, "facts": {}}
        answered = time.time()
        history = _history(run, _tried(run))
        page.recall((at - began_unix, states) for at, states in history.changes)
        marks = [(at - began_unix, replica) for at, replica in history.failures]
        while True:
            found = _tried(run)
            now = time.monotonic() - began
            if "step" in found:
                last = frame(found)
                answered = time.time()
                if found["status"] in text.OVER and "heard" in found:  # or its past would shrink to a line
                    last["until"] = now - (answered - found["heard"])
            else:
                last = _without_news(last, found, answered)
            page.publish(now, **last, marks=marks, note=history.note, stale_seconds=every + STALE_S)
            time.sleep(every)


def _history(run: RunStatus, found: dict[str, Any]) -> ReplicaHistory:
    if run.folder is not None:
        return replica_history(run.folder, found.get("status", ""))
    failures = [
        (row["time"], row["culprit"]) for row in found.get("failures", ()) if row["kind"] == "failure"
    ]
    return ReplicaHistory([], failures, "To see the job's whole history, give fthsdp status its folder.")


def frame(found: dict[str, Any]) -> dict[str, Any]:
    """Convert a job's status to the data for one refresh of the live status web page."""
    update = found.get("update")
    facts = {
        **({} if update is None else {"loss": text.number_text(update["loss"])}),
        "step time": f"{found['step_seconds']:.2f} s",
        "newest checkpoint": text.saved_text(found),
        "time lost": text.short_duration(sum(found["lost_seconds"].values())),
        **({"goodput": f"{found['goodput']:.1%}"} if "goodput" in found else {}),
        **({"spare hosts": str(found["spares"]["count"])} if found.get("spares") else {}),
    }
    if found.get("plain"):  # its steps are not timed
        del facts["step time"], facts["time lost"]
    states = [replica["state"] for replica in found["replicas"]]
    if found["status"] == "stalled":  # the plan still names its contributors, but they do not train
        states = ["waiting" if state == "up" else state for state in states]
    failed = _failed_for_good(found)
    if failed or found["status"] in WELL_OVER:  # the other processes are gone, as they should be
        states = [state if replica in failed else FINISHED for replica, state in enumerate(states)]
    lost = [f"time lost: {text.lost_text(found)}"] if "time lost" in facts else []
    notes = text.Rows("Notes", [], [[line] for line in (*lost, *text.remarks(found))])
    tables = (text.failure_table(found), text.replica_rows(found), text.host_table(found), notes)
    return {
        "states": states,
        "title": _title(found),
        "status": found["status"],
        "step": found["step"],
        "facts": facts,
        "alerts": text.alerts(found),
        "tables": [table._asdict() for table in tables if table.rows],
    }


def _without_news(last: dict[str, Any], found: dict[str, Any], answered: float) -> dict[str, Any]:
    """Return the status page's data for a job whose store has been silent since Unix time ``answered``."""
    return last | {
        "states": ["absent"] * len(last["states"]),
        "title": f"{found['job']}: its store has not answered since {text.moment(answered)}",
        "status": "unreachable",
        "alerts": [found["problem"]],
    }


def _tried(run: RunStatus) -> dict[str, Any]:
    try:
        return run.read()
    except (Unreachable, ConfigError) as error:
        return {"job": run.job, "problem": str(error)}


def shown(found: dict[str, Any]) -> Group:
    """Render a job's status for the terminal."""
    alerts = [Text(plain(line), style="bold red") for line in text.alerts(found)]
    parts = (text.replica_rows(found), text.host_table(found), text.failure_table(found))
    tables = [_table(rows) for rows in parts if rows.rows]
    headline, *lines = _cells(*_summary(found))
    return Group(headline, *alerts, *lines, *tables)


def _failed_for_good(found: dict[str, Any]) -> list[int]:
    """Return the replicas that the launcher has given up, if the job has trained its last step."""
    has_finished = found.get("finished") and found["status"] in ("ended", "dead")
    rows = enumerate(found["replicas"] if has_finished else ())
    return [replica for replica, row in rows if row.get("given_up")]


def _title(found: dict[str, Any]) -> str:
    if failed := _failed_for_good(found):  # an export fails only at the main replica
        some = f"replica {failed[0]} has" if len(failed) == 1 else f"{len(failed)} replicas have"
        who = "then" if len(failed) == len(found["replicas"]) else some
        return f"{found['job']}: trained its last step, but {who} failed"
    return f"{found['job']}: {STATE_WORDS.get(found['status'], found['status'])}"


def _summary(found: dict[str, Any]) -> list[str]:
    up = sum(replica["state"] == "up" for replica in found["replicas"])
    first = [_title(found), f"step {found['step']}"]
    first += [] if found["status"] in WELL_OVER else [f"{up} of {len(found['replicas'])} replicas up"]
    first += [f"{found['step_seconds'] * 1000:,.0f} ms per step"] if found["step_seconds"] else []
    lines = [", ".join(first), f"newest checkpoint: {text.saved_text(found)}"]
    if is_plain := found.get("plain"):
        lines = [f"{_title(found)}, optimizer step {found['step']} (the script has no Trainer)"]
    if update := found.get("update"):
        loss, norm = map(text.number_text, (update["loss"], update["grad_norm"]))
        lines.append(f"step {update['step']} had loss {loss} and gradient norm {norm}")
    if spares := found.get("spares"):
        lines.append(f"spare hosts: {text.hosts_text(spares['hosts'], spares['count']) or 'none'}")
    if "goodput" in found:
        elapsed = text.duration(found["elapsed_seconds"])
        lines.append(f"goodput: {found['goodput']:.1%} (the share of {elapsed} spent on useful training)")
    if is_plain:
        return lines
    lines += [f"time lost: {text.lost_text(found)}", *text.remarks(found)]
    if found["reason"] and not up and found["status"] not in text.OVER:
        lines.append(f"last known state: {found['reason']}")
    return lines


def _table(rows: text.Rows) -> Table:
    columns = (Column(name, overflow="fold") for name in rows.columns)
    table = Table(*columns, title=rows.title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    for row in rows.rows:
        table.add_row(*_cells(*row))
    return table


def _cells(*values: object) -> list[Text]:
    """Return values as literal table cells, so that neither rich markup nor terminal escapes take effect."""
    return [Text(plain(str(value))) for value in values]
