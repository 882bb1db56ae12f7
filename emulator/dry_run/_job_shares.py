"""Finds the share of the samples that each rank of a replica reads, even if only some run the script."""

import sys
from collections.abc import Callable, Mapping

import torch

from ftruntime.train.model.layout import SAME_SAMPLES, ReplicaLayout
from ftruntime.train.model.replica_collectives import gathered

from .settings import DryRunSettings


def data_ranks(layout: ReplicaLayout) -> list[int]:
    """Return the data-parallel index of each position of the replica. All its ranks call it together."""
    if (mesh := layout._mesh) is None:
        return (
            list(range(layout.ranks)) if layout.batch_ranks == layout.ranks else gathered(layout.batch_index)
        )
    names = mesh.mesh_dim_names or ("dp",)
    shape = torch.Size(1 if name in SAME_SAMPLES else n for name, n in zip(names, mesh.shape, strict=True))
    indices = torch.arange(shape.numel(), device="cpu").view(shape).expand(mesh.shape).flatten()
    return indices[mesh.mesh.flatten().argsort()].tolist()


def job_shares(own: int, dry_run: DryRunSettings, unfold: Callable[[list[int]], object]) -> list[int]:
    """Complete the ``data_rank`` that the ranks of a ``Job`` give. All ranks call it together.

    Megatron-Core knows how many shares there are. Otherwise the last rank has the last, so it must run.
    """
    every = gathered(own)
    if not dry_run.folded:
        return every
    known = {rank: every[rank] for rank in dry_run.real_ranks}
    megatron = sys.modules.get("megatron.core.parallel_state")
    if megatron is not None and megatron.is_initialized():
        return completed(known, dry_run.ranks, megatron.get_data_parallel_world_size())
    if dry_run.ranks - 1 not in known:
        unfold([dry_run.ranks - 1])
    return completed(known, dry_run.ranks, max(every) + 1)


def completed(known: Mapping[int, int], ranks: int, shares: int) -> list[int]:
    """Return a share for each rank, which agrees with the ``known`` ones. In a grid, runs of ranks have the
    same share, and the shortest run that fits is taken."""
    runs = (run for run in range(1, ranks // shares + 1) if ranks % (run * shares) == 0)
    run = next((n for n in runs if all(rank // n % shares == share for rank, share in known.items())), 1)
    return [known.get(rank, rank // run % shares) for rank in range(ranks)]
