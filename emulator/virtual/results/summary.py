"""The summary of a run: as JSON (summary.json, ``--json``) and as a table."""

import resource
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import timedelta
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from faultinject import AnyFault, causes_seen, kind_of
from faultinject.verdict_tables import guarantees_table, invariants_table, titled_table
from ftruntime.compiled import core_in_use
from ftruntime.observe.stalls import PHASES, cause_words

from ..config.settings import RunSettings
from .lost_time import Stalls

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

SCHEMA = 1


class Counts(Protocol):
    """The counters that an emulation has at its end, from which its summary is made."""

    now: float
    steps_committed: int
    step_reached: int
    rounds: int
    messages: int
    faults_injected: Sequence[AnyFault]
    folded: dict[str, Any] | None
    given_up: str


class Measured(msgspec.Struct, frozen=True):
    """What a run cost in real time and memory, and its trace hash. ``wall_seconds`` excludes the check."""

    wall_seconds: float
    check_seconds: float
    peak_rss_bytes: int
    trace_hash: str
    trace_sums: Mapping[int, tuple[int, int]]
    interrupted: bool = False
    error: str = ""


def summary(
    settings: RunSettings, counts: Counts, stalls: Stalls, invariants: Mapping[str, Any], measured: Measured
) -> dict[str, Any]:
    """Return the content of summary.json. Times are in seconds. These keys need an explanation:

    invariants:              for each invariant's name, how often it was "checked" and "violated"
    effective_training_time: share of the virtual time, as ``lost_time.py`` defines it
    faults_injected:         how many faults took effect; ``faults_by_kind`` and ``causes`` split them up
    causes:                  all rows of the table of causes when faults are drawn from it, else those seen
    mtbf_seconds:            the mean time between failures with which the faults were drawn
    folded:                  null unless the run folds. "positions" and "most_positions" are the final and the
                             largest number of positions run. "refolds" counts how often they were rechosen,
                             and "seats" records the choices for a replay. "window" is the number of upcoming
                             faults whose targets were run individually
    step_reached:            the step of the job's state; ``steps_committed`` also counts rolled-back steps
    complete:                whether the job reached the step that was asked for
    given_up:                why the launcher has ended it before that, or ""
    trace_sums:              replica (or "job") -> [log entries, sum of their hashes]: shows where runs differ
    """
    faults = counts.faults_injected
    return {
        "schema": SCHEMA,
        "version": release(),
        "ranks": settings.ranks,
        "replicas": settings.replicas,
        "ranks_per_replica": settings.ranks_per_replica,
        "min_replicas": settings.overrides.get("min_replicas", settings.min_replicas),
        "seed": settings.seed,
        "steps_committed": counts.steps_committed,
        "step_reached": counts.step_reached,
        "rounds": counts.rounds,
        "virtual_seconds": round(counts.now, 6),
        "wall_seconds": round(measured.wall_seconds, 3),
        "check_seconds": round(measured.check_seconds, 3),
        "peak_rss_bytes": measured.peak_rss_bytes,
        "messages": counts.messages,
        "faults_injected": len(faults),
        "faults_by_kind": dict(sorted(Counter(map(kind_of, faults)).items())),
        "causes": {cause: n for cause, n in causes_seen(faults).items() if n or settings.faults == "table"},
        "mtbf_seconds": settings.mtbf_seconds() if settings.faults == "table" else None,
        "effective_training_time": round(stalls.effective, 6),
        "step_seconds": round(stalls.expected, 6),
        "stall_seconds": {phase: round(stalls.lost[phase], 6) for phase in PHASES},
        "rolled_back_steps": stalls.rolled_back,
        "invariants": dict(invariants),
        "folded": counts.folded,
        "trace_hash": measured.trace_hash,
        "trace_sums": {track(r): [n, f"{total:016x}"] for r, (n, total) in measured.trace_sums.items()},
        "complete": counts.step_reached >= settings.steps,
        "given_up": counts.given_up,
        "interrupted": measured.interrupted,
        "error": measured.error,
    }


def track(replica: int) -> str:
    """Return the key of ``replica`` in the summary's ``trace_sums``: its number, or "job" if negative."""
    return "job" if replica < 0 else str(replica)


def peak_rss() -> int:
    """Return this process's peak resident memory in bytes."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def release() -> str:
    """Return the version of fthsdp, or "" if it runs without being installed."""
    try:
        return version("fthsdp")
    except PackageNotFoundError:
        return ""


def show(summary: Mapping[str, Any], expected: frozenset[str], console: Console) -> None:
    """Print a run's tables. ``expected`` names the invariants that the run should have exercised."""
    guarantees = summary.get("guarantees", {})
    if guarantees:
        console.print(guarantees_table(guarantees))
    console.print(_run_table(summary))
    for what, found in (("cause", summary["causes"]), ("kind", summary["faults_by_kind"])):
        if seen := {name: times for name, times in found.items() if times}:
            console.print(counts_table(f"faults by {what}", what, seen))
    console.print(invariants_table(summary["invariants"], expected, guarantees=guarantees))


def _run_table(s: Mapping[str, Any]) -> Table:
    table = titled_table(f"{s['replicas']} replicas x {s['ranks_per_replica']} ranks = {s['ranks']:,} ranks")
    table.show_header = False
    rate = s["virtual_seconds"] / s["wall_seconds"] if s["wall_seconds"] else 0.0
    table.add_row("min_replicas", f"{s['min_replicas']} (training pauses while fewer are up)")
    table.add_row("steps committed", f"{s['steps_committed']:,}")
    table.add_row("virtual time", f"{clock(s['virtual_seconds'])} ({s['step_seconds']:.1f} s a step)")
    wall = f"{s['wall_seconds']:.1f} s ({rate:,.0f} x real time), and {s['check_seconds']:.1f} s to check"
    table.add_row("wall time", wall)
    table.add_row("emulator", f"{core_in_use()} core, {s['peak_rss_bytes'] / 2**20:,.0f} MiB of memory")
    table.add_row("protocol messages", f"{s['messages']:,}")
    if s.get("corruptions_seen"):
        seen = f"{s['corruptions_seen']} injected and seen by the checker, which is no violation"
        table.add_row("silent corruptions", seen)
    drawn = f" (MTBF {clock(s['mtbf_seconds'])})" if s["mtbf_seconds"] else ""
    table.add_row("faults injected", f"{s['faults_injected']:,}{drawn}")
    table.add_row("goodput", f"{s['effective_training_time']:.1%}")
    lost = s["stall_seconds"]
    if phases := [f"{cause_words(phase)} {lost[phase]:,.1f} s" for phase in lost if round(lost[phase], 1)]:
        table.add_row("stalled", f"{sum(lost.values()):,.1f} s: {', '.join(phases)}")
    if s.get("folded"):
        simulated = s["folded"]["most_positions"] * s["replicas"]
        table.add_row("ranks simulated", f"up to {simulated:,}, which stand for all {s['ranks']:,}")
    if s["rolled_back_steps"]:
        table.add_row("steps rolled back", f"{s['rolled_back_steps']:,}")
    table.add_row("trace hash", s["trace_hash"])
    return table


def counts_table(title: str, what: str, found: Mapping[str, int], times: str = "times") -> Table:
    table = titled_table(title)
    table.add_column(what)
    table.add_column(times, justify="right")
    for name, number in found.items():
        table.add_row(name, f"{number:,}")
    return table


def clock(seconds: float) -> str:
    """Virtual time as days and h:mm:ss."""
    return str(timedelta(seconds=int(seconds)))
