"""The settings of a dry run: its program, its faults, and the ranks that run the program."""

import os
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path

from faultinject import AnyFault, JobShape, kind_of
from faultinject.run_faults import DRAWN_KINDS
from ftruntime.protocol.errors import ConfigError

from ..gpu.models import EXPERT_SKEW, parse_gpus
from ..virtual.shortcuts.position_classes import Seating, classes, combined
from .faults import GPU_KINDS, check_faults, draw_faults, is_shared, read_faults, spread_out, victims

MAX_PROCESSES = 256
ALL_WITH_SCRIPT = 32  # by default, a job of more ranks has placeholder ranks
PLACEHOLDERS_PER_CORE = 512  # so many placeholder ranks load a core as one rank with the script does
SCRATCH = "adapter-output"  # in the job's folder, for what would otherwise lie among the user's checkpoints
SETTINGS_VARIABLE = "FTHSDP_REHEARSAL"  # holds the path of the pickled ``DryRunSettings``


@dataclass(frozen=True)
class DryRunSettings:
    """The settings of one dry run. ``fthsdp run --help`` describes most of them.

    replicas:      0 for a program without fault tolerance
    real_ranks:    the ranks of each replica that run the program, ascending; the others are ``folded``
    nodes:         the number of nodes, if those others run as placeholder ranks; otherwise 0
    has_nodes:     whether nodes start the ranks, with or without placeholder ranks
    started_s:     the start on the monotonic clock; the ``at`` of a fault counts from it
    clock_offset_s:  by how much the launcher's monotonic clock is ahead of this host's
    on_cpu:        whether the program gets no GPUs, because the mock cannot be compiled
    unfold:        the ranks that the user or the program has asked to run the program
    drawn:         so many of the last ``faults`` are random, and these are of the ``drawn_kinds``
    host_bytes:    the memory of a host, if the user has given it
    times_steps:   whether this run only adds healthy steps, so that ``step.due`` is never true
    """

    command: tuple[str, ...]
    gpus: str
    memory_bytes: int | None
    compute_bytes: int
    order_seed: int | None
    replicas: int
    ranks: int
    real_ranks: tuple[int, ...]
    faults: tuple[AnyFault, ...]
    folder: Path
    slowdown: float | None = None
    started_s: float = 0.0
    clock_offset_s: float = 0.0
    eager: bool = False
    ignored_races: tuple[str, ...] = ()
    steps: int | None = None
    expert_skew: float = EXPERT_SKEW
    memory_errors: int | None = None  # after so many out-of-memory errors, the memory has no limit
    nodes: int = 0
    has_nodes: bool = False
    seed: int = 0
    on_cpu: bool = False
    unfold: tuple[int, ...] = ()
    drawn: int = 0
    drawn_kinds: Sequence[str] = DRAWN_KINDS
    host_bytes: int | None = None
    times_steps: bool = False

    @property
    def ranks_on_host(self) -> int:
        return min(parse_gpus(self.gpus)[1], self.ranks)

    @property
    def shape(self) -> JobShape:
        return JobShape(replicas=self.replicas or 1, ranks_per_replica=self.ranks)

    @property
    def folded(self) -> bool:
        """Whether some ranks do not run the program: with ``--fold``, and also with placeholder ranks."""
        return len(self.real_ranks) < self.ranks

    @property
    def runs_all_drivers(self) -> bool:
        """Whether this is a launched job in which no rank is folded, so that its load can be counted."""
        return bool(self.replicas and (self.nodes or not self.folded))

    @property
    def targets(self) -> set[int]:
        """The replicas that the faults may hit."""
        return {replica for fault in self.faults for replica in victims(fault, self.shape)}

    def spread_faults(self, until: int) -> tuple[AnyFault, ...] | None:
        """Return the faults with the random ones spread out, if a script of ``until`` steps has the room."""
        given = len(self.faults) - self.drawn
        spread = spread_out(self.faults[given:], self.shape, until) if self.drawn else None
        return self.faults[:given] + spread if spread else None

    @lru_cache(1)  # noqa: B019 (a process has one set of settings)
    def seating(self, fan_out: int) -> Seating:
        """Return the ranks of a replica that must run the fault-tolerance protocol: on nodes all, else

        - the ranks that run the program, and those at which a fault begins;
        - one representative of each group of equivalent ranks among the rest;
        - the parents of all these ranks in the replica's tree.
        """
        if self.nodes:
            return Seating(range(self.ranks), fan_out)
        shape = self.shape
        alone = {*self.real_ranks, *(p for fault in self.faults for p in victims(fault, shape).values())}
        cut_off = [fault.target().positions(shape) for fault in self.faults if is_shared(fault)]
        colours = [(p if p in alone else None, *(p in hit for hit in cut_off)) for p in range(self.ranks)]
        return Seating(classes(combined(self.ranks, colours), fan_out), fan_out)

    def placeholder_ranks(self, position: int, fan_out: int) -> list[int]:
        """Return the ranks without the program that the rank at ``position`` starts."""
        size = self.shape.ranks // self.nodes if self.nodes else self.ranks
        node = range(position - position % size, position - position % size + size)
        if not self.folded or position != min(rank for rank in self.real_ranks if rank in node):
            return []
        return [p for p in self.seating(fan_out).positions if p in node and p not in self.real_ranks]

    @property
    def processes(self) -> int:
        return self.shape.replicas * len(self.real_ranks)

    @property
    def heartbeat_s(self) -> float:
        """The interval at which ranks report to their parents. At a real job's second, that would take a
        third of the CPU time of thousands of placeholder ranks."""
        busy_cores = self.shape.ranks // PLACEHOLDERS_PER_CORE if self.nodes else 0
        return max(1.0, min(self.timeout_factor, busy_cores))

    @property
    def timeout_factor(self) -> float:
        """The factor by which the protocol's timeouts are stretched, so that ranks that share a core are not
        taken for stragglers."""
        load = self.processes + (self.shape.ranks // PLACEHOLDERS_PER_CORE if self.nodes else 0)
        return self.slowdown or max(1.0, load / len(os.sched_getaffinity(0)))


def folded_ranks(shape: JobShape, on_host: int, needed: Iterable[int]) -> tuple[int, ...]:
    """Return the positions that run the program with ``--fold``. Rank 0 has GPU 0 of host 0, which hides a
    wrong device. So the second rank and the second host join the ``needed`` ones, if the machine has room."""
    chosen = {*needed, *(rank for rank in (1, on_host) if rank < shape.ranks_per_replica)}
    return tuple(sorted(chosen if shape.replicas * len(chosen) <= MAX_PROCESSES else needed))


def script_ranks(
    shape: JobShape, nodes: int, seed: int, needed: Iterable[int] = (), on_host: int = 1
) -> tuple[int, ...]:
    """Return the positions that run the program in a job on ``nodes``: the leader, the ``needed`` ones, and
    others that ``seed`` chooses. Each node gets the same number, and a replica at least two. The first
    ranks of hosts come last, because they would hide a wrong device as the leader does."""
    size = shape.ranks // nodes
    chosen = {0, *needed}
    by_node = [
        {p for p in chosen if first <= p < first + size} for first in range(0, shape.ranks_per_replica, size)
    ]
    count = max(2 // len(by_node), *map(len, by_node))
    # All nodes draw alike, since the stages of a pipeline need each other's ranks at the same place.
    offsets = sorted(random.Random(seed).sample(range(size), size), key=lambda offset: not offset % on_host)
    for node, own in enumerate(by_node):
        others = [node * size + offset for offset in offsets if node * size + offset not in own]
        chosen.update(others[: count - len(own)])
    return tuple(sorted(chosen))


def faults_and_ranks(
    shape: JobShape,
    nodes: int,
    file: Path | None,
    drawn: int,
    seed: int,
    unfold: Iterable[int],
    has_nodes: bool,
    kinds: Sequence[str] = DRAWN_KINDS,
    on_host: int = 1,
) -> tuple[tuple[AnyFault, ...], tuple[int, ...]]:
    """Return the faults of ``file`` with ``drawn`` random ones, and the fewest positions that must run the
    program. ``nodes`` is as in ``DryRunSettings``. Raises ConfigError and ScheduleError."""
    if (highest := max(unfold, default=0)) >= shape.ranks_per_replica:
        raise ConfigError(f"--unfold {highest} needs --ranks above {highest}")
    kinds = [kind for kind in kinds if has_nodes or kind != "node_lost"]
    faults = read_faults(file, shape) + draw_faults(0 if nodes else drawn, seed, shape, (), kinds)
    check_faults(faults, has_nodes)
    real = tuple(sorted(_needed(shape, faults, unfold)))
    if not nodes:
        return faults, real
    real = script_ranks(shape, nodes, seed, real, on_host)
    return faults + draw_faults(drawn, seed, shape, real, kinds), real


def _needed(shape: JobShape, faults: Iterable[AnyFault], unfold: Iterable[int]) -> set[int]:
    hit = (p for fault in faults if kind_of(fault) in GPU_KINDS for p in victims(fault, shape).values())
    return {0, *unfold, *hit}


def unfolded(old: DryRunSettings, groups: Iterable[Sequence[int]]) -> DryRunSettings:
    """Return the settings for another start, after the program has asked for these ``groups`` of ranks.

    A rank that only the seed has chosen asks for a pipeline of its own, which would double the processes. So
    rank 0's pipeline is tried in its place, and the drawn faults of GPUs move there.
    """
    if not old.nodes:
        return _unfolded_alone(old, list(groups))
    given = old.faults[: len(old.faults) - old.drawn]
    needed = _needed(old.shape, given, old.unfold)
    asked = set(needed)
    for group in groups:
        of_leader = {rank - min(group) for rank in group}
        asked.update(of_leader if needed.isdisjoint(group) and not of_leader <= needed else group)
    real = script_ranks(old.shape, old.nodes, old.seed, asked, old.ranks_on_host)
    faults = given + draw_faults(old.drawn, old.seed, old.shape, real, old.drawn_kinds)
    return replace(old, real_ranks=real, unfold=tuple(sorted(asked)), faults=faults)


def _unfolded_alone(old: DryRunSettings, groups: list[Sequence[int]]) -> DryRunSettings:
    """Unfold a job without nodes. Each of its ranks will ask for a pipeline, so all get theirs at once. If
    those are too many, the ranks that only ``folded_ranks`` has added go."""
    strides = {old.ranks // len(g) for g in groups if [*g] == [*range(g[0], old.ranks, old.ranks // len(g))]}
    groups += [range(rank % n, old.ranks, n) for n in strides - {old.ranks} for rank in old.real_ranks]
    needed = _needed(old.shape, old.faults, old.unfold)
    needed.update(*(group for group in groups if len(group) == 1 or not needed.isdisjoint(group)))
    every = set(old.real_ranks).union(*groups)
    real = every if old.shape.replicas * len(every) <= MAX_PROCESSES else needed
    return replace(old, real_ranks=tuple(sorted(real)), unfold=tuple(sorted(needed)))
