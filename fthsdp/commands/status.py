"""``fthsdp status``: the status of a real job, once or live."""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import click
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ftruntime.observe.serve import LivePage
from ftruntime.observe.stderr import plain
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.query import Connect, Unreachable, connect, look

EXAMPLES = """\b
Examples:
  fthsdp status run                        # the folder of fthsdp launch --folder run
  FTHSDP_TOKEN=... fthsdp status host:29600 --job llama --watch
  fthsdp status etcd://10.0.0.1:2379,10.0.0.2:2379 --job llama
  fthsdp status run --json | jq .step
  fthsdp status run --serve 8080           # a page that follows it
"""


@click.command(epilog=EXAMPLES)
@click.argument("where", metavar="STORE|RUN")
@click.option("--job", default="job", show_default=True, help="Name of the job; a run's folder knows it.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object, or one a line with --watch.")
@click.option("--watch", is_flag=True, help="Go on showing it, until Ctrl-C.")
@click.option("--every", default=1.0, show_default=True, type=click.FloatRange(0.1, 3600), help="Seconds.")
@click.option(
    "--serve", metavar="[HOST:]PORT", help="Go on showing it on a page; other machines need its token."
)
def status(where: str, job: str, as_json: bool, watch: bool, every: float, serve: str | None) -> None:
    """Show a job's status: replicas, step, lineage, catch-up progress, recent failures.

    STORE names the job's store as FTHSDP_STORE does, with the job's token in FTHSDP_TOKEN; RUN is the folder
    of a run.
    """
    try:
        at = connect(where, job)
        if serve is not None:
            _serve(at, serve, every)
        elif watch:
            _watch(at, as_json, every)
        else:
            found = look(at)
            print(json.dumps(found)) if as_json else Console().print(shown(found))
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except Unreachable as error:
        print(f"fthsdp status: {error}", file=sys.stderr)
        sys.exit(1)


def _watch(at: Connect, as_json: bool, every: float) -> None:
    """Show the status repeatedly, and keep trying while the store is unavailable."""
    if as_json:
        while True:
            print(json.dumps(_tried(at)), flush=True)
            time.sleep(every)
    with Live(console=Console(), auto_refresh=False) as live:
        while True:
            found = _tried(at)
            live.update(shown(found) if "step" in found else Text(found["problem"]), refresh=True)
            time.sleep(every)


def _serve(at: Connect, where: str, every: float) -> None:
    """Follow the job on a page, until Ctrl-C. Raises ConfigError."""
    with LivePage(where) as page:
        print(f"follow it on {page.url}", file=sys.stderr)
        began = time.monotonic()
        while True:
            found = _tried(at)
            if "step" in found:
                page.publish(time.monotonic() - began, **frame(found))
            time.sleep(every)


def frame(found: dict[str, Any]) -> dict[str, Any]:
    """Convert a job's status to a frame of the live page."""
    failures = found["failures"]
    return {
        "states": [replica["state"] for replica in found["replicas"]],
        "title": f"job {found['job']}: {found['status']}",
        "step": found["step"],
        "facts": {
            "a step": f"{found['step_seconds']:.2f} s",
            "lost so far": f"{sum(found['lost_seconds'].values()):,.1f} s",
            "round": f"{found['round']:,}",
            "last failure": f"replica {failures[0]['culprit']}: {failures[0]['cause']}"
            if failures
            else "none",
        },
    }


def _tried(at: Connect) -> dict[str, Any]:
    try:
        return look(at)
    except Unreachable as error:
        return {"job": at.job, "problem": str(error)}


def shown(found: dict[str, Any]) -> Group:
    """Render a job's status for the terminal."""
    up = sum(replica["state"] == "up" for replica in found["replicas"])
    lost = ", ".join(f"{phase} {seconds:.1f}" for phase, seconds in found["lost_seconds"].items() if seconds)
    lines = [
        f"job {found['job']}: {found['status']}, step {found['step']}, round {found['round']}, "
        f"{up} of {len(found['replicas'])} replicas up, {found['step_seconds'] * 1000:.0f} ms a step",
        f"lineage {found['lineage']}",
        f"lost seconds: {lost or 'none'}",
    ]
    if found["reason"]:
        lines.append(f"plan: {found['reason']}")
    lines += found.get("waits", [])
    table = Table("replica", "life", "state", "phase", "step", "behind", "how far", "cause")
    for replica in found["replicas"]:
        table.add_row(
            *_cells(
                replica["replica"], replica["incarnation"], replica["state"], replica["phase"],
                replica["step"], replica["behind"], _how_far(replica), replica["cause"],
            )
        )  # fmt: skip
    failures = Table("when", "culprit", "cause", "seen by", title="last failures")
    for failure in found["failures"]:
        when = time.strftime("%H:%M:%S", time.localtime(failure["time"]))
        failures.add_row(*_cells(when, failure["culprit"], failure["cause"], ", ".join(failure["seen_by"])))
    return Group(*_cells(*lines), table, *([failures] if found["failures"] else []))


def _cells(*values: object) -> list[Text]:
    """Literal text: rich would parse "[batch, seq]" as markup, and a terminal would interpret escapes."""
    return [Text(plain(str(value))) for value in values]


def _how_far(replica: dict[str, Any]) -> str:
    if replica["state"] != "catching up":
        return ""
    if replica["ranges"]:
        donors = ", ".join(map(str, replica["donors"]))
        return f"{replica['staged']} of {replica['ranges']} ranges from {donors}"
    return f"{replica['behind']} steps behind"
