"""Adds up the host memory of the ranks of each host, and compares the fullest with what a host has."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..gpu.models import format_bytes, parse_gpus, usual_host_bytes
from .report import HostUse, Report, Sizes, Usage
from .settings import DryRunSettings


class HostFit(NamedTuple):
    """The memory of the fullest host. ``rank_bytes`` is that of its largest process, and ``is_given`` says
    whether the user has named the capacity."""

    needed_bytes: int
    capacity_bytes: int
    is_given: bool
    processes: int
    rank_bytes: int

    @property
    def fits(self) -> bool:
        return self.needed_bytes <= self.capacity_bytes

    @property
    def need(self) -> str:
        capacity = format_bytes(self.capacity_bytes)
        usual = f"the {capacity} that it usually has with these GPUs (else give --host-memory-gib)"
        return f"a host needs {format_bytes(self.needed_bytes)} of {capacity if self.is_given else usual}"

    @property
    def verdict(self) -> str:
        if self.fits:
            return self.need
        each = f", up to {format_bytes(self.rank_bytes)} for each of {self.processes} ranks"
        remedy = "build a large model on the meta device, or load it at one rank"
        return f"DOES NOT FIT: {self.need}{each if self.processes > 1 else ''}; {remedy}"


def host_fit(dry_run: DryRunSettings, reports: Sequence[Report]) -> HostFit | None:
    """Judge the fullest host, whose ranks are taken to reach their peaks together. A Trainer also keeps a
    copy of its state there for a save, and with several replicas one for a recovery."""
    state_bytes = max((each.state_bytes for each in reports if isinstance(each, Sizes)), default=0)
    copies_bytes = min(dry_run.replicas, 2) * state_bytes
    needs = [
        [max(use.peak_bytes, use.training_bytes + copies_bytes) for use in uses]
        for uses in on_hosts(dry_run, reports)
    ]
    if not needs:
        return None
    fullest = max(needs, key=sum)
    capacity_bytes = dry_run.host_bytes or usual_host_bytes(*parse_gpus(dry_run.gpus))
    return HostFit(sum(fullest), capacity_bytes, bool(dry_run.host_bytes), len(fullest), max(fullest))


def on_hosts(dry_run: DryRunSettings, reports: Sequence[Report]) -> Iterator[list[HostUse]]:
    """Yield the groups of processes that are on one host at one time."""
    usages = [each for each in reports if isinstance(each, Usage) and not (each.sharing or each.unlimited)]
    uses = sorted((usage.host for usage in usages if usage.host), key=lambda use: use.peak_bytes)
    if dry_run.ranks == 1 and not dry_run.replicas:  # it may start programs one after the other
        for one in uses:
            yield [use for use in uses if use.host == one.host and use.began_s <= one.began_s < use.ended_s]
        return
    by_host = defaultdict[str, dict[int, HostUse]](dict)
    for use in uses:  # a restarted rank counts once
        by_host[use.host][use.local_rank] = use
    # The first rank of a host may load or gather for all, so it stands for the others only if none has run.
    others = [use for use in uses if use.local_rank] or uses
    for by_rank in by_host.values():
        folded = range(dry_run.ranks_on_host) if dry_run.folded else ()
        yield list((dict.fromkeys(folded, others[-1]) | by_rank).values())
