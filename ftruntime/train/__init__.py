"""Fault tolerant training of a torch model: what a training script imports (docs/train.md)."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ftruntime.compat.torch_version import require_torch

if TYPE_CHECKING:
    from ftruntime.protocol.errors import ConfigError

    from .arguments import Config
    from .checkpoints.stored_values import stored_values
    from .feeds import Mixture, RandomBatches, Repeated, SampleError, Sharded, TokenFile
    from .job import Job
    from .loop.step import Step
    from .membership.failure_report import final_refusals
    from .membership.process_group import init_replica_group, replica_mesh
    from .model.accelerator import local_device
    from .shrink.padding import Padded
    from .size import JobSize, job_size
    from .trainer import Trainer
    from .update import Update

# Lazy, so that reading the environment does not import torch.
_LAZY = {
    **dict.fromkeys(
        ("Mixture", "RandomBatches", "Repeated", "SampleError", "Sharded", "TokenFile"), ".feeds"
    ),
    "Config": ".arguments",
    "ConfigError": "ftruntime.protocol.errors",
    **dict.fromkeys(("JobSize", "job_size"), ".size"),
    "Job": ".job",
    "Padded": ".shrink.padding",
    "Step": ".loop.step",
    "Update": ".update",
    "Trainer": ".trainer",
    "local_device": ".model.accelerator",
    "final_refusals": ".membership.failure_report",
    **dict.fromkeys(("init_replica_group", "replica_mesh"), ".membership.process_group"),
    "stored_values": ".checkpoints.stored_values",
}
__all__ = [
    "Config",
    "ConfigError",
    "Job",
    "JobSize",
    "Mixture",
    "Padded",
    "RandomBatches",
    "Repeated",
    "SampleError",
    "Sharded",
    "Step",
    "TokenFile",
    "Trainer",
    "Update",
    "final_refusals",
    "init_replica_group",
    "job_size",
    "local_device",
    "replica_mesh",
    "stored_values",
]


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name not in ("ConfigError", "JobSize", "final_refusals", "job_size"):  # these need no torch
        from .membership.failure_report import final_refusals

        with final_refusals():  # on an older torch, the import below would end in a traceback
            require_torch(f"fthsdp's {name}")
    return getattr(import_module(_LAZY[name], __name__), name)
