"""Reads the models that frameworks export as distributed checkpoints."""

from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save


def exported_weights(checkpoint: Path) -> torch.Tensor:
    """Return all tensors of ``checkpoint`` as one vector, in the order of their names."""
    file = checkpoint.with_suffix(".pt")
    dcp_to_torch_save(checkpoint, file)
    entries = sorted(torch.load(file, weights_only=False).items())
    return torch.cat([entry.float().flatten() for _, entry in entries if torch.is_tensor(entry)])
