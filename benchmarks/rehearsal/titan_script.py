"""Runs the torchtitan of October 2025 in the working folder, on the torch of today."""

import os
import runpy
import sys

import torch
from torch.distributed.tensor.experimental import _attention
from torch.utils.checkpoint import SAC_IGNORED_OPS

_attention.create_cp_block_mask = None  # Only context parallelism calls it.
# FSDP marks other ranges for the profiler in a recomputation, which selective checkpointing now refuses.
marks = torch.ops.profiler
SAC_IGNORED_OPS |= {marks._record_function_enter_new.default, marks._record_function_exit._RecordFunction}
sys.path.insert(0, os.getcwd())
runpy.run_module("torchtitan.train", run_name="__main__")
