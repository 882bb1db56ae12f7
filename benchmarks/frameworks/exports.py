"""Reads the models that frameworks export as distributed checkpoints."""

from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save


def exported_weights(checkpoint: Path) -> torch.Tensor:
    """Return all weights of ``checkpoint`` as one vector, in the order of their names. Integers are left out,
    since the multipliers of a hash would hide all else."""
    file = checkpoint.with_suffix(".pt")
    dcp_to_torch_save(checkpoint, file)
    entries = sorted(torch.load(file, weights_only=False).items())
    weights = [entry for _, entry in entries if torch.is_tensor(entry) and entry.is_floating_point()]
    return torch.cat([weight.float().flatten() for weight in weights])
