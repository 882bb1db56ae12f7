"""Adds up the memory of the ranks that allocate on one GPU, since each process has mock GPUs of its own."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from ftruntime.protocol.description import some

from ..gpu.models import CONTEXT_BYTES, format_bytes, parse_gpus
from .report import GpuUse, Report, Usage
from .settings import DryRunSettings

CAUSES: Final = {
    "load": "calls torch.load without map_location: give it map_location='cpu'",
    "unselected": "comes before the rank has selected its GPU: call torch.cuda.set_device first",
    "": "allocates there: if that is not meant, use the GPU of LOCAL_RANK",
}


def shared_usages(dry_run: DryRunSettings, reports: Sequence[Report]) -> Iterator[Usage]:
    """Yield a ``Usage`` for each GPU that several ranks share, with the memory of them all."""
    for unlimited in (False, True):  # these are two runs
        usages = [each for each in reports if isinstance(each, Usage) and each.unlimited == unlimited]
        uses = [use for usage in usages for use in usage.gpus]
        by_gpu = defaultdict[tuple[str, int], dict[str, GpuUse]](dict)
        every = (*uses, *_of_folded_ranks(dry_run, uses))
        for use in sorted(every, key=lambda use: use.peak_bytes):  # a restarted rank counts once
            by_gpu[use.host, use.gpu][use.rank] = use
        for _, by_rank in sorted(by_gpu.items()):
            owner = max(by_rank.values(), key=lambda use: (use.peak_bytes, use.local_rank == use.gpu))
            guests = [use for use in by_rank.values() if use is not owner and _meet(dry_run, use, owner)]
            if guests:
                yield _together(dry_run, usages, owner, guests)


def _meet(dry_run: DryRunSettings, one: GpuUse, other: GpuUse) -> bool:
    """A command that starts its own processes may start them one after the other."""
    return dry_run.ranks > 1 or (one.began_s < other.ended_s and other.began_s < one.ended_s)


def _of_folded_ranks(dry_run: DryRunSettings, uses: Sequence[GpuUse]) -> Iterator[GpuUse]:
    """Yield what the ranks without the script would allocate, on the hosts of those that ran it. Each uses
    its own GPU as those use theirs, and GPU 0 as any rank does that has another."""
    on_host = dry_run.ranks_on_host
    strays = [use for use in uses if use.gpu == 0 and use.local_rank]
    stray = max(strays, key=lambda use: use.peak_bytes, default=None)
    has_one_each = on_host == parse_gpus(dry_run.gpus)[1]
    for use in uses if dry_run.folded else ():
        replica, slash, position = use.rank.rpartition("/")
        first = int(position) - use.local_rank
        for local in range(min(on_host, dry_run.ranks - first)):
            if first + local in dry_run.real_ranks:
                continue
            rank = f"{replica}{slash}{first + local}"
            if local and stray is not None:
                yield replace(stray, rank=rank, local_rank=local, host=use.host)
            if has_one_each and use.gpu == use.local_rank:
                yield replace(use, rank=rank, local_rank=local, gpu=local)


def _together(dry_run: DryRunSettings, usages: Sequence[Usage], owner: GpuUse, guests: list[GpuUse]) -> Usage:
    """A guest's cache counts too, since no other process can empty it. If the guests empty it before they
    train, the GPU is fullest either while all load, or when its owner trains."""
    loading = min(owner.peak_bytes, max(use.peak_bytes for use in guests))
    moments = (
        (owner.peak_bytes, sum(use.kept_bytes for use in guests)),
        (loading, sum(use.reserved_bytes for use in guests)),
    )
    own_bytes, other_bytes = max(moments, key=sum)
    context_bytes = 0 if dry_run.memory_bytes else CONTEXT_BYTES * len(guests)  # as --memory-gib says
    usage = max(usages, key=lambda each: (owner in each.gpus, each.peak_bytes))
    purposes = {
        **(usage.peak_by_purpose if own_bytes == usage.peak_bytes else {"the rank's tensors": own_bytes}),
        "other ranks' tensors": other_bytes,
        "other ranks' CUDA contexts": context_bytes,
    }
    total = own_bytes + other_bytes + context_bytes
    every = sorted([owner, *guests], key=lambda use: int(use.rank.rpartition("/")[2]))
    culprit = max(every, key=lambda use: (use.local_rank != use.gpu, use is not owner, use.peak_bytes))
    name = f"GPU {owner.gpu} of host {owner.host}"
    inferred = " if those without the script do as the others" if dry_run.folded else ""
    sharing = (
        f"{len(every)} ranks ({some([use.rank for use in every])}) share {name}, and their peaks add up to "
        f"{format_bytes(own_bytes + other_bytes)}{inferred}; {culprit.place} {CAUSES[culprit.cause]}"
    )
    return replace(
        usage,
        rank=owner.rank,
        peak_bytes=total,
        reserved_bytes={name: max(total, owner.reserved_bytes + moments[0][1] + context_bytes)},
        peak_by_purpose=dict(sorted((item for item in purposes.items() if item[1]), key=lambda i: -i[1])),
        computed=0,
        skipped=0,
        refused_bytes=0,
        gpus=[],
        sharing=sharing,
    )
