"""Assembles the event log of a real job from what each of its processes wrote (driver/README.md).

The run folder holds the journals of the processes, the store's write-ahead log and the job's configuration.
It may also hold faults.jsonl, in which a user records what was done to the processes, one log entry per line,
such as ``["fault", 81234.5, {"kind": "pause", "rank": [1, 0]}]``. The times in that file are those of the
launcher's monotonic clock.
"""

import math
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from faultinject.checker import BadEntry, Entry, LogReader
from faultinject.checker.entries import typed
from faultinject.first_entry import meta_of
from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver.journal import LAUNCHER
from ftruntime.log.clock_names import recorded_clocks
from ftruntime.log.noted_config import CONFIG as CONFIG
from ftruntime.log.rank_files import ON_NODES, folder_on_nodes, rank_files
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import read_bounded
from ftruntime.system.formats import checked_json

from ._losses import Losses, earlier_store
from .gaps import find_gaps
from .heads import heads_of
from .kills import WithKills, with_causes
from .merge import Logs, Merged, merge
from .refusal import refuse_uncheckable
from .scratch import Scratch, first_time

FORMAT = 1  # of the file CONFIG, which has no number: it is the configuration and nothing else
FAULTS = "faults.jsonl"
FOLDING = "folding.json"  # in the folder of journals, if the job is folded
FOLDING_FORMAT = 1
INJECTED = "injected"  # the cause of a crash that the rank has noted itself
HANGS = ("hang", "loader_stuck")
STATE_FIELD = {"applied": 13, "installed": 5, "initial": 5}  # where the step is, and then the lineage


class Folding(msgspec.Struct, frozen=True):
    """Describes a folded job, in which a few ranks stand for many: the ``positions`` that run, how many ranks
    each of them stands for, and the positions that the launcher starts."""

    positions: tuple[int, ...]
    counts: tuple[int, ...]
    launched: tuple[int, ...]
    format: int = FOLDING_FORMAT


def write_folding(folder: Path, folding: Folding) -> None:
    """Record in the run folder which ranks run, and how many identical ranks each represents. All replicas
    write the same content, perhaps at the same time."""
    durable(folder / "journals" / FOLDING, msgspec.json.encode(folding))


def read_folding(folder: Path) -> Folding | None:
    path = folder / "journals" / FOLDING
    if not path.exists():
        return None
    return msgspec.json.decode(checked_json(read_bounded(path), FOLDING_FORMAT, path), type=Folding)


def read_config(folder: Path) -> JobConfig:
    """Read the job's configuration from the run folder.

    Raises OSError, ConfigError for a newer format, and msgspec.ValidationError or DecodeError for a file that
    is not a configuration.
    """
    path = folder / "journals" / CONFIG
    return msgspec.json.decode(checked_json(read_bounded(path), FORMAT, path), type=JobConfig)


def streamed_log(folder: Path) -> Iterator[Entry]:
    """Yield a job's merged event log in constant memory.

    The first entry lists gaps in the processes' logs under ``missing``, and warnings under ``caveats``.
    Raises OSError, CorruptLog, DamagedLog, msgspec.DecodeError and sqlite3.Error.
    """
    refuse_uncheckable(folder)
    logs = read_logs(folder)
    config = read_config(folder)
    folding = read_folding(folder)
    for entry in logs.launcher:
        if folding and entry[0] == "hangs" and entry[4] < len(folding.launched):
            entry[4] = folding.launched[entry[4]]
    missing, caveats = find_gaps(logs, folding.positions if folding else range(config.ranks_per_replica))
    has_exits = (folder / "journals" / LAUNCHER).exists()
    if not has_exits and (logs.launched or (folder / "lives").exists()):
        missing.append(f"journals/{LAUNCHER} is missing, which tells how each life ended")
    hangs = any(e[0] == "hangs" for e in logs.launcher) or any(
        e[0] == "fault" and e[2].get("kind") in HANGS for e in logs.noted
    )
    meta = meta_of(config, hangs) | {"missing": missing, "has_exits": has_exits}
    merged = merge(logs)
    return framed(merged._replace(caveats=merged.caveats + logs.caveats + caveats), meta, folding)


def framed(merged: Merged, meta: dict[str, Any], folding: Folding | None = None) -> Iterator[Entry]:
    """Yield the merged entries with the opening and closing entries that the checker needs. The opening
    entry also carries the caveats."""
    losses = Losses()
    entries = WithKills(merged.entries, losses.note)
    caveats = list(merged.caveats)
    if entries.hung:
        names = ", ".join(f"{replica}.{incarnation}" for replica, incarnation in entries.hung[:3])
        caveats.append(
            f"hangs count as faults, although the journals do not show their cause: {len(entries.hung)} of "
            f"the starts hung ({names})"
        )
    meta = meta | {"timed": merged.timed, "caveats": caveats, "store_epoch": _first_epoch(merged.entries)}
    if not merged.timed:
        meta |= {"progress_bound_s": math.inf, "convergence_bound_s": math.inf}
    if folding:
        meta |= {"positions": list(folding.positions), "counts": list(folding.counts)}
        meta["loaders"] = list(folding.launched)
    meta |= losses.fields(meta.get("positions") or range(meta["ranks_per_replica"]))
    yield ["meta", 0.0, meta]
    began_s = first_time(merged.entries) if merged.entries else 0.0
    end_s = last_fault_s = 0.0
    lives = _Lives()
    counts = dict(zip(folding.positions, folding.counts, strict=True)) if folding else {}
    for entry in entries:
        entry[1] = end_s = entry[1] - began_s
        # How long a replica takes to start again is not the runtime's to bound.
        if entry[0] in ("fault", "heal", "crash", "start"):
            last_fault_s = end_s
        if folding:
            _apply_folding(entry, folding, counts)
        lives.add(entry)
        yield entry
    yield ["last_fault", last_fault_s]
    yield ["end", end_s, lives.final_states(), "enough"]


def _apply_folding(entry: Entry, folding: Folding, counts: dict[int, int]) -> None:
    """Rewrite a log entry, in place, of a job in which a few ranks represent many. Resource counters are
    scaled to all represented ranks, and the launcher's process number becomes the rank's position."""
    if entry[0] == "resources":
        count = counts[entry[4]]
        entry[6:] = count, {name: count * value for name, value in entry[7].items()}
    elif entry[0] == "crash" and entry[5] != INJECTED:
        entry[4] = folding.launched[entry[4]]


def read_logs(folder: Path) -> Logs:
    """Read all logs of the run in ``folder``, with their times as written. Raises BadEntry for an entry that
    does not match the schema."""
    journals = folder / "journals"
    if elsewhere := folder_on_nodes(journals):
        raise ConfigError(
            f"the ranks' journals are on their nodes, in {elsewhere}: copy those of all nodes into "
            f"{journals}, and delete {ON_NODES} there"
        )
    store = folder / "store"
    scratch = Scratch()
    logs = Logs(
        heads_of(folder, scratch),
        [],
        [],
        _read_faults(folder / FAULTS),
        recorded_clocks(store, "store") if store.exists() else frozenset(),
        recorded_clocks(journals, "rank"),
        recorded_clocks(journals, "launcher"),
        scratch,
    )
    for path in rank_files(journals, "*.log"):
        entries = _validated(path, LogReader(path, alone=True))
        if path.name == LAUNCHER:
            logs.launcher = with_causes(entries)
        elif path.name.endswith(".fault.log"):
            logs.noted += entries
        else:
            logs.ranks.append(scratch.spool(entries))
    _drop_earlier_runs(logs)
    return logs


def _first_epoch(entries: Iterable[Entry]) -> int:
    return next((int(entry[3]) for entry in entries if entry[0] == "head"), 1)


def _drop_earlier_runs(logs: Logs) -> None:
    """Remove the entries of earlier runs of the job from ``logs``, as ``heads_of`` does for the store. So
    go the lives of which a store has lost all trace."""
    if _first_epoch(logs.heads) == 1 and not any(entry[0] == "rebuilt" for entry in logs.heads):
        if not (caveat := earlier_store(logs)):
            return
        logs.caveats.append(caveat)
    lives = [entry[2:4] for entry in logs.heads if entry[0] == "register"]
    logs.ranks = [entries for entries in logs.ranks if any(entry[2:4] in lives for entry in entries)]
    logs.launcher = [entry for entry in logs.launcher if entry[2:4] in lives]
    logs.noted = [entry for entry in logs.noted if entry[1] >= first_time(logs.heads)]


def _read_faults(path: Path) -> list[Entry]:
    lines = path.read_bytes().splitlines() if path.exists() else []
    return list(_validated(path, (msgspec.json.decode(line) for line in lines if line)))


def _validated(path: Path, entries: Iterable[Entry]) -> Iterator[Entry]:
    try:
        for number, entry in enumerate(entries, 1):
            typed(entry, number)
            yield entry
    except BadEntry as error:
        raise BadEntry(f"{path}: {error}") from None


class _Lives:
    """Tracks the starts and exits of replicas in a log. ``held`` maps each (replica, incarnation) to the last
    (step, lineage) of its rank 0."""

    def __init__(self) -> None:
        self._newest: dict[int, int] = {}
        self._left: set[tuple[int, int]] = set()
        self.held: dict[tuple[int, int], tuple[int, str]] = {}

    def add(self, e: Entry) -> None:
        if e[0] == "register":
            self._newest[e[2]] = e[3]
        elif e[0] in ("exit", "crash"):
            self._left.add((e[2], e[3]))
        elif e[0] in STATE_FIELD and e[4] == 0:
            self.held[e[2], e[3]] = e[STATE_FIELD[e[0]]], e[STATE_FIELD[e[0]] + 1]

    def final_states(self) -> list[Entry]:
        """Return for each replica its last life, the state of that life, and whether it is still running."""
        lives = sorted(self._newest.items())
        running = self.held.keys() - self._left  # a journal may be lost together with the launcher's
        return [[*life, *self.held.get(life, (0, "")), life in running] for life in lives]
