"""Assembles the event log of a real job from what each of its processes wrote (docs/driver.md).

The run folder holds the journals of the processes, the store's write-ahead log and the job's configuration.
It may also hold faults.jsonl, in which a user records what was done to the processes, one log entry a line,
such as ``["fault", 81234.5, {"kind": "pause", "rank": [1, 0]}]``. The times in that file are those of the
launcher's monotonic clock.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import msgspec

from conformance.checker import BadEntry, Entry, LogReader
from conformance.checker.entries import typed
from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver.journal import INCOMPLETE, LAUNCHER
from ftruntime.formats import refusal_of_json
from ftruntime.log.clock_names import recorded_clocks
from ftruntime.log.noted_config import CONFIG as CONFIG
from ftruntime.log.rank_files import rank_files
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.plan import beginning

from .heads import heads_of
from .kills import with_kills
from .merge import Logs, Merged, merge

FORMAT = 1  # of the file CONFIG, which has no number: it is the configuration and nothing else
FAULTS = "faults.jsonl"
FOLDING = "folding.json"  # in the folder of journals, if the job is folded
FOLDING_FORMAT = 1
INJECTED = "injected"  # the cause of a crash that the rank has noted itself
SLACK_S = 60.0  # a real machine is busy, and processes take their time to start


class Folding(msgspec.Struct, frozen=True):
    """Describes a folded job: the ``positions`` that run, how many ranks each of them stands for, and the
    positions that the launcher starts."""

    positions: tuple[int, ...]
    counts: tuple[int, ...]
    launched: tuple[int, ...]
    format: int = FOLDING_FORMAT


def write_folding(folder: Path, folding: Folding) -> None:
    """Store ``folding`` in the run folder. All replicas write the same content, perhaps at the same time."""
    durable(folder / "journals" / FOLDING, msgspec.json.encode(folding))


def read_folding(folder: Path) -> Folding | None:
    path = folder / "journals" / FOLDING
    return msgspec.json.decode(_read_json(path, FOLDING_FORMAT), type=Folding) if path.exists() else None


def read_config(folder: Path) -> JobConfig:
    """Read the job's configuration from the run folder.

    Raises OSError, ConfigError for a newer format, and msgspec.ValidationError or DecodeError for a file that
    is not a configuration.
    """
    return msgspec.json.decode(_read_json(folder / "journals" / CONFIG, FORMAT), type=JobConfig)


def _read_json(path: Path, known_format: int) -> bytes:
    content = path.read_bytes()
    if why := refusal_of_json(content, known_format):
        raise ConfigError(f"{path}: {why}")
    return content


def whole_log(folder: Path) -> list[Entry]:
    """Return the complete event log of a job that has finished or was stopped.

    Raises OSError, CorruptLog, DamagedLog and msgspec.DecodeError.
    """
    if (folder / "journals" / INCOMPLETE).exists():
        raise ConfigError(
            "its journals were shortened, or their disk was full: launch a long job with --history"
        )
    return framed(merge(read_logs(folder)), meta_of(read_config(folder)), read_folding(folder))


def framed(merged: Merged, meta: dict[str, Any], folding: Folding | None = None) -> list[Entry]:
    """Return the merged entries with the opening and closing entries that the checker needs. The opening
    entry also carries the caveats."""
    entries = with_kills(merged.entries)
    began, end = (entries[0][1], entries[-1][1]) if entries else (0.0, 0.0)
    for entry in entries:
        entry[1] -= began
    # How long a replica takes to start again is not the runtime's to bound.
    last = max((e[1] for e in entries if e[0] in ("fault", "heal", "crash", "start")), default=0.0)
    states = final_states(entries)
    meta = meta | {"timed": merged.timed, "caveats": merged.caveats, "store_epoch": _first_epoch(entries)}
    if not merged.timed:
        meta |= {"progress_bound_s": math.inf, "convergence_bound_s": math.inf}
    if folding:
        meta |= {"positions": list(folding.positions), "counts": list(folding.counts)}
        _apply_folding(entries, folding)
    return [["meta", 0.0, meta], *entries, ["last_fault", last], ["end", end - began, states, "enough"]]


def _apply_folding(entries: list[Entry], folding: Folding) -> None:
    """Convert entries of a folded job to the whole job, in place: a rank reports only its own resources, and
    the launcher numbers its processes from 0."""
    counts = dict(zip(folding.positions, folding.counts, strict=True))
    for entry in entries:
        if entry[0] == "resources":
            count = counts[entry[4]]
            entry[6:] = count, {name: count * value for name, value in entry[7].items()}
        elif entry[0] == "crash" and entry[5] != INJECTED:
            entry[4] = folding.launched[entry[4]]


def entries_of(folder: Path) -> list[Entry]:
    """Return the entries of all processes of the run in ``folder``, ordered by time."""
    return merge(read_logs(folder)).entries


def read_logs(folder: Path) -> Logs:
    """Read all logs of the run in ``folder``, with their times as written. Raises BadEntry for an entry that
    does not match the schema."""
    journals = folder / "journals"
    store = folder / "store"
    logs = Logs(
        heads_of(folder),
        [],
        [],
        _read_faults(folder / FAULTS),
        recorded_clocks(store, "store") if store.exists() else frozenset(),
        recorded_clocks(journals, "rank"),
        recorded_clocks(journals, "launcher"),
    )
    for path in rank_files(journals, "*.log"):
        entries = _validated(path, list(LogReader(path, alone=True)))
        if path.name == LAUNCHER:
            logs.launcher = entries
        elif path.name.endswith(".fault.log"):
            logs.noted += entries
        else:
            logs.ranks.append(entries)
    _drop_earlier_runs(logs)
    return logs


def _first_epoch(entries: list[Entry]) -> int:
    return next((int(entry[3]) for entry in entries if entry[0] == "head"), 1)


def _drop_earlier_runs(logs: Logs) -> None:
    """Keep only what the lives of the latest run have written, as ``heads_of`` does for the store."""
    if _first_epoch(logs.heads) == 1:
        return
    lives = [entry[2:4] for entry in logs.heads if entry[0] == "register"]
    logs.ranks = [entries for entries in logs.ranks if any(entry[2:4] in lives for entry in entries)]
    logs.launcher = [entry for entry in logs.launcher if entry[2:4] in lives]
    logs.noted = [entry for entry in logs.noted if entry[1] >= logs.heads[0][1]]


def _read_faults(path: Path) -> list[Entry]:
    lines = path.read_bytes().splitlines() if path.exists() else []
    return _validated(path, [msgspec.json.decode(line) for line in lines if line])


def _validated(path: Path, entries: list[Entry]) -> list[Entry]:
    try:
        for number, entry in enumerate(entries, 1):
            typed(entry, number)
    except BadEntry as error:
        raise BadEntry(f"{path}: {error}") from None
    return entries


def final_states(entries: list[Entry]) -> list[Entry]:
    """Return for each replica its last life, the state of that life, and whether it was still running when
    the log ends."""
    lives = {e[2]: e[3] for e in entries if e[0] == "register"}
    left = {(e[2], e[3]) for e in entries if e[0] in ("exit", "crash")}
    held = _leader_states(entries)
    return [[*life, *held.get(life, (0, "")), life not in left] for life in sorted(lives.items())]


def state_of(entries: list[Entry], replica: int, life: int) -> tuple[int, str]:
    """Return the last (step, lineage) that rank 0 of this life held."""
    return _leader_states(entries).get((replica, life), (0, ""))


def _leader_states(entries: list[Entry]) -> dict[tuple[int, int], tuple[int, str]]:
    at = {"applied": 13, "installed": 5, "initial": 5}
    return {(e[2], e[3]): (e[at[e[0]]], e[at[e[0]] + 1]) for e in entries if e[0] in at and e[4] == 0}


def meta_of(config: JobConfig) -> dict[str, Any]:
    """Return the content of the log's first entry. The time bounds in it follow from the job's timeouts."""
    c = config
    t = config.timeouts
    stall = 2 * t.close + t.lease + t.rollback_grace
    return {
        "schema": 1,
        "job": c.job,
        "replicas": c.replicas,
        "ranks_per_replica": c.ranks_per_replica,
        "buckets": len(c.ftar.buckets),
        "min_replicas": c.min_replicas,
        "streams": c.stream_count,
        "samples_per_step": c.samples_per_step,
        "max_stream_lag": c.max_stream_lag,
        "seed": 0,
        "fidelity": "tensor",
        "catch_up": c.catch_up.mode,
        "origin_step": c.origin.step,
        "origin_ledger": list(c.origin.ledger) or None,
        "lineage_root": beginning(c).lineage,
        "divisor": c.divisor,
        "lr_scaling": c.lr_scaling,
        "consensus_faults": False,
        "store_epoch": 1,
        "on_unreadable": c.on_unreadable,
        **({"batch": c.batch} if c.batch == "constant" else {}),
        "convergence_bound_s": SLACK_S + stall,
        "progress_bound_s": SLACK_S + stall,
        "stall_bound_s": stall,
    }
