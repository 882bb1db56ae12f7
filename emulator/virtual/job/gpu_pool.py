"""Broken GPUs, spare hosts, and the layout with which a replica can start.

A spare host is always used first, since shrinking costs a restart too. Without one:

    on_gpu_loss  shrink_by  the replica                                      its speed
    -----------  ---------  -----------------------------------------------  -----------------------------
    restart                 waits for the repair, or for a spare             0
    shrink       domain     leaves out each domain that has a broken GPU     the share of GPUs that remain
    shrink       gpu        runs that domain with fewer GPUs (nonuniform     that of its slowest domain
                            tensor parallelism, arXiv 2504.06095)

A domain that lacks more than an eighth of its GPUs, and more than one, is left out either way. A replica that
would lack more than half of its GPUs waits. Assumptions: speed rises with the square root of power, and a
repair does not stop the other GPUs of the host.
"""

import math
from collections.abc import Iterable
from functools import lru_cache
from itertools import groupby
from typing import Final

from faultinject import draw_restart
from faultinject.shape import RANKS_PER_HOST
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.shrink import ShrunkLayout

from ..config.settings import RunSettings
from .spare_hosts import SpareHosts

WHOLE: Final = ShrunkLayout((), 1.0)


class GpuPool:
    """Tracks each replica's broken GPUs, by their numbers in the replica. Times must not go back."""

    def __init__(self, settings: RunSettings) -> None:
        self._settings, self._config = settings, settings.job_config()
        self._gpus = settings.gpus_per_replica
        self._broken: list[dict[int, float]] = [{} for _ in range(settings.replicas)]  # GPU -> its repair
        seats = math.ceil(self._gpus / RANKS_PER_HOST)
        self.spares = SpareHosts(settings.replicas, seats, settings.buildings, settings.spare_hosts or 0)
        self._shrunk = lru_cache(maxsize=2 * settings.replicas)(self._without)
        self._least_gain = break_even_gain(settings) if settings.grow_gain is None else settings.grow_gain

    def fail(self, replica: Replica, gpus: Iterable[int], repaired_at: float, now: float) -> None:
        broken = self._broken[replica]
        broken.update({gpu: max(repaired_at, broken.get(gpu, 0.0)) for gpu in gpus})
        self.allocate(replica, now)

    def repair(self, replica: Replica) -> None:
        self._broken[replica].clear()

    def allocate(self, replica: Replica, now: float) -> ShrunkLayout | None:
        """Assign spare hosts to a starting replica. Return its GPU layout, or None if it must wait."""
        layout = self.layout(replica, now)
        if layout is None or not self.spares.count(now):
            return layout
        replaced = self._replaceable(replica, now)
        self.spares.place(replica, replaced)
        broken = self._broken[replica].items()
        self._broken[replica] = {gpu: at for gpu, at in broken if gpu // RANKS_PER_HOST not in replaced}
        return layout

    def layout(self, replica: Replica, now: float) -> ShrunkLayout | None:
        """Return the GPU layout that ``replica`` would get if it restarted now and used the free spare hosts,
        or None if it would have to wait for GPUs."""
        replaced = self._replaceable(replica, now)
        broken = sorted(gpu for gpu in self._broken[replica] if gpu // RANKS_PER_HOST not in replaced)
        if not broken:
            return WHOLE
        return self._shrunk(tuple(broken)) if self._settings.on_gpu_loss == "shrink" else None

    def should_grow(self, replica: Replica, running: ShrunkLayout, now: float) -> bool:
        """Whether the GPUs that work now would beat the ``running`` layout by enough to justify a restart."""
        needed = self._throughput(running) + self._least_gain
        possible = self.layout(replica, now) if needed < 1.0 else None
        return possible is not None and self._throughput(possible) > needed

    def _throughput(self, layout: ShrunkLayout) -> float:
        if self._config.batch == "constant" or not layout.missing:
            return layout.speed
        return min(layout.speed, layout.samples(self._config) / self._config.samples_per_step)

    def _replaceable(self, replica: Replica, now: float) -> dict[int, float]:
        """Map each broken host of ``replica`` that can get a spare to the time of its repair. The hosts that
        are repaired last get spares first."""
        spares = self.spares.count(now)
        broken = self._broken[replica] = {gpu: at for gpu, at in self._broken[replica].items() if at > now}
        hosts: dict[int, float] = {}
        for gpu in sorted(broken, key=broken.__getitem__, reverse=True):
            if len(hosts) == spares:
                break
            hosts.setdefault(gpu // RANKS_PER_HOST, broken[gpu])
        return hosts

    def _without(self, broken: tuple[int, ...]) -> ShrunkLayout | None:
        settings, size = self._settings, self._settings.domain_gpus
        missing: list[int] = []
        kept, slowest = self._gpus, 1.0
        for number, gpus in groupby(broken, lambda gpu: gpu // size):
            lost, domain = list(gpus), range(number * size, min(self._gpus, (number + 1) * size))
            if settings.shrink_by == "gpu" and len(lost) <= min(len(domain) - 1, max(1, len(domain) // 8)):
                missing += lost
                slowest = min(slowest, padded_speed(settings, len(domain), len(lost)))
            else:
                missing += domain
                kept -= len(domain)
        if 2 * len(missing) > self._gpus:
            return None
        # Each domain that remains keeps its part of a microbatch, if that makes whole samples.
        microbatch, rest = divmod(self._config.microbatch * kept, self._gpus)
        return ShrunkLayout(tuple(missing), slowest * kept / self._gpus, 0 if rest else microbatch)


def padded_speed(settings: RunSettings, gpus: int, lost: int) -> float:
    """Return the speed of a domain of ``gpus`` that lacks ``lost`` of them. Heads cannot be split, so the
    attention waits for a GPU that has two, while the other layers are spread evenly."""
    left = 1 - lost / gpus
    return left / (1 + settings.attention_share * (2 * left - 1)) * math.sqrt(1 + settings.extra_power)


def break_even_gain(settings: RunSettings) -> float:
    """Return the smallest gain in throughput that justifies restarting a shrunk replica with repaired GPUs.

    The gain is a fraction of a whole replica's throughput. It must make up for the restart before the
    replica's next failure, because the replica would then restart with those GPUs anyway.
    """
    seconds = settings.reshard_seconds or settings.restart_seconds
    restart = draw_restart(settings.gpus_per_replica, seed=0, replica=0, life=0, seconds=seconds)
    return restart.seconds / (settings.replicas * settings.mtbf_seconds())
