"""Holds what the adapters for all releases of torchtitan do alike."""

import math
import os
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import torch

from ftruntime.train import (
    ConfigError,
    Job,
    Trainer,
    Update,
    final_refusals,
    init_replica_group,
    job_size,
    local_device,
)

from ._tracker_errors import TrackerErrors
from .versions import refuse

BUFFERS: Final = {"*tokens_per_expert*": "sum", "*rope.cache": "local"}


def init_group(comm: Any) -> None:
    """Create the replica's process group, which torchtitan then uses instead of making one."""
    torch.autograd.set_multithreading_enabled(False)  # as torchtitan does when it makes the group itself
    init_replica_group(local_device(), timedelta(seconds=comm.init_timeout_seconds))


@final_refusals()
def accumulation(setting: str, size: int, passes: int) -> int:
    """Return one replica's share of the gradient accumulation ``passes`` that torchtitan derives from the
    global batch ``size``. Raises ConfigError, naming ``setting``, if they do not divide evenly."""
    if size <= 0:  # torchtitan's default, which is one microbatch for each rank
        return 1
    replicas = job_size().replicas
    if passes % replicas:
        raise ConfigError(
            f"{setting} is {size}: make it a multiple of {size // passes * replicas}, which is one "
            f"microbatch for each data-parallel rank of {replicas} replicas"
        )
    return passes // replicas


def graphs_setting(config: Any) -> str:
    """Return the name of the setting in ``config.training`` that turns CUDA graphs off."""
    since_0_5 = "disable_accelerator_graphs"
    return since_0_5 if hasattr(config.training, since_0_5) else "disable_cuda_graphs"


def check_common(config: Any, stock: type) -> None:
    """Raise ConfigError for a setting that cannot work. ``stock`` is torchtitan's own trainer class."""
    if config._owner is not stock:
        raise ConfigError(f"{config._owner.__name__} has its own training step: choose a language model")
    if not getattr(config.training, setting := graphs_setting(config)):
        raise ConfigError(f"a replayed CUDA graph skips gradient hooks: set training.{setting}")
    for table, name in (("training", "enable_cpu_offload"), ("parallelism", "fsdp_enable_cpu_offloading")):
        if getattr(getattr(config, table), name, False):  # 0.5 has the second
            raise ConfigError(f"{table}.{name} is not supported: leave it out")


@final_refusals()
def refuse_resumed(step: int) -> None:
    if step:
        raise ConfigError(
            f"torchtitan's checkpoint of step {step} has no data positions for these replicas: load only its "
            "model, with initial_load_path and a new output folder"
        )


def log(metrics: Any, update: Update, errors: TrackerErrors, flops: int = 0) -> bool:
    """Log the loss and the gradient norm of all replicas, and this rank's throughput, if an entry is due.

    Returns whether it logged. A replica that is catching up logs nothing. 0.5 needs the ``flops`` since the
    last entry.
    """
    again = update.step == getattr(metrics, "step_last_log", None)  # after a rollback, 0.4 would divide by 0
    due = metrics.should_log(update.step) and metrics.data_loading_times and not again
    if due:
        values = (update.step, update.loss, math.nan, update.grad_norm)
        extra = {"lr": update.lr, "replicas": update.replicas}
        with errors.held(Exception):
            if hasattr(metrics, "log_async"):
                metrics.log_async(*values, extra_metrics=extra, num_flops=flops)
                metrics.flush()
            else:
                metrics.log(*values, extra_metrics=extra)
    return bool(due)


def check_export(checkpointer: Any) -> None:
    """Raise ConfigError if torchtitan's checkpointer lacks an attribute that ``export`` sets. The model would
    then be saved to the wrong place."""
    for name in ("folder", "last_save_model_only"):
        if not hasattr(checkpointer, name):
            refuse("torchtitan", f"{type(checkpointer).__name__}.{name}")


def output_of(folder: str) -> str:
    """Return the user's output ``folder``, or in a dry run the folder that takes its place."""
    scratch = Job.execution.scratch
    return folder if scratch is None or Path(folder).is_relative_to(scratch) else str(scratch)


def export(job: Trainer, checkpointer: Any, output_folder: str) -> None:
    """In the main replica, save the model as torchtitan does after its last step.

    The model goes to the subfolder ``final``. If it were in the folder of checkpoints, a restarted torchtitan
    would try to resume from it.
    """
    if job.in_main_replica:
        checkpointer.folder = os.path.join(output_of(output_folder), "final")
        if Job.execution.scratch is not None:  # a dry run writes no files that could be consolidated
            checkpointer.last_save_in_hf = False
        checkpointer.last_save_model_only = True  # torchtitan's own loader has not moved
        if hasattr(checkpointer, "_create_last_step_id"):  # 0.5 would add a subfolder of its own
            checkpointer._create_last_step_id = checkpointer._create_checkpoint_id
        checkpointer.save(job.step, last_step=True)
