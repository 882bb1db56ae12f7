"""Compares the load of a dry run with the bounds of the design.

The design says how each count grows. Only leaders use the store in a step. A rank talks to its parent, its
children and its peers in the other replicas. A start publishes each endpoint once, and a save takes a few
files for each rank. The constants leave a sound job room, but none for a further factor of the ranks.
"""

from collections.abc import Iterator, Sequence
from typing import Final, get_args

import msgspec

from faultinject import kind_of
from ftruntime.log.noted_config import noted_config
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.tree import depth

from ._load import EXACT, Period, Phase, fault_times, files_of_a_save, periods_of, take_windows
from .settings import DryRunSettings

ENDPOINT_BYTES: Final = 128
MAX_DESCRIPTION_BYTES: Final = 32 << 10  # of the settings in a record; they grow with the script
RETRIES: Final = 4  # outside a step, a round may also fetch, seal, prove and start over
MEASURES: Final = {
    "store_connections": "connections to the store",
    "store_requests": "requests to the store",
    "follower_requests": "requests to the store from ranks other than leaders",
    "store_bytes": "bytes to and from the store",
    "rank_messages": "messages at the busiest rank",
    "rank_descriptors": "file descriptors at the busiest rank",
    "messages": "messages at all ranks",
    "message_bytes": "bytes of messages at all placeholder ranks",
    "descriptors": "file descriptors at all ranks",
    "new_connections": "new connections at all ranks",
    "follower_files": "files opened by ranks other than leaders",
    "checkpoint_reads": "reads in checkpoints by placeholder ranks",
    "leader_files": "files written by leaders",
    "polls": "polls of the store a second",
    "heartbeats": "heartbeats a second at the busiest rank",
    "heartbeat_bytes": "bytes in a heartbeat",
    "files": "files",
}
WHEN: Final = {"start": "the start", "step": "a step", "recovery": "a recovery", "save": "a save"}


class Figure(msgspec.Struct, frozen=True):
    count: int
    bound: int

    @property
    def is_excessive(self) -> bool:
        return self.count > self.bound


class Load(msgspec.Struct, frozen=True):
    """The figures of a job, by the keys of ``WHEN`` and ``MEASURES``. What has not happened is missing."""

    figures: dict[str, dict[str, Figure]]

    def headline(self) -> str:
        parts = []
        if step := self.figures.get("step"):
            requests, messages = step["store_requests"].count, step["rank_messages"].count
            parts.append(f"{requests:,} store requests a step, {messages:,} messages at the busiest rank")
        if save := self.figures.get("save"):
            parts.append(f"{save['files'].count:,} files a save")
        if missing := [when for when in WHEN if when not in self.figures]:
            parts.append(f"no {' or '.join(missing).replace('step', 'undisturbed step')} was measured")
        verdict = "OVER the bounds" if any(self.problems()) else "within the bounds"
        return (
            f"load: fthsdp's own traffic and files are {verdict} of its design ({', '.join(parts)}); "
            "not counted: the script, the launcher, and most reads of files"
        )

    def problems(self) -> Iterator[str]:
        """Yield a line on the figure that exceeds its bound most, if any does."""
        every = ((when, *item) for when, named in self.figures.items() for item in named.items())
        over = [each for each in every if each[2].is_excessive]
        if over:
            when, name, figure = max(over, key=lambda each: each[2].count / max(1, each[2].bound))
            more = f" ({len(over) - 1} more counts are over their bounds)" if len(over) > 1 else ""
            yield (
                f"the job does not scale: {WHEN[when]} takes {figure.count:,} {MEASURES[name]}, where the "
                f"design allows {figure.bound:,}{more}"
            )

    def lines(self) -> Iterator[str]:
        """Yield the report's lines, one for each measure."""
        for name, words in MEASURES.items():
            cells = [
                f"{figure.count:,} in {WHEN[when]} "
                f"({'OVER' if figure.is_excessive else 'bound'} {figure.bound:,})"
                for when, named in self.figures.items()
                if (figure := named.get(name))
            ]
            if cells:
                yield f"load, {words}: {', '.join(cells)}"
        yield (
            "load not counted: the launcher and the nodes, the model's bytes and collectives, the script's "
            "own files and connections, and a killed rank's last step; a placeholder rank saves one file, "
            "and a real one a few; timing decides the polls, the heartbeats, and how many leaders try to "
            "commit"
        )


def figures_of(period: Period, config: JobConfig) -> dict[str, Figure]:
    """Return each count of ``period`` with its bound."""
    replicas, width = config.replicas, config.ranks_per_replica
    ranks, family = replicas * width, min(config.fan_out + 1, width)
    rounds = period.rounds * (1 if period.phase == "step" else RETRIES)
    started = period.starts * width
    # After a fault the leaders may connect anew, and then learn and relay all endpoints again.
    endpoints = started + ranks * max(period.faults, period.phase == "recovery")
    relayed = endpoints * replicas * 2 * (depth(width, config.fan_out) + 1)
    plan_bytes = 256 + 64 * replicas + 24 * config.stream_count
    head_bytes = 4096 + 256 * (replicas + config.checkpoints_kept) + 4 * plan_bytes
    record_bytes = 256 + min(period.highest["description_bytes"], MAX_DESCRIPTION_BYTES)
    # Each leader hears a few heads in a round, and a few records of each replica.
    heard_bytes = 6 * head_bytes + 3 * (replicas + 1) * record_bytes
    bounds = {
        "store_connections": 2 * replicas * rounds + 2 * started,
        "store_requests": 16 * replicas * rounds + 4 * endpoints,
        "follower_requests": 4 * started,
        "store_bytes": replicas * heard_bytes * rounds + (replicas + 4) * ENDPOINT_BYTES * endpoints,
        "rank_messages": (12 * family + 32 * replicas) * rounds + 3 * endpoints,
        "rank_descriptors": 4 * family + 8 * replicas + 8,
        "messages": ranks * (16 + 16 * replicas) * rounds + relayed,
        "message_bytes": ranks * (2 * plan_bytes + 512 * replicas) * rounds + ENDPOINT_BYTES * relayed,
        "descriptors": ranks * (8 + 4 * replicas) + 16 * replicas,
        "new_connections": 8 * replicas * rounds + (8 + 8 * replicas) * endpoints,
        "follower_files": 8 * endpoints,
        "checkpoint_reads": 3 * ranks * rounds,  # a save opens its folder, to flush it
        "leader_files": 32 * replicas * rounds,
    }
    totals, highest = period.totals, period.highest
    counts = {name: totals[name] for name in bounds} | {
        "store_connections": max(totals["store_connections"], totals["kept_connections"]),
        "rank_messages": highest["messages"],
        "rank_descriptors": highest["descriptors"],
    }
    figures = {name: Figure(counts[name], bound) for name, bound in bounds.items()}
    if period.phase == "step":
        seconds = period.seconds + 1  # a timer may fire in the shortest step
        polls = 4 + 4 / min(config.timeouts.store, config.timeouts.poll, config.timeouts.lease / 3)
        figures["polls"] = Figure(round(totals["polls"] / seconds), round(replicas * polls))
        figures["heartbeats"] = Figure(round(highest["heartbeats"] / seconds), 8 * (family + replicas))
        figures["heartbeat_bytes"] = Figure(totals["heartbeat_bytes"] // max(1, totals["heartbeats"]), 2048)
    return figures


def load_of(periods: Sequence[Period], save: Figure, config: JobConfig) -> Load:
    """Judge the worst start and recovery, and the second worst step. A fault that the dry run has not
    injected, such as a store that was killed by hand, may have disturbed the worst, though not its
    ``EXACT`` counts."""
    figures: dict[str, dict[str, Figure]] = {}
    for phase in get_args(Phase):
        found = [figures_of(period, config) for period in periods if period.phase == phase]
        for name in found[0] if found else ():
            ranked = sorted((each[name] for each in found), key=lambda one: (one.is_excessive, one.count))
            spares_worst = phase == "step" and len(found) > 2 and name not in EXACT
            figures.setdefault(phase, {})[name] = ranked[-2 if spares_worst else -1]
    if save.count:
        figures["save"] = {"files": save}
    return Load(figures)


def measured_load(dry_run: DryRunSettings) -> Load | None:
    """Return the load of a job that has ended, or None if it has folded ranks or has made no step."""
    folder = dry_run.folder
    windows = take_windows(folder)
    periods = periods_of(windows, dry_run.shape, fault_times(folder))
    config = noted_config(folder / "journals")
    if not periods or config is None:
        return None
    is_repeated = "disk_full" in map(kind_of, dry_run.faults)  # for as long as the disk stays full
    bound = 3 * dry_run.ranks + 8 * len(dry_run.real_ranks) + 16
    return load_of(periods, Figure(0 if is_repeated else files_of_a_save(windows), bound), config)
