"""Lowers the runtime's thresholds of size, so that a model of 3 KB takes the paths of a large one.

Where a threshold separates two paths, its value lies among the sizes of the model's tensors, which have 32 to
1,024 bytes. Where it cuts a tensor into pieces, the last piece is shorter than the others.
"""

import sys
from importlib import import_module
from typing import Final

from ftruntime.train import Sharded

LOWERED: Final[dict[str, dict[str, float]]] = {
    "checkpoints.catalogue": {"READ_BYTES": 384},
    "checkpoints.request_counts": {"STREAM_BYTES": 8192},
    "driver.checksums": {"HASHED_BYTES": 768},
    "driver.device.round_sums": {"SMALL_BYTES": 0, "AHEAD_BYTES": 0},
    "driver.device.state_copy": {"PIECE": 768},
    "driver.handlers.chunks": {"LENT_BYTES": 128, "JOINED_BYTES": 512},
    "driver.ring_bytes": {"NORM_ELEMENTS": 100, "CACHED_SQUARES": 32},
    "ftar.device.flags": {"EXACT_BYTES": 256},
    "ftar.library._bfloat16": {"FIRST_ELEMENTS": 24},
    "system.memory": {"MAPPED": 1024, "FAULTED_BYTES": 4096},
    "protocol.geometry": {"PIPELINED_BYTES": 128},
    "train.checkpoints.dcp_storage": {"ONE_INDEX_RANKS": 1},
    "train.checkpoints.linking": {"LINKED_BYTES": 0},
    "train.checkpoints.tensor_files": {"BLOCK_BYTES": 96, "CACHED_BYTES": 384},
    "train.configure": {"CHUNK_BYTES": 160, "DEVICE_CHUNK_BYTES": 256, "RANGE_BYTES": 1024, "BLAKE_BYTES": 0},
    "train.feeds.custom_sampler": {"MOST_LISTED_SAMPLES": 0},
    "train.feeds.loader_state": {"_SNAPSHOT_EVERY": 3},
    "train.loop._gradient_checks": {"WHOLE_ELEMENTS": 128},
    "train.loop.gradients": {"CHEAP_ELEMENTS": 0, "HEAP_BYTES": 768},
    "train.model.device_checksums": {"LEAST_BYTES": 768, "ROW_WORDS": 47, "PIECE_BYTES": 4 * 47 * 3},
    "train.model.accelerator": {"NORM_ELEMENTS": 200},
    "train.model.bucket_groups": {"PLAIN_BYTES": 256},
    "train.model.replica_collectives": {"FEW_RANKS": 1},
    "train.shrink.reshard": {"BATCH_ELEMENTS": 100},
    "train.state._split_step": {"SMALL_BYTES": 0},
    "train.state.frozen_weights": {"LEAST_BYTES": 0, "LEAST_SHARE": 0},
    "train.state.mean_gradients": {"CACHED_ELEMENTS": 100, "NARROWED_ELEMENTS": 100},
    "train.state.optimizer_trial": {"PART_BYTES": 1024},
    "train.state.training_state": {"VALUES_BYTES": 0},  # or tensors would be a small part of the state
}


def lower_thresholds() -> None:
    """Set each threshold in its own module, and in those that have imported it. Call it only once."""
    owners = {import_module(f"ftruntime.{name}"): values for name, values in LOWERED.items()}
    spaces = [vars(module) for name, module in list(sys.modules.items()) if name.startswith("ftruntime.")]
    for owner, values in owners.items():
        for name, value in values.items():
            usual = getattr(owner, name)
            for space in spaces:
                if space.get(name) is usual:
                    space[name] = value
    # The Trainer makes a ``Sharded`` with these defaults from a DataLoader over a stream.
    Sharded.__init__.__defaults__ = (2, None)
